//! Tests of a worker's desired and reported states, its labels, and the status of its tasks while it is disconnected.

use crate::harness;
use crate::worker::{Attachment, TestWorker, deploy};
use longshore_wire::worker::ReportReply;
use longshore_wire::{ShortId, class, decode, encode};
use serde_json::{Value, json};
use std::time::Duration;

/// The states of an instance's tasks.
fn states(instance: &Value) -> Vec<&str> {
    instance["tasks"].as_array().unwrap().iter().filter_map(|task| task["state"].as_str()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_moves_between_standby_drained_and_ready() {
    let node = harness::start("c1", &[]).await;
    let worker = TestWorker::new(1);
    let _owned = worker.attach_to_owner(&node.uri, "worker").await;
    deploy(&node).await;
    let start = async |body: &str| node.request("POST /v1/apps/hello/flows/main", "", body.as_bytes()).await.status;
    assert_eq!(start(r#"{"instance":"first"}"#).await, 201);
    node.wait_until("/v1/instances/first", |instance| states(instance) == ["running"]).await;

    let standby = node.request("PATCH /v1/nodes?where=name~w*", "", br#"{"state":"standby"}"#).await;
    assert_eq!((standby.status, &standby.json()[0]["wanted"]), (200, &json!("standby")));
    node.wait_until("/v1/nodes/w1", |worker| worker["state"] == "standby").await;
    assert_eq!(start(r#"{"instance":"second"}"#).await, 201);

    let drain = node.request("PATCH /v1/nodes/w1", "", br#"{"state":"drained","deadline_ms":5000}"#).await;
    assert_eq!(drain.status, 200, "{:?}", drain.json());
    let drained = node.wait_until("/v1/nodes/w1", |worker| worker["state"] == "stopped").await;
    assert_eq!((&drained["tasks"], &drained["wanted"]), (&json!(0), &json!("drained")));
    assert_eq!(worker.start_count(), 1, "nothing was placed on a worker on standby");

    node.request("PATCH /v1/nodes/w1", "", br#"{"state":"ready"}"#).await;
    for instance in ["first", "second"] {
        node.wait_until(&format!("/v1/instances/{instance}"), |instance| states(instance) == ["running"]).await;
    }
    // Exercise the transitions between the states.
    for (desired, reported) in [
        ("standby", "standby"),
        ("drained", "stopped"),
        ("standby", "standby"),
        ("ready", "ready"),
        ("drained", "stopped"),
        ("drained", "stopped"),
        ("ready", "ready"),
    ] {
        let body = json!({"state": desired}).to_string();
        assert_eq!(node.request("PATCH /v1/nodes/w1", "", body.as_bytes()).await.status, 200);
        node.wait_until("/v1/nodes/w1", |worker| worker["state"] == reported).await;
    }
    for (call, body, status) in [
        ("PATCH /v1/nodes?where=name=w9", "{}", 404),
        ("PATCH /v1/nodes?where=name=", "{}", 400),
        ("PATCH /v1/nodes", "{}", 400),
        ("PATCH /v1/nodes/w1", r#"{"state":"stopped"}"#, 400),
        ("PATCH /v1/nodes/c1", r#"{"state":"drained"}"#, 400),
        ("PATCH /v1/nodes/w1", r#"{"state":"drained","deadline_ms":18446744073709551615}"#, 400),
    ] {
        let response = node.request(call, "", body.as_bytes()).await;
        assert_eq!(response.status, status, "{call} {body}: {:?}", response.json());
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn labels_and_state_change_atomically() {
    let node = harness::start("c1", &[]).await;
    let worker = TestWorker::new(1);
    let _owned = worker.attach_to_owner(&node.uri, "worker").await;
    deploy(&node).await;
    let flow = br#"{"instance":"first","where":"gpu"}"#;
    node.request("PATCH /v1/nodes/w1", "", br#"{"labels":{"gpu":true}}"#).await;
    node.wait_until("/v1/nodes/w1", |worker| worker["state"] == "ready").await;
    assert_eq!(node.request("POST /v1/apps/hello/flows/main", "", flow).await.status, 201);
    node.wait_until("/v1/instances/first", |instance| states(instance) == ["running"]).await;
    node.request("PATCH /v1/nodes/w1", "", br#"{"labels":{"gpu":null}}"#).await;
    node.wait_until("/v1/instances/first", |instance| states(instance).is_empty()).await;

    let rejected = node.request("PATCH /v1/nodes/w1", "", br#"{"labels":{"gpu":"a;b=c"},"state":"standby"}"#).await;
    assert_eq!(rejected.status, 400);
    assert_eq!(node.request("GET /v1/nodes/w1", "", b"").await.json()["wanted"], "ready");
    node.request("PATCH /v1/nodes/w1", "", br#"{"labels":{"gpu":true},"state":"standby"}"#).await;
    let standby = node.wait_until("/v1/nodes/w1", |worker| worker["state"] == "standby").await;
    assert_eq!((&standby["tasks"], worker.start_count()), (&json!(0), 1));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn configured_labels_merge_with_labels_set_through_the_api() {
    let node = harness::start("c1", &[]).await;
    let worker = TestWorker::new(1);
    let _owned = worker.attach_to_owner(&node.uri, "worker").await;
    let labels = r#"{"labels":{"core":"mine","rack":7,"gpu":true}}"#;
    let labelled = node.request("PATCH /v1/nodes/w1", "", labels.as_bytes()).await.json();
    assert_eq!(labelled["labels"], "core=mine;group=a, gpu, rack=7");
    assert_eq!(labelled["labels_configured"], "core;group=a");
    let selected = node.get("/v1/nodes?where=rack=7%26%26core=mine%26%26core;group=a").await;
    assert_eq!(selected.as_array().map(Vec::len), Some(1), "{selected}");
    let removed = node.request("PATCH /v1/nodes/w1", "", br#"{"labels":{"core":null,"gpu":null}}"#).await.json();
    assert_eq!(removed["labels"], "core;group=a, rack=7");

    // The name includes only the last byte of the number, so this worker is also called w1.
    let namesake = TestWorker::new(0x101);
    let Attachment { session, accepted, .. } = namesake.attach_to_owner(&node.uri, "worker").await;
    assert_eq!(labelled["same_name"], json!([]));
    let both = node.get("/v1/nodes?where=name=w1").await;
    assert_eq!(both[0]["same_name"], json!([accepted.short_id]), "{both}");
    let reply = session.request(class::REPORT, encode(&namesake.report()), Duration::from_secs(10)).await.unwrap();
    assert_eq!(decode::<ReportReply>(&reply).unwrap().same_name.first(), Some(&ShortId(2)));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_of_a_disconnected_worker_are_reported_as_unknown() {
    let node = harness::start("c1", &[]).await;
    let worker = TestWorker::new(1);
    let Attachment { session, .. } = worker.attach_to_owner(&node.uri, "worker").await;
    deploy(&node).await;
    node.request("POST /v1/apps/hello/flows/main", "", br#"{"instance":"hi"}"#).await;
    node.wait_until("/v1/instances/hi", |instance| states(instance) == ["running"]).await;
    session.abort();
    let disconnected = node.wait_until("/v1/nodes/w1", |worker| worker["state"] == "not_connected").await;
    let instance = node.get("/v1/instances/hi").await;
    assert_eq!(states(&instance), ["unknown"]);
    assert_eq!(instance["tasks"][0]["since"], disconnected["last_seen"]);
    assert!(instance["tasks"][0]["reason"].as_str().is_some_and(|reason| reason.contains("'w1' is not connected")));
    let _reconnected = worker.attach_to_owner(&node.uri, "worker").await;
    node.wait_until("/v1/instances/hi", |instance| states(instance) == ["running"]).await;
    assert_eq!(worker.start_count(), 1, "the task was not restarted");
    node.stop().await;
}
