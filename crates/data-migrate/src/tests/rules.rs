//! Tests of old rules that differ from the current ones and that the fixture's log does not exercise.

use super::fixture;
use crate::replay::Replay;
use crate::{selector, snapshot};
use longshore_state::{Holder, Selector};
use longshore_wire::{NodeId, RequestId, encode};
use serde_json::{Value, json};

/// A cluster of build 650837d with three workers and running flows.
struct OldCluster {
    replay: Replay,
    last_index: u64,
}

impl OldCluster {
    fn new() -> Self {
        let (mut replay, _) = snapshot::read_file(&fixture(&["./3.snap"]).path().join("3.snap")).unwrap();
        replay.dedup.evicted_ms = 0;
        Self { replay, last_index: 10_000 }
    }

    /// Applies a command whose request id has the given timestamp.
    fn apply_at(&mut self, timestamp: u64, command: Value) {
        self.last_index += 1;
        let id = RequestId::from_u128(u128::from(timestamp) << 80);
        let entry = encode(&json!([{"request_id": id, "now_ms": 1, "command": command}]));
        self.replay.translate_entry(self.last_index, &[&[1], &entry[..]].concat()).unwrap();
    }

    fn apply(&mut self, command: Value) {
        self.apply_at(self.last_index, command);
    }

    fn node_id(&self, name: &str) -> NodeId {
        self.replay.state.nodes().iter().find(|node| node.name == name).unwrap().id
    }
}

#[test]
fn retry_runs_only_if_its_first_attempt_cannot_have_been_evicted() {
    let mut old = OldCluster::new();
    let put = |value: &str| json!({"kv": {"put": {"key": "k", "value": value}}});
    old.apply_at(1, json!({"again": put(&"x".repeat(1_000_000))}));
    assert!(old.replay.state.kv_get("k").is_some());
    for _ in 0..17 {
        old.apply(json!({"txn": {"compare": [], "then": [{"get": {"key": "k"}}], "otherwise": []}}));
    }
    let revision = old.replay.state.kv_revision();
    old.apply_at(1, json!({"again": put("retry")}));
    assert_eq!(old.replay.state.kv_revision(), revision);
    old.apply_at(1, put("unmarked"));
    assert_eq!(old.replay.state.kv_revision(), revision + 1);
}

#[test]
fn stopping_task_blocks_replacement_and_reuse_of_the_instance_name() {
    let mut old = OldCluster::new();
    let first = old.node_id("worker-1");
    let second = old.node_id("worker-2");
    let revision = old.replay.state.flows().instances().get("single").unwrap().revision;
    let mut assign = |add: &[NodeId], drop: &[NodeId]| {
        old.apply(json!({"assign": {"instance": "single", "revision": revision, "add": add, "drop": drop}}));
        let tasks = old.replay.state.flows().tasks().of_instance("single");
        tasks.map(|task| (task.node, task.assigned, task.revision == old.last_index)).collect::<Vec<_>>()
    };
    assert_eq!(assign(&[], &[first]), [(first, false, false)]);
    assert_eq!(assign(&[second], &[]), [(first, false, false)]);
    assert_eq!(assign(&[first], &[]), [(first, true, true)]);
    old.apply(json!({"stop_instance": {"instance": "single"}}));
    let start = json!({"instance": "single", "app": "notes", "flow": "main", "args": {}, "on": "all", "selector": ""});
    old.apply(json!({"start_instance": start}));
    assert_eq!(old.replay.state.flows().instances().get("single").unwrap().revision, revision);
}

#[test]
fn a_hundred_versions_are_retained_including_those_in_use() {
    let mut old = OldCluster::new();
    let manifest = json!(old.replay.state.flows().apps().get("notes").unwrap().newest().unwrap().manifest);
    for number in 2..=102 {
        old.apply(json!({"install_app": {"manifest": manifest, "digest": format!("{number:064x}"), "size": 1}}));
    }
    assert!(
        old.replay
            .state
            .flows()
            .apps()
            .get("notes")
            .unwrap()
            .versions
            .keys()
            .copied()
            .eq([1].into_iter().chain(4..=102))
    );
}

#[test]
fn registrations_and_bindings_that_current_rules_reject_succeed() {
    let mut old = OldCluster::new();
    let node = NodeId::from_u128(7);
    old.apply(json!({"register_worker": {
        "node": node, "name": "-shop/7", "boot": node, "labels": format!("a, b;k={}, c", "v".repeat(2000)),
        "release": "r".repeat(100), "runtimes": vec!["exec"; 20],
    }}));
    assert_eq!(old.replay.state.nodes().node(old.node_id("_shop_7")).unwrap().labels.to_string(), "a, c");
    let mut verifier = old.replay.state.auth().credential("worker").unwrap().secrets[0].verifier.clone();
    verifier.credential = "late".to_owned();
    old.apply(json!({"create_credential": {"verifier": verifier, "holder": {"awaited": "any"}}}));
    old.apply(json!({"bind_credential": {"credential": "late", "node": node}}));
    assert_eq!(old.replay.state.auth().credential("late").unwrap().holder, Some(Holder::Node(node)));
}

#[test]
fn translated_selectors_match_the_same_workers() {
    let old = OldCluster::new();
    let by_id = format!("node={}", old.node_id("worker-2").to_string().to_lowercase());
    for (text, expected) in [
        (" ", "123"),
        ("role", "123"),
        ("core ; group = g1 ; master", "1"),
        ("!core;group=g1;master, ! node=worker-3", "2"),
        ("core, !two words;it's=\"a*\"", "123"),
        (&by_id, "2"),
    ] {
        let selector = Selector::parse_for_flow(&selector::translate(text).unwrap()).unwrap();
        let nodes = old.replay.state.nodes().select(&selector);
        let matched = nodes.into_iter().filter_map(|node| node.name.strip_prefix("worker-"));
        assert_eq!(matched.collect::<String>(), expected, "{text}");
    }
}
