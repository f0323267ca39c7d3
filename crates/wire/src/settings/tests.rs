//! The encodings of release 0.4.2. A new field must leave these tests unchanged.

use super::*;
use serde::de::DeserializeOwned;

/// A flow as JSON, with every field of release 0.4.2 set.
const FULL_FLOW: &str = r#"{"entry":["./run"],"args":{"a":1},"restart":"never","limits":{"cpu":10},"ready":"socket",
    "health":{"probe":{"tcp":"h:1"},"interval_ms":1,"timeout_ms":2,"failures":3},
    "schedule":{"cron":"@daily","time_zone":"UTC"},"image":"i","user":"u","stop_timeout_ms":4,"stop_signal":"INT",
    "env":{"E":"e"},"files":{"f":"g"},"data":"pinned","topics":["t"],"secrets":["s"],"registry_login":"s"}"#;

/// A task specification as JSON, with every field of release 0.4.2 set.
const FULL_SPEC: &str = r#"{"task":"t-1","revision":1,"update":2,"instance":"t","app":"a","version":3,
    "digest":"0101010101010101010101010101010101010101010101010101010101010101","flow":"main","runtime":"exec",
    "entry":["./run"],"args":{"a":1},"restart":"never","limits":{"cpu":10},"ready":"socket",
    "health":{"probe":{"tcp":"h:1"},"interval_ms":1,"timeout_ms":2,"failures":3},
    "schedule":{"cron":"@daily","time_zone":"UTC"},"run_request":5,"image":"i","secrets":{"s":6},"registry_login":"s",
    "user":"u","stop_timeout_ms":4,"stop_signal":"INT","env":{"E":"e"},"files":{"f":"g"},
    "data":{"policy":"pinned","app_removed":7},"paused":true,"exclusive":true,"partitions":{"0":8},"topic":"t"}"#;

/// Asserts that `json` keeps its fields and their order when it is encoded for the wire and decoded again.
fn assert_round_trip<T: Serialize + DeserializeOwned>(json: &str) {
    let value: T = serde_json::from_str(json).unwrap();
    let value: T = crate::decode(&crate::encode(&value)).unwrap();
    assert_eq!(serde_json::to_string(&value).unwrap(), json.replace([' ', '\n'], ""));
}

#[test]
fn fields_are_encoded_in_the_released_order() {
    assert_round_trip::<Flow>(FULL_FLOW);
    assert_round_trip::<TaskSpec>(FULL_SPEC);
}

#[test]
fn optional_fields_are_omitted_at_their_defaults() {
    let flow: Flow = serde_json::from_str(r#"{"args":{}}"#).unwrap();
    let expected = r#"{"entry":[],"args":{},"restart":"on-failure","limits":{},"ready":{"after":1000}}"#;
    assert_eq!(serde_json::to_string(&flow).unwrap(), expected);

    let spec = serde_json::to_value(TaskSpec::empty(TaskId("t-1".into()), Digest([0; 32]))).unwrap();
    let fields: BTreeSet<&str> = spec.as_object().unwrap().keys().map(String::as_str).collect();
    let expected = "task revision update instance app version digest flow runtime entry args restart limits ready paused exclusive";
    assert_eq!(fields, expected.split(' ').collect());
}

#[test]
fn a_flow_rejects_unknown_fields_and_a_spec_ignores_them() {
    let with_unknown_field = |json: &str| json.replacen('{', r#"{"colour":1,"#, 1);
    let error = serde_json::from_str::<Flow>(&with_unknown_field(FULL_FLOW)).unwrap_err().to_string();
    assert!(error.starts_with("unknown field `colour`, expected one of `entry`, `args`,"), "{error}");
    serde_json::from_str::<TaskSpec>(&with_unknown_field(FULL_SPEC)).unwrap();
}
