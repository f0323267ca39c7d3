//! Tests of the log across clean shutdowns and crashes, and of its limits.

mod corruption;
mod crash;
mod disk;
mod space;

use super::segment::SegmentSizes;
use super::*;
use bytes::Bytes;
use disk::TestDisk;
use longshore_wire::NodeId;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Segments that hold only a few dozen entries.
const SMALL_SEGMENTS: SegmentSizes = SegmentSizes { initial: 8192, max: 16384 };

/// Builds a log entry with a payload of `size` bytes.
fn entry(term: u64, index: u64, size: usize) -> Entry {
    let payload = Payload::Proposals(Bytes::from(vec![fill_byte(index); size]));
    Entry { position: position(term, index), payload }
}

/// Returns the non-zero byte that fills the payload of entry `index`.
fn fill_byte(index: u64) -> u8 {
    u8::try_from(index % 250 + 1).unwrap()
}

/// Builds the position of a log entry with this term and index, created by a fixed test leader.
fn position(term: u64, index: u64) -> Position {
    Position { term, leader: NodeId::from(7), index }
}

/// Builds a log entry with a 100-byte payload for each of these indexes.
fn entries(term: u64, indexes: std::ops::Range<u64>) -> Vec<Entry> {
    indexes.map(|index| entry(term, index, 100)).collect()
}

/// Appends entries and waits until they are synced. Panics on an error.
async fn append(log: &Log, entries: Vec<Entry>) {
    try_append(log, entries).await.unwrap();
}

/// Appends entries and waits until they are synced.
async fn try_append(log: &Log, entries: Vec<Entry>) -> Result<(), LogError> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    log.append(entries, Box::new(move |result| drop(sender.send(result)))).await?;
    receiver.await.unwrap()
}

/// Returns the indexes of all entries in the log.
fn indexes(log: &Log) -> Vec<u64> {
    log.read(0, u64::MAX, usize::MAX).unwrap().iter().map(|entry| entry.position.index).collect()
}

/// Opens a log with small segments on the test disk, creating the first segment if the disk is empty.
fn open(disk: &TestDisk) -> Result<Log, LogError> {
    let disk: Arc<dyn super::disk::Disk> = Arc::new(disk.clone());
    if disk.file_names().is_ok_and(|names| names.is_empty()) {
        segment::preallocate(&*disk, Path::new("log"), 1, SMALL_SEGMENTS.size(1))?;
    }
    Log::open_on(Path::new("log"), disk, SMALL_SEGMENTS)
}

/// Copies the directory while the log is open, which simulates the files left by a killed process.
fn crashed_copy(path: &Path) -> PathBuf {
    let copy = path.with_extension("copy");
    std::fs::create_dir(&copy).unwrap();
    for dir_entry in std::fs::read_dir(path).unwrap() {
        let item = dir_entry.unwrap();
        // The preallocator may rename a temporary file at any moment.
        if !item.file_name().to_string_lossy().ends_with(".tmp") {
            std::fs::copy(item.path(), copy.join(item.file_name())).unwrap();
        }
    }
    copy
}

#[tokio::test]
async fn acknowledged_changes_survive_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let log = Log::open(&path).unwrap();
    let vote = Vote { term: 3, node: NodeId::from(9), committed: true };
    let members = Members { voters: vec![[NodeId::from(1)].into()], nodes: [NodeId::from(1)].into() };
    append(&log, entries(1, 0..20)).await;
    log.truncate(15).await.unwrap();
    append(&log, entries(2, 15..18)).await;
    append(&log, vec![Entry { position: position(2, 18), payload: Payload::Members(members) }]).await;
    append(&log, vec![Entry { position: position(2, 19), payload: Payload::Blank }]).await;
    log.purge(position(1, 4)).await.unwrap();
    log.set_committed(Some(position(2, 16)));
    log.save_vote(vote).await.unwrap();

    let reopened = Log::open(&crashed_copy(&path)).unwrap();
    assert_eq!(indexes(&reopened), (5..20).collect::<Vec<_>>());
    assert_eq!(reopened.bounds(), (Some(position(1, 4)), Some(position(2, 19))));
    assert_eq!(reopened.vote(), Some(vote));
    assert_eq!(reopened.committed(), Some(position(2, 16)));
    assert_eq!(reopened.read(14, 16, usize::MAX).unwrap(), [entry(1, 14, 100), entry(2, 15, 100)]);
    let read_all = |log: &Log| log.read(0, u64::MAX, usize::MAX).unwrap();
    assert_eq!(read_all(&reopened), read_all(&log));
}

#[tokio::test]
async fn commit_index_is_persisted_on_close() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let log = Log::open(&path).unwrap();
    append(&log, entries(1, 0..3)).await;
    log.set_committed(Some(position(1, 2)));
    drop(log);
    let log = Log::open(&path).unwrap();
    assert_eq!(log.committed(), Some(position(1, 2)));
    log.set_committed(Some(position(1, 9)));
    drop(log);
    assert_eq!(Log::open(&path).unwrap().committed(), Some(position(1, 2)), "clamped to the last stored entry");
}

#[tokio::test]
async fn reads_combine_cache_and_disk_within_the_size_limit() {
    const ENTRY_BYTES: usize = 1024 * 1024;
    let dir = tempfile::tempdir().unwrap();
    let log = Log::open(&dir.path().join("log")).unwrap();
    for index in 0..40 {
        append(&log, vec![entry(1, index, ENTRY_BYTES)]).await;
    }
    assert_eq!(indexes(&log), (0..40).collect::<Vec<_>>(), "evicted entries are read from disk");
    let limited = log.read(3, 40, 2 * ENTRY_BYTES + 1024).unwrap();
    assert_eq!(limited.iter().map(|entry| entry.position.index).collect::<Vec<_>>(), [3, 4]);
    assert_eq!(log.read(39, 40, 1).unwrap().len(), 1, "the first entry is always returned");
    assert_eq!(log.read(0, 2, usize::MAX).unwrap(), [entry(1, 0, ENTRY_BYTES), entry(1, 1, ENTRY_BYTES)]);
    assert_eq!(
        log.read(0, 40, 39 * ENTRY_BYTES + ENTRY_BYTES / 2).unwrap().len(),
        39,
        "the limit covers disk and cache"
    );
}

/// Covers frames whose entries were partly overwritten or partly purged.
#[tokio::test]
async fn overwritten_and_purged_entries_of_a_frame_are_not_read() {
    let disk = TestDisk::default();
    let log = open(&disk).unwrap();
    append(&log, entries(1, 0..10)).await;
    log.truncate(6).await.unwrap();
    append(&log, entries(2, 6..12)).await;
    log.purge(position(1, 2)).await.unwrap();
    drop(log);
    let log = open(&disk).unwrap();
    let read_all = |log: &Log| log.read(0, 100, usize::MAX).unwrap();
    let cached = read_all(&log);
    assert_eq!(cached, [entries(1, 3..6), entries(2, 6..12)].concat());
    // This entry exceeds the cache, so the earlier ones must be read from disk.
    append(&log, vec![entry(2, 12, 5 * 1024 * 1024)]).await;
    append(&log, entries(2, 13..14)).await;
    assert_eq!(log.read(0, 12, usize::MAX).unwrap(), cached);
    assert_eq!(log.read(5, 7, usize::MAX).unwrap(), [entry(1, 5, 100), entry(2, 6, 100)]);
    assert_eq!(log.read(5, 14, 1).unwrap(), [entry(1, 5, 100)]);
}

#[tokio::test]
async fn a_purge_removes_segments_and_keeps_the_vote() {
    let disk = TestDisk::default();
    let log = open(&disk).unwrap();
    let vote = Vote { term: 3, node: NodeId::from(9), committed: true };
    log.save_vote(vote).await.unwrap();
    log.set_committed(Some(position(1, 1)));
    for index in 0..300 {
        append(&log, entries(1, index..index + 1)).await;
    }
    let segment_count = disk.names().len();
    assert!(segment_count > 4, "{segment_count}");
    log.purge(position(1, 295)).await.unwrap();
    drop(log);
    assert!(disk.names().len() <= 3, "{:?}", disk.names());
    let log = open(&disk).unwrap();
    assert_eq!((log.vote(), log.committed()), (Some(vote), Some(position(1, 1))));
    assert_eq!(indexes(&log), (296..300).collect::<Vec<_>>());
    assert_eq!(log.bounds(), (Some(position(1, 295)), Some(position(1, 299))));
    log.purge(position(9, 1000)).await.unwrap();
    drop(log);
    let log = open(&disk).unwrap();
    assert_eq!(log.bounds(), (Some(position(9, 1000)), Some(position(9, 1000))));
    append(&log, entries(9, 1001..1002)).await;
}

#[tokio::test]
async fn the_first_entry_may_have_any_index() {
    let disk = TestDisk::default();
    let log = open(&disk).unwrap();
    append(&log, entries(1, 5..8)).await;
    assert_eq!(indexes(&log), [5, 6, 7]);
    drop(log);
    assert_eq!(indexes(&open(&disk).unwrap()), [5, 6, 7]);
}

#[tokio::test]
async fn append_with_a_gap_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::open(&dir.path().join("log")).unwrap();
    append(&log, entries(1, 0..2)).await;
    let result = log.append(entries(1, 3..4), Box::new(|_| ())).await;
    assert!(matches!(result, Err(LogError::Gap { last: 1, appended: 3, .. })), "{result:?}");
}

/// Pins the frame encoding. A release that changed it could not read existing logs.
#[test]
fn frame_encoding_is_stable() {
    let mut buffer = vec![0; frame::HEADER_BYTES];
    let vote = Vote { term: 1, node: NodeId::from(2), committed: true };
    item::put_state(&mut buffer, &item::LogState { vote: Some(vote), ..item::LogState::default() });
    item::put_entry(&mut buffer, &Entry { payload: Payload::Proposals(Bytes::from("abc")), ..entry(3, 4, 0) });
    item::put_vote(&mut buffer, &vote);
    item::put_truncate(&mut buffer, 5, Some(position(3, 4)));
    item::put_purge(&mut buffer, &position(3, 4));
    item::put_committed(&mut buffer, &position(3, 4));
    frame::seal(&mut buffer, 6, 7);
    let digest = format!("{:08x} {}", crc32fast::hash(&buffer), buffer.len());
    assert_eq!(digest, "341726f6 288");
    let frame::ParseOutcome::Frame { number: 6, body, .. } = frame::parse(&buffer, 0, 7, Some(6)) else { panic!() };
    assert_eq!(item::decode_items(body).map(Result::unwrap).count(), 6);
    let unknown = item::decode_items(&[99, 0, 0, 0, 0]).next();
    assert_eq!(unknown, Some(Err("unknown item kind 99".to_owned())));
}

#[tokio::test]
async fn failed_sync_is_fatal() {
    let disk = TestDisk::default();
    let log = open(&disk).unwrap();
    append(&log, entries(1, 0..1)).await;

    disk.set_broken(true);
    let error = try_append(&log, entries(1, 1..2)).await.unwrap_err();
    assert!(error.to_string().contains("simulated sync failure"), "{error}");
    assert!(log.failure_token().is_cancelled());
    assert_eq!(log.fatal_error(), Some(error.clone()));

    disk.set_broken(false);
    let operations = disk.operations();
    let vote = Vote { term: 9, node: NodeId::from(1), committed: false };
    assert_eq!(log.save_vote(vote).await, Err(error.clone()), "the log stays failed after the disk recovers");
    assert_eq!(log.append(entries(1, 2..3), Box::new(|_| ())).await, Err(error));
    assert_eq!(disk.operations(), operations);
    assert_eq!(log.vote(), None);
}
