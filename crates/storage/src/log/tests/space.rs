//! The disk fills up, and is emptied again.

use super::*;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

/// More entries than the segments hold that are there when the disk runs full.
const MANY: u64 = 400;

/// Appends entries one after the other while the disk is full; returns once there is no room for the next segment. The
/// task ends with the number of entries stored, or why the next one was not.
async fn fill(disk: &TestDisk, log: &Log) -> JoinHandle<Result<u64, (u64, LogError)>> {
    disk.set_full(true);
    let appended = log.clone();
    let appending = TaskTracker::new().spawn(async move {
        for index in 0..MANY {
            append_to(&appended, entries(1, index..index + 1)).await.map_err(|error| (index, error))?;
        }
        Ok(MANY)
    });
    let mut space = log.space();
    let full = space.wait_for(Option::is_some);
    let why = tokio::time::timeout(Duration::from_secs(30), full).await.unwrap().unwrap().clone();
    assert!(matches!(why, Some(LogError::NoSpace { .. })), "{why:?}");
    appending
}

#[tokio::test]
async fn changes_wait_while_the_disk_is_full_and_are_stored_once_there_is_room() {
    let disk = TestDisk::default();
    let log = open(&disk).unwrap();
    let appending = fill(&disk, &log).await;
    assert!(!appending.is_finished());
    assert_eq!((log.fault(), log.failed().is_cancelled()), (None, false));

    disk.set_full(false);
    assert_eq!(appending.await.unwrap(), Ok(MANY));
    drop(log);
    assert_eq!(indexes(&open(&disk).unwrap()), (0..MANY).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_change_that_waits_for_room_fails_when_the_log_is_closed() {
    let disk = TestDisk::default();
    let log = open(&disk).unwrap();
    let appending = fill(&disk, &log).await;
    let closing = log.clone();
    tokio::task::spawn_blocking(move || closing.close()).await.unwrap();
    let (stored, error) = appending.await.unwrap().unwrap_err();
    assert!(matches!(error, LogError::NoSpace { .. } | LogError::Closed), "{error:?}");
    disk.set_full(false);
    assert_eq!(
        indexes(&open(&disk).unwrap()),
        (0..stored).collect::<Vec<_>>(),
        "what was stored stays, without a hole"
    );
}
