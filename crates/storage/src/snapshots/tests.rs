//! Tests of snapshots under crashes and corruption.

use super::*;
use longshore_state::{Command, Proposal};
use longshore_wire::kv::KvRequest;
use longshore_wire::{ClusterId, NodeId, RequestId};

/// Returns a state in which the key `a` has this value, with metadata at `index`.
fn state_with_value(index: u64, value: &str) -> (State, SnapshotMetadata) {
    let mut state = State::default();
    let init = Command::InitCluster { cluster_id: ClusterId::from_u128(1), name: "test".to_owned(), verifiers: vec![] };
    let put = Command::Kv(KvRequest::put("a", value));
    let proposal =
        |number, command| Proposal { request_id: RequestId::from_u128(number), since: 0, now_ms: 1, command };
    assert!(state.apply(index, &[proposal(1, init), proposal(2, put)]).iter().all(Result::is_ok));
    let applied = Some(Position { term: 1, leader: NodeId::from(1), index });
    (state, SnapshotMetadata { applied, ..SnapshotMetadata::default() })
}

/// Saves a snapshot at `index` in which the key `a` has this value.
fn save(dir: &Path, index: u64, value: &str) -> SnapshotFile {
    let (state, meta) = state_with_value(index, value);
    Snapshots::open(dir).unwrap().save(&state, &meta).unwrap()
}

/// Opens a directory with these files, as after a crash, and returns the restored value of the key `a`.
fn value_after_a_crash(files: &[(&str, &[u8])]) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    for (name, bytes) in files {
        fs::write(dir.path().join(name), bytes).unwrap();
    }
    let snapshots = Snapshots::open(dir.path()).unwrap();
    let (state, meta) = snapshots.load_newest().unwrap().unwrap();
    let remaining = file_names(dir.path()).unwrap();
    assert!(remaining.iter().all(|name| is_snapshot_name(name)), "{remaining:?}");
    // Saving must work afterwards, even if the crash left a file with the next snapshot's name.
    snapshots.save(&state, &meta).unwrap();
    state.kv_get("a").unwrap().value
}

#[test]
fn crash_at_any_step_of_saving_leaves_a_complete_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let save_and_read = |index, value| {
        let file = save(dir.path(), index, value);
        let name = file.path.file_name().unwrap().to_string_lossy().into_owned();
        (name, file.read_at(0, usize::try_from(file.size).unwrap()).unwrap())
    };
    let old = save_and_read(2, "old");
    let new = save_and_read(3, "new");
    let temp_name = format!("{}.tmp", new.0);
    // Before the sync, any prefix of the file may exist, possibly padded with zeros to the full length.
    for written in (0..new.1.len()).step_by(new.1.len() / 8).chain([new.1.len() - 1, new.1.len()]) {
        let prefix = &new.1[..written];
        let padded: Vec<u8> = [prefix, &vec![0; new.1.len() - written]].concat();
        for content in [prefix, &padded] {
            assert_eq!(value_after_a_crash(&[(&old.0, &old.1), (&temp_name, content)]), b"old", "{written} bytes");
        }
    }
    // After the rename the file is complete, whether or not the previous snapshot has been removed.
    assert_eq!(value_after_a_crash(&[(&old.0, &old.1), (&new.0, &new.1)]), b"new");
    assert_eq!(value_after_a_crash(&[(&new.0, &new.1)]), b"new");
    // Two concurrent saves: one has finished, and the other has just started.
    assert_eq!(value_after_a_crash(&[(&new.0, &new.1), (&temp_name, &new.1[..9])]), b"new");
}

#[test]
fn error_names_the_corrupt_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let path = save(dir.path(), 2, "1").path;
    let mut bytes = fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&path, bytes).unwrap();
    let error = Snapshots::open(dir.path()).unwrap().load_newest().unwrap_err();
    assert!(error.is_corruption());
    let message = error.to_string();
    assert!(message.contains("00000000000000000002-00000000000000000001.snap: the snapshot is corrupt"), "{message}");
}
