//! Round trips, and every kind of damage.

use super::*;
use crate::{Assignment, Command, ControlNode, InstanceSpec, KvGap, Move, On, Proposal, WorkerNode};
use longshore_wire::app::{Flow, MANIFEST_FORMAT, Manifest};
use longshore_wire::kv::{KvRequest, Txn, TxnOp};
use longshore_wire::settings::TaskSettings;
use longshore_wire::{ClusterId, Digest, Epoch, NodeId, RequestId};
use std::collections::BTreeMap;

fn propose(state: &mut State, command: Command) {
    let id = state.applied() + 1;
    let proposal = Proposal { request_id: RequestId::from_u128(id.into()), since: 0, now_ms: id, command };
    state.apply(id, &[proposal]).remove(0).unwrap();
}

pub(crate) fn manifest() -> Manifest {
    let args = BTreeMap::from([("greeting".to_owned(), "hello".into())]);
    let settings = TaskSettings { entry: vec!["./run".into()], ..TaskSettings::default() };
    let flow = Flow { settings, args, ..Flow::default() };
    let (sha256, runtime) = (Digest([1; 32]), "exec".into());
    let flows = BTreeMap::from([("main".into(), flow)]);
    let requests = BTreeMap::new();
    Manifest { format: MANIFEST_FORMAT, name: "greeter".into(), sha256, runtime, flows, requests, files: vec![] }
}

/// A running instance of this name, which nobody has started.
pub(crate) fn instance(name: &str, on: On) -> crate::Instance {
    let mut instance = full().instance("greeter").unwrap().clone();
    (instance.name, instance.on) = (name.to_owned(), on);
    instance
}

/// A state with something of everything.
pub(crate) fn full() -> State {
    let mut state = State::default();
    let node = |number: u128| NodeId::from_u128(number);
    let (boot, release) = (RequestId::from_u128(9), "0.1.0".to_owned());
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
        let (name, labels) = (format!("w{number}"), "core;group=a".parse().unwrap());
        let runtimes = vec!["exec".into()];
        let (credential, release) = ("worker".to_owned(), release.clone());
        let worker = WorkerNode {
            node: node(number),
            name,
            boot,
            labels,
            release,
            runtimes,
            credential,
            ..WorkerNode::default()
        };
        propose(&mut state, Command::RegisterWorker(worker));
    }
    propose(&mut state, Command::RemoveNode { node: node(4) });
    propose(&mut state, Command::InstallApp { manifest: manifest(), digest: Digest([7; 32]), size: 10 });
    let (instance, app, flow) = ("greeter".to_owned(), "greeter".to_owned(), "main".to_owned());
    let spec = InstanceSpec { instance: instance.clone(), app, flow, ..InstanceSpec::default() };
    propose(&mut state, Command::StartInstance(spec));
    let revision = state.instance("greeter").unwrap().revision;
    let moves = vec![(node(2), Move::Add), (node(3), Move::Add)];
    propose(&mut state, Command::Assign(Assignment { instance, revision, moves }));
    for number in 0..200_u32 {
        let value = vec![u8::try_from(number).unwrap(); 1000];
        propose(&mut state, Command::Kv(KvRequest::put(format!("k/{number}"), value)));
    }
    state
}

fn bytes_of(state: &State) -> Vec<u8> {
    let mut bytes = Vec::new();
    write(state, b"meta", &mut bytes).unwrap();
    bytes
}

#[test]
fn a_state_round_trips_with_its_indexes() {
    let state = full();
    let bytes = bytes_of(&state);
    assert!(bytes.len() > 3 * 64 * 1024, "several blocks");
    let mut input = bytes.as_slice();
    let (mut back, meta) = read(&mut input).unwrap();
    assert_eq!((meta.as_slice(), input.len()), (b"meta".as_slice(), 0));
    assert_eq!(bytes_of(&back), bytes, "written again, it is the same");
    assert_eq!(back.ring(), state.ring());
    assert_eq!(back.ring().workers_of(NodeId::from_u128(1)), 2);
    assert_eq!(back.tasks_of(NodeId::from_u128(2)).count(), 1);
    assert_eq!(back.find_node("2").unwrap().name, "w2");
    // A repeat of an old request still gets the first outcome, and a new node does not get a reserved short id.
    let repeat = Proposal {
        request_id: RequestId::from_u128(1),
        since: 0,
        now_ms: 0,
        command: Command::SetVoters { wanted: 2 },
    };
    assert_eq!(back.apply(1000, &[repeat]), [Ok(crate::Reply::Done)]);
    let mut both = [state, back];
    for state in &mut both {
        let node = NodeId::from_u128(77);
        state.applied = 1000;
        propose(state, Command::RegisterWorker(WorkerNode { node, name: "w77".into(), ..WorkerNode::default() }));
        assert_eq!(state.node(node).unwrap().short_id.0, 5, "4 rests");
    }
    assert_eq!(bytes_of(&both[0]), bytes_of(&both[1]));
}

#[test]
fn leases_quota_and_brake_come_back_and_the_history_begins_anew() {
    let mut state = full();
    propose(&mut state, Command::GrantLease { ttl_ms: 5_000 });
    let (lease, _) = state.leases().next().unwrap();
    let op = TxnOp::Put { key: "held".into(), value: b"x".to_vec(), lease: Some(lease.id) };
    propose(&mut state, Command::Txn(Txn { then: vec![op], ..Txn::default() }));
    propose(&mut state, Command::KeepLease { lease: lease.id });
    propose(&mut state, Command::SetQuota { bytes: Some(3 << 20) });
    propose(&mut state, Command::SetWriteLimit { writes: Some(7) });
    assert_eq!(state.kv_changes(0).unwrap().count(), 201);
    let (mut back, _) = read(&mut bytes_of(&state).as_slice()).unwrap();
    assert_eq!(back.leases().collect::<Vec<_>>(), state.leases().collect::<Vec<_>>());
    assert_eq!((back.kv_usage(), back.cluster().unwrap().kv_write_limit), (state.kv_usage(), Some(7)));
    assert_eq!(back.kv_changes(200).map(Iterator::count), Err(KvGap { compacted: 201 }));
    assert_eq!(back.kv_changes(201).map(Iterator::count), Ok(0));
    propose(&mut back, Command::RevokeLease { lease: lease.id, renewals: Some(1) });
    assert!(back.kv_get("held").is_none());
    let gone: Vec<_> =
        back.kv_changes(201).unwrap().map(|change| (change.revision(), change.value().is_none())).collect();
    assert_eq!(gone, [(202, true)]);
}

#[test]
fn an_empty_state_round_trips() {
    let (back, _) = read(&mut bytes_of(&State::default()).as_slice()).unwrap();
    assert_eq!(back.applied(), 0);
    assert_eq!(back.owner_of(NodeId::from_u128(1)), None::<(NodeId, Epoch)>);
}

#[test]
fn every_changed_byte_is_noticed() {
    let bytes = bytes_of(&full());
    // Every byte of the headers and of both ends, and a stride through the middle.
    let places = (0..100).chain((100..bytes.len() - 60).step_by(4999)).chain(bytes.len() - 60..bytes.len());
    for place in places {
        let mut damaged = bytes.clone();
        damaged[place] ^= 0x10;
        assert!(read(&mut damaged.as_slice()).is_err(), "byte {place} of {}", bytes.len());
    }
}

#[test]
fn every_cut_is_noticed() {
    let bytes = bytes_of(&full());
    for length in (0..50).chain((50..bytes.len()).step_by(4999)).chain([bytes.len() - 1]) {
        let cut = read(&mut &bytes[..length]);
        assert!(matches!(cut, Err(SnapshotError::Truncated { .. })), "{length}");
    }
}

#[test]
fn a_lost_or_swapped_block_is_noticed() {
    let bytes = bytes_of(&full());
    let mut blocks = Vec::new();
    let mut rest = &bytes[12..];
    while !rest.is_empty() {
        let length = 8 + u32::from_be_bytes(rest[..4].try_into().unwrap()) as usize;
        blocks.push(&rest[..length]);
        rest = &rest[length..];
    }
    let rebuilt = |order: &[usize]| {
        let mut bytes = bytes[..12].to_vec();
        order.iter().for_each(|number| bytes.extend_from_slice(blocks[*number]));
        read(&mut bytes.as_slice())
    };
    let all: Vec<usize> = (0..blocks.len()).collect();
    assert!(rebuilt(&all).is_ok());
    let mut swapped = all.clone();
    swapped.swap(1, 2);
    assert!(matches!(rebuilt(&swapped), Err(SnapshotError::Damaged { block: 1 })));
    let mut lost = all.clone();
    lost.remove(2);
    assert!(matches!(rebuilt(&lost), Err(SnapshotError::Damaged { block: 2 })));
}

#[test]
fn other_files_and_formats_are_named() {
    assert!(matches!(read(&mut [0; 64].as_slice()), Err(SnapshotError::Magic)));
    let mut other = bytes_of(&State::default());
    other[11] = 2;
    let refused = read(&mut other.as_slice()).unwrap_err();
    assert!(matches!(refused, SnapshotError::Format { found: 2 }), "{refused}");
    assert!(refused.to_string().contains("use the release of longshore that wrote it"), "{refused}");
    // A length out of this world is refused before anything is allocated.
    let mut long = bytes_of(&State::default());
    long[12..16].copy_from_slice(&u32::MAX.to_be_bytes());
    assert!(matches!(read(&mut long.as_slice()), Err(SnapshotError::Damaged { block: 0 })));
}

#[test]
fn a_snapshot_of_a_newer_program_says_which_release_is_needed() {
    let mut cluster = full().cluster().unwrap().clone();
    (cluster.level, cluster.level_release) = (CURRENT + 1, "9.9.9".to_owned());
    let head = Record::Head {
        applied: 1,
        stamp: 1,
        kv_revision: 0,
        cluster: Some(std::borrow::Cow::Owned(cluster)),
        remembered: 1,
        forgotten: 0,
    };
    let mut bytes = [&MAGIC[..], &FORMAT.to_be_bytes()].concat();
    let mut blocks = BlockWriter::new(&mut bytes);
    blocks.write_block(b"meta").unwrap();
    blocks.push(&longshore_wire::encode(&head)).unwrap();
    blocks.push(&longshore_wire::encode(&"a record that this program does not know")).unwrap();
    blocks.flush_block().unwrap();
    let refused = read(&mut bytes.as_slice()).unwrap_err();
    assert!(matches!(refused, SnapshotError::TooNew(_)), "{refused}");
    assert!(refused.to_string().contains("install release 9.9.9 of longshore"), "{refused}");
}
