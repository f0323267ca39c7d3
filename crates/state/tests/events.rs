//! Tests of the event history: what apply records, what is retained, and that all replicas agree.
#![allow(clippy::unwrap_used)]

use longshore_state::{
    Category, Command, ControlNode, EVENT_KINDS, Event, NewEvent, Outcome, Proposal, Selector, State, TopicCommand,
    WorkerNode, check_kind, snapshot,
};
use longshore_wire::kv::{Compare, Condition, KvRequest, Txn, TxnOp};
use longshore_wire::level::{FLOOR, SAFE_CHANGES, SAFE_DEFAULTS, TOPICS};
use longshore_wire::topic::{Commit, CommitOffset, Item, Read};
use longshore_wire::{ClusterId, NodeId, RequestId};

/// The id of the test cluster's only control node.
const CONTROL: NodeId = NodeId::from_u128(1);

/// Applies a command with request id `id`, so that repeating the id simulates a retry.
fn apply_as(state: &mut State, id: u64, command: Command) -> Outcome {
    let since = state.applied();
    let proposal = Proposal { request_id: RequestId::from_u128(id.into()), since, now_ms: since, command };
    state.apply(since + 1, &[proposal]).remove(0)
}

/// Applies a command under a new request id.
fn apply(state: &mut State, command: Command) -> Outcome {
    apply_as(state, state.applied() + 1, command)
}

/// Wraps a command so that its audit event is attributed to `ci`.
fn audited(command: Command) -> Command {
    Command::Audited { who: "ci".into(), command: Box::new(command) }
}

/// A cluster with one control node, at feature level `level`.
fn cluster(level: u32) -> State {
    let mut state = State::default();
    let name = "c".to_owned();
    let release = "1".to_owned();
    apply(&mut state, Command::InitCluster { cluster_id: ClusterId::default(), name: name.clone(), verifiers: vec![] })
        .unwrap();
    let control = ControlNode { node: CONTROL, name, boot: RequestId::default(), addresses: vec![], release, level };
    apply(&mut state, Command::RegisterControl(control)).unwrap();
    apply(&mut state, Command::SetLevel { level }).unwrap();
    state
}

/// The command that registers worker `w<number>` with the label `site=s<number>`.
fn worker(number: u128) -> Command {
    let labels = format!("site=s{number}").parse().unwrap();
    Command::RegisterWorker(WorkerNode {
        node: NodeId::from_u128(number),
        name: format!("w{number}"),
        labels,
        ..WorkerNode::default()
    })
}

/// Round-trips the state through a snapshot.
fn reloaded(state: &State) -> State {
    let mut bytes = Vec::new();
    snapshot::write(state, &[], &mut bytes).unwrap();
    snapshot::read(&mut bytes.as_slice()).unwrap().0
}

/// Formats each event as `WHO KIND: TEXT`.
fn lines(events: impl Iterator<Item = Event>) -> Vec<String> {
    events.map(|event| format!("{} {}: {}", event.who, event.kind, event.text)).collect()
}

#[test]
fn no_events_are_recorded_below_required_feature_level() {
    let mut state = cluster(TOPICS - 1);
    apply(&mut state, worker(2)).unwrap();
    assert_eq!(state.topics().iter().count(), 0);
    assert!(state.check_command(&audited(Command::SetVoters { desired: 1 })).is_err());
}

#[test]
fn action_is_recorded_once_without_values_and_only_if_it_took_effect() {
    let mut state = cluster(TOPICS);
    for _ in 0..2 {
        apply_as(&mut state, 1000, audited(Command::Kv(KvRequest::put("db", "hunter2")))).unwrap();
    }
    apply(&mut state, audited(Command::SetVoters { desired: 2 })).unwrap_err();
    apply(&mut state, audited(Command::Kv(KvRequest::delete("missing")))).unwrap();
    let [then, otherwise] =
        ["then", "else"].map(|key| vec![TxnOp::Put { key: key.into(), value: "hunter2".into(), lease: None }]);
    let compare = vec![Compare { key: "db".into(), condition: Condition::Absent }];
    apply(&mut state, audited(Command::Txn(Txn { compare, then, otherwise }))).unwrap();
    assert_eq!(lines(state.events_after(1)), ["ci kv.put: wrote key db", "ci kv.txn: ran a transaction: put else"]);
    assert!(state.events_after(0).all(|event| !format!("{event:?}").contains("hunter2")));
}

#[test]
fn flooding_other_categories_does_not_evict_audit_events() {
    let mut state = cluster(TOPICS);
    apply(&mut state, audited(Command::SetVoters { desired: 5 })).unwrap();
    let flood =
        [Category::Cluster, Category::Nodes, Category::Tasks, Category::Custom, Category::Data, Category::Summary];
    let flood = flood.map(|category| NewEvent::new(category, "noise", String::new()).with("data", "x".repeat(500_000)));
    for event in flood.iter().cycle().take(120).cloned() {
        apply(&mut state, Command::RecordEvent { who: "noisy".into(), time_ms: 0, event }).unwrap();
    }
    assert_eq!(lines(state.events_after(0).take(1)), ["ci cluster.configured: set voters to 5"]);
    assert!(state.topics().get("events").unwrap().bytes() < 32 << 20);
    assert_eq!(state.topics().usage().0, 0);
    let ids = |after| state.topics().event_records(after).map(|(id, _)| id).collect::<Vec<_>>();
    assert!(ids(0).is_sorted() && ids(0).last() == Some(&122));
    for after in 0..125 {
        assert!(ids(0).into_iter().filter(|id| *id > after).eq(ids(after)), "after {after}");
    }
}

/// Records `count` events of `who` with `bytes` of details each.
fn flood(state: &mut State, who: &str, event: &NewEvent, bytes: usize, count: usize) {
    let event = event.clone().with("data", "x".repeat(bytes));
    for _ in 0..count {
        apply(state, Command::RecordEvent { who: who.into(), time_ms: 0, event: event.clone() }).unwrap();
    }
}

/// Counts the stored events whose record contains `part`.
fn count(state: &State, part: &str) -> usize {
    let records = state.topics().event_records(0);
    records.filter(|(_, record)| std::str::from_utf8(record.value).unwrap().contains(part)).count()
}

#[test]
fn flood_of_commands_displaces_only_records_like_its_own() {
    for (level, expected) in [(SAFE_CHANGES, [1, 40, 1, 1]), (SAFE_CHANGES - 1, [0; 4])] {
        let mut state = cluster(level);
        let exec = |text: &str| NewEvent::action("exec", text.to_owned());
        apply(&mut state, audited(Command::SetVoters { desired: 5 })).unwrap();
        flood(&mut state, "ci", &exec("by another caller"), 100_000, 40);
        flood(&mut state, "site0", &exec("of another size"), 10, 1);
        flood(&mut state, "site0", &NewEvent::action("file.send", "of another kind".to_owned()), 100_000, 1);
        for site in 0..3 {
            flood(&mut state, &format!("site{site}"), &exec("noise"), 100_000, 130);
        }
        let parts = ["set voters", "by another caller", "of another size", "of another kind"];
        assert_eq!(parts.map(|part| count(&state, part)), expected, "level {level}");
        assert!(state.topics().get("events").unwrap().bytes() <= (32 << 20) + 1000);
    }
}

#[test]
fn noisy_node_displaces_only_its_own_events_on_every_replica() {
    let mut state = cluster(SAFE_CHANGES);
    let mut replica = cluster(SAFE_CHANGES);
    let about = |number, name| {
        NewEvent::new(Category::Cluster, "leader.changed", String::new()).with_node(NodeId::from_u128(number), name)
    };
    for _ in 0..10 {
        for state in [&mut state, &mut replica] {
            flood(state, "cluster", &about(2, "quiet"), 10_000, 1);
            flood(state, "cluster", &about(3, "noisy"), 10_000, 40);
        }
        replica = reloaded(&replica);
    }
    assert_eq!(count(&state, "quiet"), 10);
    assert!(state.topics().event_records(0).eq(replica.topics().event_records(0)));
    let ids = |after| state.topics().event_records(after).map(|(id, _)| id).collect::<Vec<_>>();
    assert!(ids(390).into_iter().eq(391..=411), "the newest events must be complete");
    for after in (0..411).step_by(7) {
        assert!(ids(0).into_iter().filter(|id| *id > after).eq(ids(after)), "after {after}");
    }
}

#[test]
fn lag_of_a_group_omits_dropped_events() {
    let mut state = cluster(SAFE_CHANGES);
    let event = NewEvent::new(Category::Cluster, "leader.changed", String::new());
    for _ in 0..5 {
        flood(&mut state, "quiet", &event, 10_000, 1);
        flood(&mut state, "noisy", &event, 10_000, 40);
    }
    let topic = state.topics().get("events").unwrap();
    let stored: Vec<u64> = topic.scan(1, 0).map(|record| record.offset).collect();
    let end = stored.last().unwrap() + 1;
    assert!(end - stored[0] > stored.len() as u64, "no event was dropped from the middle");
    for offset in 0..=end {
        let offsets = vec![CommitOffset { partition: 1, offset, ..CommitOffset::default() }];
        let commit = Commit { topic: "events".into(), group: "g".into(), offsets, ..Commit::default() };
        apply(&mut state, Command::Topic(TopicCommand::Commit(commit))).unwrap();
        let unread = stored.iter().filter(|stored| **stored >= offset).count() as u64;
        assert_eq!(state.topics().get("events").unwrap().info().groups[0].offsets[1], (offset, unread));
    }
}

#[test]
fn site_sees_no_action_on_a_removed_worker_of_the_same_name() {
    let mut state = cluster(SAFE_CHANGES);
    let [old, new, other] = [2, 3, 4].map(NodeId::from_u128);
    let register =
        |node, name: &str| Command::RegisterWorker(WorkerNode { node, name: name.into(), ..Default::default() });
    let label = |nodes, set: &str| audited(Command::SetLabels { nodes, set: set.parse().unwrap(), removed: vec![] });
    let without_ids = NewEvent::action("exec", "ran a command".to_owned()).on_nodes(&["till".to_owned()]);
    for command in [
        register(old, "till"),
        label(vec![old], "site=south"),
        Command::RecordEvent { who: "ci".into(), time_ms: 0, event: without_ids },
        Command::RemoveNode { node: old },
        register(new, "till"),
        register(other, "other"),
        label(vec![new], "site=north"),
        label(vec![other, new], "gpu"),
    ] {
        apply(&mut state, command).unwrap();
    }
    let site = Selector::parse("site=north").unwrap();
    let visible = Vec::from_iter(state.events_after(0).filter_map(|event| event.filter_for_site(&site, state.nodes())));
    assert_eq!(visible[2].details["node_ids"], serde_json::json!([new]));
    let expected = [
        "cluster node.joined: worker till joined",
        "ci node.labelled: set labels site=north on till",
        "ci node.labelled: set labels gpu on till",
    ];
    assert_eq!(lines(visible.into_iter()), expected);
}

#[test]
fn replica_started_from_snapshot_records_identical_events() {
    let mut state = cluster(TOPICS);
    let mut replica = cluster(TOPICS);
    let numbers = || (0..500).map(|step| step * 211 % 500 + 2);
    let removals = numbers().map(|number| audited(Command::RemoveNode { node: NodeId::from_u128(number) }));
    for (step, command) in numbers().map(worker).chain(removals).enumerate() {
        if step % 150 == 0 {
            replica = reloaded(&replica);
        }
        assert_eq!(apply(&mut state, command.clone()).unwrap(), apply(&mut replica, command).unwrap());
    }
    assert_eq!(state.last_event_id(), 1001);
    assert!(state.topics().event_records(0).eq(replica.topics().event_records(0)));
}

#[test]
fn selector_matches_events_of_current_and_removed_nodes() {
    let mut state = cluster(TOPICS);
    let nodes = vec![NodeId::from_u128(2), NodeId::from_u128(3)];
    let removal = audited(Command::RemoveNode { node: nodes[1] });
    let labels = audited(Command::SetLabels { nodes, set: "gpu".parse().unwrap(), removed: vec![] });
    for command in [worker(2), worker(3), labels, removal] {
        apply(&mut state, command).unwrap();
    }
    let matching = |text| {
        lines(state.events_after(0).filter(|event| event.concerns(&Selector::parse(text).unwrap(), state.nodes())))
    };
    let labelled = "ci node.labelled: set labels gpu on w2, w3";
    assert_eq!(matching("site=s2"), ["cluster node.joined: worker w2 joined", labelled]);
    assert_eq!(
        matching("name=w3"),
        ["cluster node.joined: worker w3 joined", labelled, "ci node.removed: removed node w3"]
    );
}

#[test]
fn restore_preserves_history_and_does_not_reuse_ids() {
    let mut state = cluster(TOPICS);
    state.restore(10, Some(CONTROL), CONTROL, 1_900_000_000);
    let mut state = reloaded(&state);
    apply(&mut state, worker(2)).unwrap();
    let kinds = |after| state.events_after(after).map(|event| event.kind).collect::<Vec<_>>();
    assert_eq!(kinds(0), ["cluster.level", "cluster.restored", "node.joined"]);
    assert_eq!(kinds(1_000_000), ["cluster.restored", "node.joined"]);
    assert_eq!(kinds(state.last_event_id() - 1), ["node.joined"]);
    assert!(state.last_event_id() < 1 << 53);
}

#[test]
fn every_kind_is_documented_and_typos_are_rejected() {
    for kind in EVENT_KINDS.split(' ') {
        assert!(include_str!("../../../docs/reference/events.md").contains(&format!("`{kind}`")), "{kind}");
    }
    assert!(["node", "node.*", "exec", "custom.shop.sale"].into_iter().all(|kind| check_kind(kind).is_ok()));
    assert!(["", "nod", "node.", "exec.done"].into_iter().all(|kind| check_kind(kind).is_err()));
    assert!(check_kind("node.down").unwrap_err().contains("node.lost"));
}

#[test]
fn decoded_event_preserves_number_precision() {
    let mut state = cluster(TOPICS);
    let data = serde_json::value::RawValue::from_string("[89014103211118510720123,4.20]".to_owned()).unwrap();
    let event = NewEvent::new(Category::Custom, "custom.shop.sale", String::new()).with("data", &data);
    apply(&mut state, Command::RecordEvent { who: "app:shop".into(), time_ms: 0, event }).unwrap();
    assert!(serde_json::to_string(&state.events_after(1).next()).unwrap().contains(data.get()));
}

#[test]
fn typed_events_store_no_text_and_read_like_those_of_the_floor() {
    let [old, new] = [FLOOR, SAFE_DEFAULTS].map(|level| {
        let mut state = cluster(level);
        let nodes = vec![NodeId::from_u128(2)];
        let labels = audited(Command::SetLabels { nodes, set: "gpu".parse().unwrap(), removed: vec![] });
        // This one has waited on a control node's disk, so it is older than the record before it.
        let late = Command::RecordEvent { who: "ci".into(), time_ms: 1, event: NewEvent::action("exec", "ran".into()) };
        for command in [worker(2), labels, audited(Command::SetVoters { desired: 5 }), late] {
            apply(&mut state, command).unwrap();
        }
        reloaded(&state)
    });
    let stores_text = |state: &State| {
        let mut records = state.topics().event_records(0);
        records.any(|(_, record)| String::from_utf8_lossy(record.value).contains("set labels gpu on w2"))
    };
    assert_eq!([stores_text(&old), stores_text(&new)], [true, false]);
    let read = |state: &State| {
        let page = state
            .read_topic(&Read { topic: "events".into(), limit: 100, ..Read::default() }, &longshore_state::NoFiles)
            .unwrap()
            .unwrap();
        let values = page.items.into_iter().filter_map(|item| match item {
            Item::Record(record) => String::from_utf8(record.value).ok(),
            Item::Gap(_) => None,
        });
        // The first event names the level.
        Vec::from_iter(values.skip(1))
    };
    assert_eq!(read(&new), read(&old));
    assert_eq!(read(&new).len(), 4);
    assert_eq!(lines(new.events_after(1)), lines(old.events_after(1)));
}
