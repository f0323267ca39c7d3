//! Tests of verifying and restoring saved snapshots.

use super::*;
use crate::layout::{LOG_DIR, SNAPSHOT_DIR};
use crate::log::Log;
use crate::recovery::{RecoverError, inspect, recover};
use crate::snapshots::Snapshots;
use longshore_state::{Command, ControlNode, Proposal};
use longshore_wire::kv::KvRequest;
use longshore_wire::{NodeId, RequestId};

/// Returns the state of a cluster with one control node and one key, at log index 9.
fn state() -> State {
    let control = ControlNode {
        node: NodeId::from(1),
        name: "c1".to_owned(),
        boot: RequestId::from_u128(1),
        addresses: vec![],
        release: String::new(),
        level: 1,
    };
    let commands = [
        Command::InitCluster { cluster_id: ClusterId::from_u128(7), name: "test".to_owned(), verifiers: vec![] },
        Command::RegisterControl(control),
        Command::Kv(KvRequest::put("a", "1")),
    ];
    let mut state = State::default();
    for (number, command) in (1..).zip(commands) {
        let proposal = Proposal { request_id: RequestId::from_u128(number), since: 0, now_ms: 1, command };
        assert!(state.apply(9, &[proposal])[0].is_ok());
    }
    state
}

/// Builds the position of the log entry at `index`, with a fixed term and leader.
fn position(index: u64) -> Position {
    Position { term: 3, leader: NodeId::from(1), index }
}

/// Writes the test cluster's state to `saved.snap` in `dir`, and returns the file's path.
fn save_snapshot(dir: &Path) -> PathBuf {
    let path = dir.join("saved.snap");
    write(&state(), Some(position(9)), &[], &mut File::create(&path).unwrap(), &mut |_| Ok(None)).unwrap();
    path
}

#[test]
fn a_snapshot_of_a_newer_level_verifies_but_does_not_load() {
    /// Mirrors the snapshot's head record, so that the test can forge a newer feature level.
    #[derive(Default, Serialize)]
    struct Head {
        cluster: Option<longshore_state::Cluster>,
        /// The index of the last applied log entry.
        applied: u64,
        /// The last issued revision, under its stored field name.
        stamp: u64,
        kv_revision: u64,
        /// The capacity of the deduplication cache, under its stored field name.
        remembered: u32,
        /// The log index of the newest outcome evicted from the deduplication cache, under its stored field name.
        forgotten: u64,
    }
    let mut state = state();
    let mut bytes = Vec::new();
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut cluster = state.cluster().unwrap().clone();
    cluster.level = longshore_wire::level::CURRENT + 1;
    let head = std::collections::BTreeMap::from([("head", Head { cluster: Some(cluster), ..Head::default() })]);
    state.edit(9, &snapshot::Edit::Put(longshore_wire::encode(&head))).unwrap().unwrap();
    write(&state, Some(position(9)), &[], &mut bytes, &mut |_| Ok(None)).unwrap();
    fs::write(&file, &bytes).unwrap();
    assert_eq!(verify(file.path()).unwrap().counts, state.counts());
    assert!(load(file.path(), None).unwrap_err().to_string().contains("too new"));
    fs::write(&file, &bytes[..bytes.len() - 1]).unwrap();
    assert!(verify(file.path()).unwrap_err().to_string().contains("is truncated"));
}

#[test]
fn verify_reports_the_contents() {
    let dir = tempfile::tempdir().unwrap();
    let summary = verify(&save_snapshot(dir.path())).unwrap();
    assert_eq!((summary.cluster.as_str(), summary.index, summary.term, summary.kv_revision), ("test", 9, 3, 1));
    assert_eq!((summary.counts.control_nodes, summary.counts.keys), (1, 1));
    assert!(summary.taken_ms.is_some_and(|taken| taken <= now_ms() && taken + 60_000 > now_ms()));
}

#[test]
fn verify_detects_corruption_anywhere() {
    let dir = tempfile::tempdir().unwrap();
    let path = save_snapshot(dir.path());
    let intact = fs::read(&path).unwrap();
    let verify_error = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        verify(&path).unwrap_err().to_string()
    };
    // A sample is enough here, because the state crate's tests flip every byte.
    for offset in (0..intact.len()).step_by(97) {
        let mut bytes = intact.clone();
        bytes[offset] ^= 0x10;
        let error = verify_error(&bytes);
        assert!(error.contains("saved.snap: "), "{error}");
    }
    assert!(verify_error(&intact[..intact.len() - 1]).contains("is truncated in block"));
    assert!(verify_error(&[&intact[..], b"more"].concat()).contains("4 bytes follow the end"));
}

#[tokio::test]
async fn restore_requires_an_empty_dir_and_creates_a_recoverable_group() {
    let directory = tempfile::tempdir().unwrap();
    let path = save_snapshot(directory.path());
    let error = restore(&path, directory.path()).await.unwrap_err();
    assert!(matches!(error, SavedSnapshotError::DirNotEmpty { .. }), "{error}");

    let data = directory.path().join("data");
    std::fs::create_dir_all(data.join("lost+found")).unwrap();
    let (_, group) = restore(&path, &data).await.unwrap();
    let (state, meta) = Snapshots::open(&data.join(SNAPSHOT_DIR)).unwrap().load_newest().unwrap().unwrap();
    assert_eq!(meta.members.voters, [[group.node].into()]);
    assert_eq!(
        meta.applied.map(|position| (position.term, position.leader, position.index)),
        Some((4, group.node, group.index))
    );
    assert_eq!(state.kv_get("a").map(|entry| entry.revision), Some(1));
    for counter in [group.index, state.kv_revision()] {
        assert!(
            (1 << 50..1 << 53).contains(&counter),
            "the counter must have jumped and still be exact in JSON: {counter}"
        );
    }
    assert!(group.review.protects_exclusive_tasks && !group.review.has_ticket_key);
    let log = Log::open(&data.join(LOG_DIR)).unwrap();
    assert_eq!(log.bounds(), (meta.applied, meta.applied));
    assert_eq!(log.vote().map(|vote| (vote.term, vote.node)), Some((4, group.node)));
    log.close();

    let summary = inspect(&data).unwrap();
    assert_eq!((summary.node, summary.last_term, summary.last_index), (group.node, 4, group.index));
    let (_, recovered) = recover(&data).await.unwrap();
    assert_ne!(recovered.node, group.node);
    assert!(recovered.backup_dir.is_some_and(|dir| dir.join(LOG_DIR).exists()));
    assert!(matches!(inspect(directory.path()), Err(RecoverError::NoLog { .. })));
}
