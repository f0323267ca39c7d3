//! Tests of applying entries, publishing the state to readers, and restoring from snapshots.

use super::*;
use longshore_state::{Command, Proposal, WorkerNode, pack_proposals};
use longshore_storage::{Members, Position};
use longshore_wire::kv::KvRequest;
use longshore_wire::{ClusterId, NodeId, RequestId, encode};
use std::fs;

/// Builds a log entry at this index, in term 1.
fn entry(index: u64, payload: Payload) -> Entry {
    Entry { position: Position { term: 1, leader: NodeId::from(1), index }, payload }
}

/// Builds a log entry that proposes `commands`, each with its own request id.
fn proposals(index: u64, commands: Vec<Command>) -> Entry {
    let encoded: Vec<Vec<u8>> = commands
        .into_iter()
        .enumerate()
        .map(|(number, command)| {
            let request_id = RequestId::from_u128(u128::from(index) * 1000 + number as u128);
            encode(&Proposal { request_id, since: 0, now_ms: 1, command })
        })
        .collect();
    let count = u32::try_from(encoded.len()).unwrap();
    let packed = pack_proposals(count, encoded.iter().map(Vec::as_slice), 0);
    entry(index, Payload::Proposals(packed.into()))
}

/// Builds the command that creates a cluster named `test`.
fn init() -> Command {
    Command::InitCluster { cluster_id: ClusterId::from_u128(1), name: "test".to_owned(), verifiers: vec![] }
}

fn put(key: &str, value: &str) -> Command {
    Command::Kv(KvRequest::put(key, value))
}

/// Returns the value of a key in the key-value store.
fn value(state: &State, key: &str) -> Option<Vec<u8>> {
    state.kv_get(key).map(|entry| entry.value.clone())
}

/// Applies the entries and publishes them as one batch. Returns the outcomes of each entry.
fn apply_all(machine: &mut StateMachine, entries: impl IntoIterator<Item = Entry>) -> Vec<Vec<Outcome>> {
    let outcomes = entries.into_iter().map(|entry| machine.apply(entry).unwrap()).collect();
    machine.publish();
    outcomes
}

/// A machine that has applied entries 0 to 2: a membership, the cluster's creation with `a = 1`, and a blank.
fn populated_machine(dir: &Path) -> StateMachine {
    let mut machine = StateMachine::restore(dir).unwrap();
    let voters = [NodeId::from(1)].into();
    let members = Members { voters: vec![voters], nodes: [NodeId::from(1), NodeId::from(2)].into() };
    let log =
        [entry(0, Payload::Members(members)), proposals(1, vec![init(), put("a", "1")]), entry(2, Payload::Blank)];
    let outcomes = apply_all(&mut machine, log);
    assert_eq!(outcomes.iter().map(Vec::len).collect::<Vec<_>>(), [0, 2, 0]);
    assert!(outcomes[1].iter().all(Result::is_ok));
    machine
}

#[test]
fn restart_resumes_from_the_newest_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = populated_machine(dir.path());
    for index in 3..6 {
        machine.apply(proposals(index, vec![put("a", &index.to_string())])).unwrap();
        machine.image().save().unwrap();
    }
    machine.apply(proposals(6, vec![put("a", "not in any snapshot")])).unwrap();
    fs::write(dir.path().join("00000000000000000009-00000000000000000001.snap.tmp"), "half written").unwrap();
    drop(machine);

    let restored = StateMachine::restore(dir.path()).unwrap();
    assert_eq!(restored.meta().applied.map(|position| position.index), Some(5));
    assert_eq!(restored.meta().members.nodes.len(), 2);
    assert_eq!(value(&restored.view().state(), "a"), Some(b"5".to_vec()));
    assert_eq!(*restored.view().subscribe_applied().borrow(), 6);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "two snapshots are retained, and no temporary file");
}

#[test]
fn entry_in_a_newer_format_is_not_applied() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = StateMachine::restore(dir.path()).unwrap();
    let newer = entry(0, Payload::Proposals(vec![9, 0xdd, 0, 0, 0, 0].into()));
    let error = machine.apply(newer).unwrap_err().to_string();
    assert!(error.starts_with("log entry 0 cannot be applied: it has format 9"), "{error}");
    assert_eq!(machine.view().apply_error(), Some(error));
    assert_eq!(machine.meta().applied, None);
}

#[test]
fn readers_see_whole_batches() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = populated_machine(dir.path());
    let view = machine.view();
    let before = view.state();
    machine.apply(proposals(3, vec![put("a", "2"), put("b", "2")])).unwrap();
    for state in [&before, &view.state()] {
        assert_eq!((value(state, "a"), value(state, "b")), (Some(b"1".to_vec()), None));
    }
    machine.publish();
    let after = view.state();
    assert_eq!((value(&after, "a"), value(&after, "b")), (Some(b"2".to_vec()), Some(b"2".to_vec())));
}

/// Builds the payload of a Raft membership entry with these voters and learners.
fn members(voters: &[u64], learners: &[u64]) -> Payload {
    let ids = |numbers: &[u64]| numbers.iter().copied().map(NodeId::from).collect::<std::collections::BTreeSet<_>>();
    Payload::Members(Members { voters: vec![ids(voters)], nodes: &ids(voters) | &ids(learners) })
}

/// Builds the command that registers a control node whose id has the numeric value `node`.
fn register_control(node: u64) -> Command {
    Command::RegisterControl(longshore_state::ControlNode {
        node: NodeId::from(node),
        name: format!("control-{node}"),
        boot: RequestId::from_u128(1),
        addresses: vec![],
        release: String::new(),
        level: LEVEL,
    })
}

/// A log that produces every kind of event.
fn log_with_events() -> Vec<Entry> {
    let mut log = vec![
        entry(0, members(&[1], &[])),
        proposals(1, vec![init(), register_control(1)]),
        proposals(2, vec![put("a", "1")]),
        proposals(3, vec![register_control(2), register_control(3)]),
        entry(4, members(&[1], &[2])),
        entry(5, members(&[1, 2], &[3])),
        proposals(6, vec![Command::SetAlive { node: NodeId::from(3), alive: false }]),
        entry(7, Payload::Blank),
    ];
    log[7].position = Position { term: 2, leader: NodeId::from(2), index: 7 };
    log
}

#[test]
fn events_do_not_depend_on_how_the_log_is_batched() {
    let replay = |batch_size: usize| {
        let dir = tempfile::tempdir().unwrap();
        let mut machine = StateMachine::restore(dir.path()).unwrap();
        let mut log = log_with_events();
        let events = machine.view().events().clone();
        while !log.is_empty() {
            apply_all(&mut machine, log.drain(..batch_size.min(log.len())));
        }
        let recorded = events.events_after(Cursor { index: 0, position: 0 }, 100).unwrap();
        assert_eq!(events.events_after(recorded.last().unwrap().id, 100), Ok(vec![]));
        assert_eq!(events.events_after(recorded[2].id, 100).unwrap(), recorded[3..]);
        recorded
    };
    let whole = replay(100);
    assert_eq!(whole, replay(1));
    assert_eq!(whole, replay(3));
    let ids: Vec<String> = whole.iter().map(|event| event.id.to_string()).collect();
    assert_eq!(ids, ["0.1", "0.2", "1.1", "3.1", "3.2", "4.1", "5.1", "5.2", "6.1", "7.1"]);
    assert!(matches!(whole[9].kind, EventKind::Leader { term: 2, before: Some(_), .. }), "{:?}", whole[9]);
    let promoted = |event: &Event| {
        matches!(event.kind, EventKind::Role { before: Some(RaftRole::Learner), now: Some(RaftRole::Voter), .. })
    };
    assert!(promoted(&whole[6]), "{:?}", whole[6]);
}

#[test]
fn owner_change_counts_as_a_move() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = StateMachine::restore(dir.path()).unwrap();
    let worker = WorkerNode { node: NodeId::from(9), name: "w".into(), ..WorkerNode::default() };
    let worker = Command::RegisterWorker(worker);
    let owned_by = |nodes: &[u64]| Command::SetRing { owners: nodes.iter().copied().map(NodeId::from).collect() };
    let moves = |machine: &StateMachine| machine.view().events().owner_moves.get();
    let first = vec![init(), register_control(1), register_control(2), worker, owned_by(&[1])];
    apply_all(&mut machine, [proposals(1, first)]);
    assert_eq!(moves(&machine), 0, "getting the first owner is not a move");
    apply_all(&mut machine, [proposals(2, vec![owned_by(&[2])])]);
    assert_eq!(moves(&machine), 1);
    apply_all(&mut machine, [proposals(3, vec![put("a", "1")])]);
    assert_eq!(moves(&machine), 1);
}

#[test]
fn gap_explains_why_events_are_missing() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = StateMachine::restore(dir.path()).unwrap();
    apply_all(&mut machine, log_with_events());
    let events = machine.view().events().clone();
    let first = Cursor { index: 1, position: 1 };
    assert_eq!(events.events_after(Cursor { index: 9, position: 0 }, 1), Err(Gap::Ahead));
    machine.image().save().unwrap();
    let restored = StateMachine::restore(dir.path()).unwrap();
    let restored_events = restored.view().events().clone();
    assert_eq!(restored_events.events_after(first, 1), Err(Gap::NeverSeen), "a snapshot carries no event history");
    assert_eq!(restored_events.membership().roster.node_views().count(), 3);

    // Overflow the history.
    let alive = |index: u64| {
        proposals(index, vec![Command::SetAlive { node: NodeId::from(3), alive: index.is_multiple_of(2) }])
    };
    apply_all(&mut machine, (8..70_000).map(alive));
    assert_eq!(events.events_after(first, 1), Err(Gap::Evicted));
    assert!(events.events_after(Cursor { index: 60_000, position: 1 }, 1).is_ok());
}

#[test]
fn key_writes_notify_only_subscribers_to_apply_progress() {
    let dir = tempfile::tempdir().unwrap();
    let mut machine = populated_machine(dir.path());
    let mut changed = machine.view().changed();
    let mut advanced = machine.view().subscribe_applied();
    let mut take_notifications = move || {
        let notified = (changed.has_changed().unwrap(), advanced.has_changed().unwrap());
        changed.mark_unchanged();
        advanced.mark_unchanged();
        notified
    };
    apply_all(&mut machine, [proposals(3, vec![put("a", "2")])]);
    assert_eq!(take_notifications(), (false, true), "a key write");
    apply_all(&mut machine, [proposals(4, vec![Command::SetVoters { desired: 5 }])]);
    assert_eq!(take_notifications(), (true, true), "another command");
    let members = machine.meta().members.clone();
    apply_all(&mut machine, [entry(5, Payload::Members(members))]);
    assert_eq!(take_notifications(), (true, true), "a membership change");
}
