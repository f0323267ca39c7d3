//! Tests of snapshots under crashes and corruption.

use super::*;
use longshore_state::{Command, Proposal};
use longshore_wire::kv::KvRequest;
use longshore_wire::{ClusterId, NodeId, RequestId};

/// Returns a state in which the key `a` has this value, with metadata at `index`.
fn image(index: u64, value: &str) -> (State, Meta) {
    let mut state = State::default();
    let init = Command::InitCluster { cluster_id: ClusterId::from_u128(1), name: "test".to_owned(), verifiers: vec![] };
    let put = Command::Kv(KvRequest::put("a", value));
    let proposal =
        |number, command| Proposal { request_id: RequestId::from_u128(number), since: 0, now_ms: 1, command };
    assert!(state.apply(index, &[proposal(1, init), proposal(2, put)]).iter().all(Result::is_ok));
    let applied = Some(Position { term: 1, leader: NodeId::from(1), index });
    (state, Meta { applied, ..Meta::default() })
}

fn save(folder: &Path, index: u64, value: &str) -> SnapshotFile {
    let (state, meta) = image(index, value);
    Snapshots::open(folder).unwrap().save(&state, &meta).unwrap()
}

/// Opens a directory with these files, as after a crash, and returns the restored value of the key `a`.
fn value_after_a_crash(files: &[(&str, &[u8])]) -> Vec<u8> {
    let folder = tempfile::tempdir().unwrap();
    for (name, bytes) in files {
        fs::write(folder.path().join(name), bytes).unwrap();
    }
    let snapshots = Snapshots::open(folder.path()).unwrap();
    let (state, meta) = snapshots.restore().unwrap().unwrap();
    let left = names(folder.path()).unwrap();
    assert!(left.iter().all(|name| is_finished(name)), "{left:?}");
    // Saving must work afterwards, even if the crash left a file with the next snapshot's name.
    snapshots.save(&state, &meta).unwrap();
    state.kv_get("a").unwrap().value
}

#[test]
fn crash_at_any_step_of_saving_leaves_a_complete_snapshot() {
    let folder = tempfile::tempdir().unwrap();
    let saved = |index, value| {
        let file = save(folder.path(), index, value);
        let name = file.path.file_name().unwrap().to_string_lossy().into_owned();
        (name, file.read_at(0, usize::try_from(file.size).unwrap()).unwrap())
    };
    let old = saved(2, "old");
    let new = saved(3, "new");
    let unfinished = format!("{}.tmp", new.0);
    // Before the sync, any prefix of the file may exist, possibly padded with zeros to the full length.
    for written in (0..new.1.len()).step_by(new.1.len() / 8).chain([new.1.len() - 1, new.1.len()]) {
        let part = &new.1[..written];
        let holes: Vec<u8> = [part, &vec![0; new.1.len() - written]].concat();
        for content in [part, &holes] {
            assert_eq!(value_after_a_crash(&[(&old.0, &old.1), (&unfinished, content)]), b"old", "{written} bytes");
        }
    }
    // After the rename the file is complete, whether or not the previous snapshot has been removed.
    assert_eq!(value_after_a_crash(&[(&old.0, &old.1), (&new.0, &new.1)]), b"new");
    assert_eq!(value_after_a_crash(&[(&new.0, &new.1)]), b"new");
    // Two concurrent saves: one has finished, and the other has just started.
    assert_eq!(value_after_a_crash(&[(&new.0, &new.1), (&unfinished, &new.1[..9])]), b"new");
}

#[test]
fn error_names_the_corrupt_snapshot() {
    let folder = tempfile::tempdir().unwrap();
    let path = save(folder.path(), 2, "1").path;
    let mut bytes = fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&path, bytes).unwrap();
    let error = Snapshots::open(folder.path()).unwrap().restore().unwrap_err();
    assert!(error.is_damage());
    let shown = error.to_string();
    assert!(shown.contains("00000000000000000002-00000000000000000001.snap: the snapshot is damaged"), "{shown}");
}
