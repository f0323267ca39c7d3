//! Old rules that differ from today's and that the fixture's log does not reach.

use super::fixture;
use crate::replay::Replay;
use crate::{environment, selector, snapshot};
use longshore_state::{Holder, Selector};
use longshore_wire::{NodeId, RequestId, encode};
use serde_json::{Value, json};

/// A cluster with three workers and running flows.
struct Old(Replay, u64);

impl Old {
    fn new() -> Self {
        let (mut replay, _) = snapshot::read_file(&fixture(&["./3.snap"]).path().join("3.snap")).unwrap();
        replay.dedup.evicted_ms = 0;
        Self(replay, 10_000)
    }

    fn apply_as(&mut self, timestamp: u64, command: Value) {
        self.1 += 1;
        let id = RequestId::from_u128(u128::from(timestamp) << 80);
        let entry = encode(&json!([{"request_id": id, "now_ms": 1, "command": command}]));
        self.0.entry(self.1, &[&[1], &entry[..]].concat()).unwrap();
    }

    fn apply(&mut self, command: Value) {
        self.apply_as(self.1, command);
    }

    fn id(&self, name: &str) -> NodeId {
        self.0.state.nodes().find(|node| node.name == name).unwrap().id
    }
}

#[test]
fn a_retry_runs_only_if_its_first_attempt_cannot_have_been_evicted() {
    let mut old = Old::new();
    let put = |value: &str| json!({"kv": {"put": {"key": "k", "value": value}}});
    old.apply_as(1, json!({"again": put(&"x".repeat(1_000_000))}));
    assert!(old.0.state.kv_get("k").is_some());
    (0..17).for_each(|_| old.apply(json!({"txn": {"compare": [], "then": [{"get": {"key": "k"}}], "otherwise": []}})));
    let revision = old.0.state.kv_revision();
    old.apply_as(1, json!({"again": put("retry")}));
    assert_eq!(old.0.state.kv_revision(), revision);
    old.apply_as(1, put("unmarked"));
    assert_eq!(old.0.state.kv_revision(), revision + 1);
}

#[test]
fn an_ending_task_keeps_its_place_and_name_until_it_is_assigned_again() {
    let mut old = Old::new();
    let (first, second) = (old.id("worker-1"), old.id("worker-2"));
    let revision = old.0.state.instance("single").unwrap().revision;
    let mut assign = |add: &[NodeId], drop: &[NodeId]| {
        old.apply(json!({"assign": {"instance": "single", "revision": revision, "add": add, "drop": drop}}));
        let tasks = old.0.state.tasks_of_instance("single");
        tasks.map(|task| (task.node, task.assigned, task.revision == old.1)).collect::<Vec<_>>()
    };
    assert_eq!(assign(&[], &[first]), [(first, false, false)]);
    assert_eq!(assign(&[second], &[]), [(first, false, false)]);
    assert_eq!(assign(&[first], &[]), [(first, true, true)]);
    old.apply(json!({"stop_instance": {"instance": "single"}}));
    let start = json!({"instance": "single", "app": "notes", "flow": "main", "args": {}, "on": "all", "selector": ""});
    old.apply(json!({"start_instance": start}));
    assert_eq!(old.0.state.instance("single").unwrap().revision, revision);
}

#[test]
fn a_hundred_versions_stay_and_those_in_use_are_among_them() {
    let mut old = Old::new();
    let manifest = json!(old.0.state.app("notes").unwrap().newest().unwrap().manifest);
    for number in 2..=102 {
        old.apply(json!({"install_app": {"manifest": manifest, "digest": format!("{number:064x}"), "size": 1}}));
    }
    assert!(old.0.state.app("notes").unwrap().versions.keys().copied().eq([1].into_iter().chain(4..=102)));
}

#[test]
fn registrations_and_bindings_that_today_would_be_refused_succeed() {
    let (mut old, node) = (Old::new(), NodeId::from_u128(7));
    old.apply(json!({"register_worker": {
        "node": node, "name": "-shop/7", "boot": node, "labels": format!("a, b;k={}, c", "v".repeat(2000)),
        "release": "r".repeat(100), "runtimes": vec!["exec"; 20],
    }}));
    assert_eq!(old.0.state.node(old.id("_shop_7")).unwrap().labels.to_string(), "a, c");
    let mut verifier = old.0.state.credential("worker").unwrap().secrets[0].verifier.clone();
    verifier.credential = "late".to_owned();
    old.apply(json!({"create_credential": {"verifier": verifier, "holder": {"awaited": "any"}}}));
    old.apply(json!({"bind_credential": {"credential": "late", "node": node}}));
    assert_eq!(old.0.state.credential("late").unwrap().holder, Some(Holder::Node(node)));
}

#[test]
fn selectors_pick_the_same_workers() {
    let old = Old::new();
    let by_id = format!("node={}", old.id("worker-2").to_string().to_lowercase());
    for (text, expected) in [
        (" ", "123"),
        ("role", "123"),
        ("core ; group = g1 ; master", "1"),
        ("!core;group=g1;master, ! node=worker-3", "2"),
        ("core, !two words;it's=\"a*\"", "123"),
        (&by_id, "2"),
    ] {
        let selector = Selector::parse_for_flow(&selector::translate(text).unwrap()).unwrap();
        let picked = old.0.state.select(&selector).into_iter().filter_map(|node| node.name.strip_prefix("worker-"));
        assert_eq!(picked.collect::<String>(), expected, "{text}");
    }
    let accept = |text: &str| selector::accept(text, &old.0.state);
    assert_eq!([accept("core, !gpu"), accept("node=worker-1")], ["core && !gpu", "name=worker-1"]);
    for text in ["dc=eu, gpu", "node=unknown", "a || b, c", "core;group=a", "core;group!=a, b", "a b", "a,", ""] {
        assert_eq!(accept(text), text);
    }
}

#[test]
fn old_variables_are_renamed_and_new_ones_win() {
    let pair = |(name, value): (&str, &str)| (format!("LONGSHORE_{name}"), value.to_owned());
    let given = [("NODE_NAME", "old"), ("NODE__NAME", "new"), ("NODE_DATA_DIR", "data"), ("API_PORT", "1")];
    let data = std::path::absolute("data").unwrap();
    let expected = [("API_PORT", "1"), ("NODE__DATA_DIR", data.to_str().unwrap()), ("NODE__NAME", "new")];
    assert_eq!(environment(given.into_iter().map(pair)).collect::<Vec<_>>(), expected.map(pair));
}
