//! Tests of migrating control node directories and snapshots.

use super::{dump, fixture, interrupt_at_every_step, read_json, read_tree};
use crate::control::open_old_log;
use crate::replay::Replay;
use crate::{converted_control_dir, converted_snapshot, list_dir, migrate_data_dir, snapshot};
use longshore_state::{LEVEL, State};
use longshore_storage::{DataDir, Entry, Log, Payload, inspect, saved_snapshot};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::json;
use std::fs;
use std::path::Path;

const CONTROL_NODES: [&str; 3] = ["control-1", "control-2", "control-3"];
/// An old snapshot with one verifier per credential.
const FORMAT_1: &[u8] = include_bytes!("../../fixtures/format-1.bin");
/// An old snapshot from before leases existed.
const FORMAT_2: &[u8] = include_bytes!("../../fixtures/format-2.bin");

/// Reads all entries of a Raft log.
fn entries(log: &Log) -> Vec<Entry> {
    log.read(0, u64::MAX, usize::MAX).unwrap()
}

fn open_migrated_log(dir: &Path) -> Log {
    Log::open(&dir.join("log")).unwrap()
}

/// The index and payload of each entry that carries proposals.
fn payloads(entries: &[Entry]) -> impl Iterator<Item = (u64, &[u8])> {
    entries.iter().filter_map(|entry| match &entry.payload {
        Payload::Proposals(bytes) => Some((entry.position.index, &bytes[..])),
        _ => None,
    })
}

#[test]
fn votes_positions_members_and_conflicting_tails_are_preserved() {
    let root = fixture(&[]);
    let expected = read_json(&root.path().join("expected.json"));
    let mut logs = Vec::new();
    for name in CONTROL_NODES {
        let dir = root.path().join(name);
        let old = open_old_log(&dir, &dir.with_extension("copy")).unwrap();
        migrate_data_dir(&dir).unwrap();
        let summary = inspect(&dir).unwrap();
        let report = ["node", "last_term", "last_index", "kv_revision"].map(|field| &expected["logs"][name][field]);
        assert_eq!(json!([summary.node, summary.last_term, summary.last_index, summary.kv_revision]), json!(report));
        let new = open_migrated_log(&dir);
        assert!(old.vote().is_some());
        assert_eq!((new.vote(), new.committed(), new.bounds()), (old.vote(), old.committed(), old.bounds()));
        for (old, new) in entries(&old).iter().zip(&entries(&new)) {
            assert_eq!(old.position, new.position);
            assert!(old == new || matches!(old.payload, Payload::Proposals(_)));
        }
        logs.push(entries(&new));
    }
    let pairs = || logs[0].iter().zip(&logs[1]).chain(logs[0].iter().zip(&logs[2]));
    assert!(pairs().any(|(one, other)| one.position != other.position), "the fixture has conflicting tails");
    assert!(pairs().all(|(one, other)| one.position != other.position || one == other));
}

#[test]
fn log_replay_and_every_snapshot_produce_the_same_state() {
    let root = fixture(&[]);
    let dir = root.path().join("control-1");
    let old = entries(&open_old_log(&dir, &root.path().join("copy")).unwrap());
    migrate_data_dir(&dir).unwrap();
    let new = entries(&open_migrated_log(&dir));
    for number in 1..=4 {
        let (mut replay, _) = snapshot::read_file(&root.path().join(format!("{number}.snap"))).unwrap();
        let (mut state, base) = (State::default(), replay.state.applied());
        for (index, payload) in payloads(&new).take_while(|(index, _)| *index <= base) {
            state.apply_entry(index, payload, LEVEL).unwrap();
        }
        assert_eq!(dump(&state), dump(&replay.state), "snapshot {number}");
        for ((index, old), (_, new)) in payloads(&old).zip(payloads(&new)).filter(|((index, _), _)| *index > base) {
            assert_eq!(replay.translate_entry(index, old).unwrap(), new, "entry {index} after snapshot {number}");
        }
    }
}

#[test]
fn keys_and_request_cache_equal_those_of_the_old_binary() {
    let root = fixture(&[]);
    for name in CONTROL_NODES {
        let dir = root.path().join(name);
        let mut replayed = Replay::default();
        for (index, payload) in payloads(&entries(&open_old_log(&dir, &dir.join("copy")).unwrap())) {
            replayed.translate_entry(index, payload).unwrap();
        }
        let snapshots = list_dir(&root.path().join(format!("recovered-{name}/snapshots"))).unwrap();
        let (expected, _) = snapshot::read_file(&snapshots[0]).unwrap();
        assert_eq!(replayed.state.kv_list("", None, 1000), expected.state.kv_list("", None, 1000));
        assert_eq!(replayed.dedup.weights(), expected.dedup.weights());
    }
}

#[test]
fn an_interrupted_migration_resumes_and_keeps_the_originals() {
    for member in ["./control-1", "./recovered-control-1"] {
        let root = fixture(&[member]);
        let original = root.path().join(member);
        let before = read_tree(&original);
        let expected = format!("{:?}", inspect(converted_control_dir(&original).unwrap().unwrap().path()).unwrap());
        assert!(before == read_tree(&original), "copying must not change the original");
        interrupt_at_every_step(member, |dir| {
            assert_eq!(format!("{:?}", inspect(dir).unwrap()), expected);
            for part in ["log", "snapshots"] {
                assert!(read_tree(&dir.join("before-migration").join(part)) == read_tree(&original.join(part)));
            }
        });
    }
}

#[test]
fn corrupt_log_and_running_node_are_not_migrated() {
    let root = fixture(&["./control-1"]);
    let dir = root.path().join("control-1");
    let segment = list_dir(&dir.join("log")).unwrap().remove(0);
    let mut bytes = fs::read(&segment).unwrap();
    bytes[4096 + 33] ^= 1;
    fs::write(&segment, bytes).unwrap();
    let before = read_tree(&dir);
    let error = migrate_data_dir(&dir).unwrap_err().to_string();
    assert!(error.contains("corrupt") && error.contains(segment.to_str().unwrap()), "{error}");
    assert!(before == read_tree(&dir));

    let root = fixture(&["./control-2"]);
    let running = DataDir::open(&root.path().join("control-2")).unwrap();
    assert!(migrate_data_dir(running.path()).unwrap_err().to_string().contains("another process"));
}

#[test]
fn a_saved_snapshot_is_converted_once() {
    let root = fixture(&["./4.snap"]);
    let copy = converted_snapshot(&root.path().join("4.snap")).unwrap().unwrap();
    let summary = saved_snapshot::verify(copy.path()).unwrap();
    assert_eq!((summary.counts.workers, summary.archives.len(), summary.taken_ms.is_some()), (2, 2, true));
    assert!(converted_snapshot(copy.path()).unwrap().is_none());
}

#[test]
fn snapshot_formats_1_and_2_are_readable() {
    let entry = snapshot::read(FORMAT_2).unwrap().0.state.kv_get("k").unwrap();
    assert_eq!((entry.value.as_slice(), entry.revision, entry.lease), (&b"x"[..], 3, None));
    let state = snapshot::read(FORMAT_1).unwrap().0.state;
    assert_eq!(state.auth().credentials().next().unwrap().valid_secrets().count(), 1);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn modified_truncated_or_extended_snapshot_is_rejected(offset in 0..FORMAT_2.len(), bits in 1..=u8::MAX) {
        let mut modified = FORMAT_2.to_vec();
        modified[offset] ^= bits;
        for bytes in [&modified, &FORMAT_2[..offset], &[FORMAT_2, &[bits]].concat()] {
            prop_assert!(snapshot::read(bytes).is_err());
        }
    }
}
