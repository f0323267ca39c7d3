//! Tests of the log on a full disk.

use super::*;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

/// More entries than fit into the segments that exist when the disk fills up.
const MANY: u64 = 400;

/// Marks the disk as full, appends entries in a background task, and returns once preallocation has failed. The task
/// returns the number of stored entries, together with the error if an append fails.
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
    let error = tokio::time::timeout(Duration::from_secs(30), full).await.unwrap().unwrap().clone();
    assert!(matches!(error, Some(LogError::NoSpace { .. })), "{error:?}");
    appending
}

#[tokio::test]
async fn changes_wait_on_a_full_disk_and_complete_when_space_is_freed() {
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
async fn change_waiting_for_space_fails_when_the_log_is_closed() {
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
        "the stored entries must remain, without gaps"
    );
}
