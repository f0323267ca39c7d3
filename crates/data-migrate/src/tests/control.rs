//! Tests of migrating control node directories and snapshots.

use super::{dump, fixture, interrupt_everywhere, json_file, tree};
use crate::control::open_old_log;
use crate::replay::Replay;
use crate::{control_copy, data_folder, list, snapshot, snapshot_copy};
use longshore_state::{LEVEL, State};
use longshore_storage::{DataFolder, Entry, Log, Payload, inspect, saved_snapshot};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::json;
use std::fs;
use std::path::Path;

const CONTROLS: [&str; 3] = ["control-1", "control-2", "control-3"];
const FORMAT_1: &[u8] = include_bytes!("../../fixtures/format-1.bin");
const FORMAT_2: &[u8] = include_bytes!("../../fixtures/format-2.bin");

fn entries(log: &Log) -> Vec<Entry> {
    log.read(0, u64::MAX, usize::MAX).unwrap()
}

fn new_log(folder: &Path) -> Log {
    Log::open(&folder.join("log")).unwrap()
}

fn payloads(entries: &[Entry]) -> impl Iterator<Item = (u64, &[u8])> {
    entries.iter().filter_map(|entry| match &entry.payload {
        Payload::Proposals(bytes) => Some((entry.position.index, &bytes[..])),
        _ => None,
    })
}

#[test]
fn votes_positions_members_and_conflicting_tails_are_preserved() {
    let root = fixture(&[]);
    let expected = json_file(&root.path().join("expected.json"));
    let mut logs = Vec::new();
    for name in CONTROLS {
        let folder = root.path().join(name);
        let old = open_old_log(&folder, &folder.with_extension("copy")).unwrap();
        data_folder(&folder).unwrap();
        let found = inspect(&folder).unwrap();
        let report = ["node", "last_term", "last_index", "kv_revision"].map(|field| &expected["logs"][name][field]);
        assert_eq!(json!([found.node, found.last_term, found.last_index, found.kv_revision]), json!(report));
        let new = new_log(&folder);
        assert!(old.vote().is_some());
        assert_eq!((new.vote(), new.committed(), new.ends()), (old.vote(), old.committed(), old.ends()));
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
    let folder = root.path().join("control-1");
    let old = entries(&open_old_log(&folder, &root.path().join("copy")).unwrap());
    data_folder(&folder).unwrap();
    let new = entries(&new_log(&folder));
    for number in 1..=4 {
        let (mut replay, _) = snapshot::read_file(&root.path().join(format!("{number}.snap"))).unwrap();
        let (mut state, base) = (State::default(), replay.state.applied());
        for (index, payload) in payloads(&new).take_while(|(index, _)| *index <= base) {
            state.apply_entry(index, payload, LEVEL).unwrap();
        }
        assert_eq!(dump(&state), dump(&replay.state), "snapshot {number}");
        for ((index, old), (_, new)) in payloads(&old).zip(payloads(&new)).filter(|((index, _), _)| *index > base) {
            assert_eq!(replay.entry(index, old).unwrap(), new, "entry {index} after snapshot {number}");
        }
    }
}

#[test]
fn keys_and_request_cache_equal_those_of_the_old_binary() {
    let root = fixture(&[]);
    for name in CONTROLS {
        let folder = root.path().join(name);
        let mut ours = Replay::default();
        for (index, payload) in payloads(&entries(&open_old_log(&folder, &folder.join("copy")).unwrap())) {
            ours.entry(index, payload).unwrap();
        }
        let snapshots = list(&root.path().join(format!("recovered-{name}/snapshots"))).unwrap();
        let (theirs, _) = snapshot::read_file(&snapshots[0]).unwrap();
        assert_eq!(ours.state.kv_list("", None, 1000), theirs.state.kv_list("", None, 1000));
        assert_eq!(ours.dedup.weights(), theirs.dedup.weights());
    }
}

#[test]
fn an_interrupted_migration_resumes_and_keeps_the_originals() {
    for member in ["./control-1", "./recovered-control-1"] {
        let root = fixture(&[member]);
        let original = root.path().join(member);
        let before = tree(&original);
        let expected = format!("{:?}", inspect(control_copy(&original).unwrap().unwrap().path()).unwrap());
        assert!(before == tree(&original), "copying must not change the original");
        interrupt_everywhere(member, |folder| {
            assert_eq!(format!("{:?}", inspect(folder).unwrap()), expected);
            for part in ["log", "snapshots"] {
                assert!(tree(&folder.join("before-migration").join(part)) == tree(&original.join(part)));
            }
        });
    }
}

#[test]
fn corrupt_log_and_running_node_are_not_migrated() {
    let root = fixture(&["./control-1"]);
    let folder = root.path().join("control-1");
    let segment = list(&folder.join("log")).unwrap().remove(0);
    let mut bytes = fs::read(&segment).unwrap();
    bytes[4096 + 33] ^= 1;
    fs::write(&segment, bytes).unwrap();
    let before = tree(&folder);
    let error = data_folder(&folder).unwrap_err().to_string();
    assert!(error.contains("corrupt") && error.contains(segment.to_str().unwrap()), "{error}");
    assert!(before == tree(&folder));

    let root = fixture(&["./control-2"]);
    let running = DataFolder::open(&root.path().join("control-2")).unwrap();
    assert!(data_folder(running.path()).unwrap_err().to_string().contains("another process"));
}

#[test]
fn a_saved_snapshot_is_converted_once() {
    let root = fixture(&["./4.snap"]);
    let copy = snapshot_copy(&root.path().join("4.snap")).unwrap().unwrap();
    let summary = saved_snapshot::verify(copy.path()).unwrap();
    assert_eq!((summary.counts.workers, summary.archives.len(), summary.taken_ms.is_some()), (2, 2, true));
    assert!(snapshot_copy(copy.path()).unwrap().is_none());
}

#[test]
fn snapshot_formats_1_and_2_are_readable() {
    let entry = snapshot::read(FORMAT_2).unwrap().0.state.kv_get("k").unwrap();
    assert_eq!((entry.value.as_slice(), entry.revision, entry.lease), (&b"x"[..], 3, None));
    let state = snapshot::read(FORMAT_1).unwrap().0.state;
    assert_eq!(state.credentials().next().unwrap().valid().count(), 1);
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
