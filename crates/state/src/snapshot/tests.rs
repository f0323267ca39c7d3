//! Snapshot round trips, and the detection of corruption.

use super::*;
use crate::{Assignment, Command, ControlNode, Distribution, InstanceSpec, KvGap, Move, Proposal, WorkerNode};
use longshore_wire::app::{Flow, MANIFEST_FORMAT, Manifest};
use longshore_wire::kv::{KvRequest, Txn, TxnOp};
use longshore_wire::settings::TaskSettings;
use longshore_wire::{ClusterId, Digest, Epoch, NodeId, RequestId};
use std::collections::BTreeMap;

/// Applies a command as the next log entry, and panics if it is rejected.
fn propose(state: &mut State, command: Command) {
    let id = state.applied() + 1;
    let proposal = Proposal { request_id: RequestId::from_u128(id.into()), since: 0, now_ms: id, command };
    state.apply(id, &[proposal]).remove(0).unwrap();
}

/// Builds the manifest of the app `greeter`, which has the single flow `main`.
pub(crate) fn manifest() -> Manifest {
    let args = BTreeMap::from([("greeting".to_owned(), "hello".into())]);
    let settings = TaskSettings { entry: vec!["./run".into()], ..TaskSettings::default() };
    let flow = Flow { settings, args, ..Flow::default() };
    Manifest {
        format: MANIFEST_FORMAT,
        name: "greeter".into(),
        sha256: Digest([1; 32]),
        runtime: "exec".into(),
        flows: BTreeMap::from([("main".into(), flow)]),
        requests: BTreeMap::new(),
        files: vec![],
    }
}

/// Builds the record of a running instance, without starting it in any state.
pub(crate) fn instance(name: &str, on: Distribution) -> crate::Instance {
    let mut instance = populated_state().flows.instances.get("greeter").unwrap().clone();
    instance.name = name.to_owned();
    instance.on = on;
    instance
}

/// A state with nodes, an app, an instance, tasks and keys.
pub(crate) fn populated_state() -> State {
    let mut state = State::default();
    let node = |number: u128| NodeId::from_u128(number);
    let boot = RequestId::from_u128(9);
    let release = "0.1.0".to_owned();
    propose(
        &mut state,
        Command::InitCluster { cluster_id: ClusterId::from_u128(1), name: "prod".into(), verifiers: vec![] },
    );
    let addresses = vec!["longshore://10.0.0.1".parse().unwrap()];
    propose(
        &mut state,
        Command::RegisterControl(ControlNode {
            node: node(1),
            name: "c1".into(),
            boot,
            addresses,
            release: release.clone(),
            level: 1,
        }),
    );
    propose(&mut state, Command::SetRing { owners: vec![node(1)] });
    for number in 2..5 {
        let worker = WorkerNode {
            node: node(number),
            name: format!("w{number}"),
            boot,
            labels: "core;group=a".parse().unwrap(),
            release: release.clone(),
            runtimes: vec!["exec".into()],
            missing_runtimes: Vec::new(),
            credential: "worker".to_owned(),
            ..WorkerNode::default()
        };
        propose(&mut state, Command::RegisterWorker(worker));
    }
    propose(&mut state, Command::RemoveNode { node: node(4) });
    propose(
        &mut state,
        Command::InstallApp { manifest: manifest(), digest: Digest([7; 32]), size: 10, details: Default::default() },
    );
    let instance = "greeter".to_owned();
    let spec = InstanceSpec {
        instance: instance.clone(),
        app: "greeter".to_owned(),
        flow: "main".to_owned(),
        ..InstanceSpec::default()
    };
    propose(&mut state, Command::StartInstance(spec));
    let revision = state.flows.instances.get("greeter").unwrap().revision;
    let moves = vec![(node(2), Move::Add), (node(3), Move::Add)];
    propose(&mut state, Command::Assign(Assignment { instance, revision, moves }));
    for number in 0..200_u32 {
        let value = vec![u8::try_from(number).unwrap(); 1000];
        propose(&mut state, Command::Kv(KvRequest::put(format!("k/{number}"), value)));
    }
    state
}

/// Encodes the state as a snapshot, with the literal bytes `meta` as its metadata.
fn encode_snapshot(state: &State) -> Vec<u8> {
    let mut bytes = Vec::new();
    write(state, b"meta", &mut bytes).unwrap();
    bytes
}

#[test]
fn state_round_trips_with_its_indexes() {
    let state = populated_state();
    let bytes = encode_snapshot(&state);
    assert!(bytes.len() > 3 * 64 * 1024, "the snapshot must span several blocks");
    let mut input = bytes.as_slice();
    let (mut restored, meta) = read(&mut input).unwrap();
    assert_eq!((meta.as_slice(), input.len()), (b"meta".as_slice(), 0));
    assert_eq!(encode_snapshot(&restored), bytes, "rewriting must produce the same bytes");
    assert_eq!(restored.nodes().ring(), state.nodes().ring());
    assert_eq!(restored.nodes().ring().workers_of(NodeId::from_u128(1)), 2);
    assert_eq!(restored.flows.tasks.desired_on(NodeId::from_u128(2)).count(), 1);
    assert_eq!(restored.nodes().find_node("2").unwrap().name, "w2");
    // A retry of an old request still gets its first outcome, and a new node does not get a reserved short id.
    let retry = Proposal {
        request_id: RequestId::from_u128(1),
        since: 0,
        now_ms: 0,
        command: Command::SetVoters { desired: 2 },
    };
    assert_eq!(restored.apply(1000, &[retry]), [Ok(crate::Reply::Done)]);
    let mut both = [state, restored];
    for state in &mut both {
        let node = NodeId::from_u128(77);
        state.nodes_mut().applied = 1000;
        propose(state, Command::RegisterWorker(WorkerNode { node, name: "w77".into(), ..WorkerNode::default() }));
        assert_eq!(state.nodes().node(node).unwrap().short_id.0, 5, "short id 4 is reserved");
    }
    assert_eq!(encode_snapshot(&both[0]), encode_snapshot(&both[1]));
}

#[test]
fn leases_quota_and_write_limit_are_restored_and_history_restarts() {
    let mut state = populated_state();
    propose(&mut state, Command::GrantLease { ttl_ms: 5_000 });
    let (lease, _) = state.leases().next().unwrap();
    let op = TxnOp::Put { key: "held".into(), value: b"x".to_vec(), lease: Some(lease.id) };
    propose(&mut state, Command::Txn(Txn { then: vec![op], ..Txn::default() }));
    propose(&mut state, Command::RenewLease { lease: lease.id });
    propose(&mut state, Command::SetQuota { bytes: Some(3 << 20) });
    propose(&mut state, Command::SetWriteLimit { writes: Some(7) });
    assert_eq!(state.kv_changes(0).unwrap().count(), 201);
    let (mut restored, _) = read(&mut encode_snapshot(&state).as_slice()).unwrap();
    assert_eq!(restored.leases().collect::<Vec<_>>(), state.leases().collect::<Vec<_>>());
    assert_eq!((restored.kv_usage(), restored.cluster().unwrap().kv_write_limit), (state.kv_usage(), Some(7)));
    assert_eq!(restored.kv_changes(200).map(Iterator::count), Err(KvGap { compacted: 201 }));
    assert_eq!(restored.kv_changes(201).map(Iterator::count), Ok(0));
    propose(&mut restored, Command::RevokeLease { lease: lease.id, renewals: Some(1) });
    assert!(restored.kv_get("held").is_none());
    let deletions: Vec<_> =
        restored.kv_changes(201).unwrap().map(|change| (change.revision(), change.value().is_none())).collect();
    assert_eq!(deletions, [(202, true)]);
}

#[test]
fn empty_state_round_trips() {
    let (restored, _) = read(&mut encode_snapshot(&State::default()).as_slice()).unwrap();
    assert_eq!(restored.applied(), 0);
    assert_eq!(restored.nodes().owner_of(NodeId::from_u128(1)), None::<(NodeId, Epoch)>);
}

#[test]
fn changed_byte_is_detected() {
    let bytes = encode_snapshot(&populated_state());
    // Test every byte near both ends, and a sample of the middle.
    let offsets = (0..100).chain((100..bytes.len() - 60).step_by(4999)).chain(bytes.len() - 60..bytes.len());
    for offset in offsets {
        let mut corrupt = bytes.clone();
        corrupt[offset] ^= 0x10;
        assert!(read(&mut corrupt.as_slice()).is_err(), "byte {offset} of {}", bytes.len());
    }
}

#[test]
fn truncation_is_detected() {
    let bytes = encode_snapshot(&populated_state());
    for length in (0..50).chain((50..bytes.len()).step_by(4999)).chain([bytes.len() - 1]) {
        let result = read(&mut &bytes[..length]);
        assert!(matches!(result, Err(SnapshotError::Truncated { .. })), "{length}");
    }
}

#[test]
fn missing_or_swapped_block_is_detected() {
    let bytes = encode_snapshot(&populated_state());
    let mut blocks = Vec::new();
    let mut rest = &bytes[12..];
    while !rest.is_empty() {
        let length = 8 + u32::from_be_bytes(rest[..4].try_into().unwrap()) as usize;
        blocks.push(&rest[..length]);
        rest = &rest[length..];
    }
    let rebuilt = |order: &[usize]| {
        let mut bytes = bytes[..12].to_vec();
        for number in order {
            bytes.extend_from_slice(blocks[*number]);
        }
        read(&mut bytes.as_slice())
    };
    let all: Vec<usize> = (0..blocks.len()).collect();
    assert!(rebuilt(&all).is_ok());
    let mut swapped = all.clone();
    swapped.swap(1, 2);
    assert!(matches!(rebuilt(&swapped), Err(SnapshotError::Corrupt { block: 1 })));
    let mut missing = all.clone();
    missing.remove(2);
    assert!(matches!(rebuilt(&missing), Err(SnapshotError::Corrupt { block: 2 })));
}

#[test]
fn wrong_magic_format_or_block_length_is_rejected() {
    assert!(matches!(read(&mut [0; 64].as_slice()), Err(SnapshotError::Magic)));
    let mut other = encode_snapshot(&State::default());
    other[11] = 2;
    let error = read(&mut other.as_slice()).unwrap_err();
    assert!(matches!(error, SnapshotError::Format { found: 2 }), "{error}");
    assert!(error.to_string().contains("use the release of longshore that wrote it"), "{error}");
    // An oversized length is rejected before anything is allocated.
    let mut long = encode_snapshot(&State::default());
    long[12..16].copy_from_slice(&u32::MAX.to_be_bytes());
    assert!(matches!(read(&mut long.as_slice()), Err(SnapshotError::Corrupt { block: 0 })));
}

#[test]
fn snapshot_from_newer_binary_reports_required_release() {
    let mut cluster = populated_state().cluster().unwrap().clone();
    cluster.level = CURRENT + 1;
    cluster.level_release = "9.9.9".to_owned();
    let head = Record::Head {
        applied: 1,
        last_revision: 1,
        kv_revision: 0,
        cluster: Some(std::borrow::Cow::Owned(cluster)),
        dedup_capacity: 1,
        evicted_index: 0,
    };
    let mut bytes = [&MAGIC[..], &FORMAT.to_be_bytes()].concat();
    let mut blocks = BlockWriter::new(&mut bytes);
    blocks.write_block(b"meta").unwrap();
    blocks.push(&longshore_wire::encode(&head)).unwrap();
    blocks.push(&longshore_wire::encode(&"a record that this binary does not know")).unwrap();
    blocks.flush_block().unwrap();
    let error = read(&mut bytes.as_slice()).unwrap_err();
    assert!(matches!(error, SnapshotError::TooNew(_)), "{error}");
    assert!(error.to_string().contains("install release 9.9.9 of longshore"), "{error}");
}
