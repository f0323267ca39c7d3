//! Byte-for-byte comparisons with the logs and snapshots that earlier releases wrote (tests/compat/recorder).
//!
//! Equal bytes prove compatibility in both directions: this release reads their data without loss, and they can read
//! what it writes.

#![allow(clippy::unwrap_used)]

use bytes::Bytes;
use longshore_state::{LEVEL, State, decode_proposals, pack_proposals, snapshot};
use longshore_storage::{Log, Payload, SnapshotMetadata};
use longshore_wire::{decode, encode};
use serde::de::IgnoredAny;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;

/// The stored names of all `Command` variants in the release built from commit a29bf41.
const COMMANDS: &str = "init_cluster register_control register_worker set_connected set_alive set_ring set_voters
    remove_node set_wanted set_labels forget_workers set_worker_limit set_level kv txn grant_lease keep_lease
    revoke_lease set_quota set_write_limit set_remembered install_app remove_app drop_versions start_instance
    set_instance upgrade end_wave restart_task stop_task assign close_workers release_workers note_problem fenced
    report_tasks create_credential add_secret retire_secret revoke_credential bind_credential add_own_secret join
    create_token revoke_token";

/// Returns the directory in tests/compat and the feature level of each release that has recorded its data.
fn releases() -> impl Iterator<Item = (&'static str, u32)> {
    let lines = include_str!("../../../tests/compat/releases.txt").lines().filter(|line| !line.starts_with('#'));
    let rows = lines.map(|line| line.split(' ').collect::<Vec<_>>());
    rows.filter(|row| row[3] == "all").map(|row| (row[1], row[2].parse().unwrap()))
}

/// The log and snapshots that an earlier release wrote.
struct Fixture {
    /// The index and encoded proposals of each log entry.
    entries: Vec<(u64, Bytes)>,
    /// Snapshots that were saved while the log was written, oldest first.
    snapshots: Vec<Vec<u8>>,
    /// A later snapshot from the data directory. Unlike saved snapshots, it includes the outcomes of requests.
    compacted: Option<Vec<u8>>,
}

/// Unpacks and loads the recorded data of a release from tests/compat.
fn fixture(release: &str) -> Fixture {
    load(&format!("{release}/folders.tar.gz"))
}

fn load(archive: &str) -> Fixture {
    let dir = tempfile::tempdir().unwrap();
    let archive = format!("{}/../../tests/compat/{archive}", env!("CARGO_MANIFEST_DIR"));
    assert!(Command::new("tar").args(["-xzf", &archive]).current_dir(&dir).status().unwrap().success());
    let log = Log::open(&dir.path().join("c1/log")).unwrap();
    let entries = log.read(0, u64::MAX, usize::MAX).unwrap().into_iter().filter_map(|entry| match entry.payload {
        Payload::Proposals(bytes) => Some((entry.position.index, bytes)),
        _ => None,
    });
    log.close();
    // From 0.2.0 on, each snapshot has a directory of archives beside it.
    let paths = fs::read_dir(dir.path().join("states")).unwrap().map(|file| file.unwrap().path());
    let mut files: Vec<_> = paths.filter(|path| path.is_file()).collect();
    files.sort_by_key(|file| file.file_stem().unwrap().to_str().unwrap().parse::<u32>().unwrap());
    assert!(!files.is_empty());
    Fixture {
        entries: entries.collect(),
        snapshots: files.iter().map(|file| fs::read(file).unwrap()).collect(),
        compacted: fs::read(dir.path().join("compacted.snap")).ok(),
    }
}

/// Asserts equality. On a mismatch, reports the words that differ, which works because MessagePack stores field names
/// as text.
fn assert_same(description: &str, old: &[u8], new: &[u8]) {
    let words = |bytes: &[u8]| -> BTreeSet<String> {
        let words = bytes.split(|byte| !byte.is_ascii_graphic()).filter(|word| word.len() > 1);
        words.map(|word| word.escape_ascii().to_string()).collect()
    };
    if old != new {
        let old_words = words(old);
        let new_words = words(new);
        let removed: Vec<_> = old_words.difference(&new_words).collect();
        let added: Vec<_> = new_words.difference(&old_words).collect();
        panic!("{description} differs; only in the old release: {removed:?}; only in this build: {added:?}");
    }
}

fn encode_snapshot(state: &State, meta: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    snapshot::write(state, meta, &mut bytes).unwrap();
    bytes
}

#[test]
fn every_command_is_decoded_and_encoded_to_the_same_bytes() {
    for (release, level) in releases() {
        let mut seen = BTreeSet::new();
        for (index, old) in fixture(release).entries {
            let proposals = decode_proposals(&old).unwrap();
            for proposal in &proposals {
                assert!(proposal.command.level() <= level, "a cluster pinned at {release} would reject {proposal:?}");
                seen.extend(decode::<BTreeMap<String, IgnoredAny>>(&encode(&proposal.command)).unwrap().into_keys());
            }
            let parts: Vec<_> = proposals.iter().map(encode).collect();
            let new = pack_proposals(parts.len().try_into().unwrap(), parts.iter().map(Vec::as_slice), old.len());
            assert_same(&format!("log entry {index} of {release}"), &old, &new);
        }
        if release == "a29bf41" {
            assert_eq!(seen, COMMANDS.split_whitespace().map(str::to_owned).collect());
        }
    }
}

#[test]
fn every_snapshot_is_read_and_written_to_the_same_bytes() {
    for (release, _) in releases() {
        let Fixture { snapshots, compacted, .. } = fixture(release);
        for (number, old) in snapshots.iter().chain([&compacted.unwrap()]).enumerate() {
            let (state, meta) = snapshot::read(&mut &old[..]).unwrap();
            assert_same(&format!("snapshot {number} of {release}"), old, &encode_snapshot(&state, &meta));
        }
    }
}

/// Replays a log, and compares the state with each snapshot that was saved meanwhile. Returns their feature levels.
fn replay(name: &str, Fixture { entries, snapshots, .. }: Fixture) -> BTreeSet<u32> {
    let mut state = State::default();
    let mut entries = entries.into_iter().peekable();
    let mut levels = BTreeSet::new();
    for old in snapshots {
        let (_, meta) = snapshot::read(&mut &old[..]).unwrap();
        let applied = decode::<SnapshotMetadata>(&meta).unwrap().applied.unwrap().index;
        while let Some((index, bytes)) = entries.next_if(|(index, _)| *index <= applied) {
            state.apply_entry(index, &bytes, LEVEL).unwrap();
        }
        let description = format!("the state after log entry {applied} of {name}");
        assert_same(&description, &old, &encode_snapshot(&state.without_outcomes(), &meta));
        levels.insert(state.level());
    }
    levels
}

#[test]
fn replaying_the_log_gives_the_states_that_the_release_had() {
    for (release, _) in releases() {
        replay(release, fixture(release));
    }
}

#[test]
fn log_that_all_releases_have_written_in_turn_replays_to_the_states_of_each() {
    let levels = replay("all releases", load("e81c95ed/lifetime.tar.gz"));
    assert_eq!(levels, BTreeSet::from([2, 5, 8, 9, 10, 11, 12, 13]));
}
