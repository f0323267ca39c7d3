//! Tests of the log on a full disk.

use super::*;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

/// More entries than fit into the segments that exist when the disk fills up.
const ENTRY_COUNT: u64 = 400;

/// Marks the disk as full, appends entries in a background task, and returns once preallocation has failed. The task
/// returns the number of stored entries, together with the error if an append fails.
async fn append_on_full_disk(disk: &TestDisk, log: &Log) -> JoinHandle<Result<u64, (u64, LogError)>> {
    disk.set_full(true);
    let task_log = log.clone();
    let append_task = TaskTracker::new().spawn(async move {
        for index in 0..ENTRY_COUNT {
            try_append(&task_log, entries(1, index..index + 1)).await.map_err(|error| (index, error))?;
        }
        Ok(ENTRY_COUNT)
    });
    let mut space_error = log.space_error();
    let full = space_error.wait_for(Option::is_some);
    let error = tokio::time::timeout(Duration::from_secs(30), full).await.unwrap().unwrap().clone();
    assert!(matches!(error, Some(LogError::NoSpace { .. })), "{error:?}");
    append_task
}

#[tokio::test]
async fn changes_wait_on_a_full_disk_and_complete_when_space_is_freed() {
    let disk = TestDisk::default();
    let log = open(&disk).unwrap();
    let append_task = append_on_full_disk(&disk, &log).await;
    assert!(!append_task.is_finished());
    assert_eq!((log.fatal_error(), log.failure_token().is_cancelled()), (None, false));

    disk.set_full(false);
    assert_eq!(append_task.await.unwrap(), Ok(ENTRY_COUNT));
    drop(log);
    assert_eq!(indexes(&open(&disk).unwrap()), (0..ENTRY_COUNT).collect::<Vec<_>>());
}

#[tokio::test]
async fn change_waiting_for_space_fails_when_the_log_is_closed() {
    let disk = TestDisk::default();
    let log = open(&disk).unwrap();
    let append_task = append_on_full_disk(&disk, &log).await;
    let log_to_close = log.clone();
    tokio::task::spawn_blocking(move || log_to_close.close()).await.unwrap();
    let (stored, error) = append_task.await.unwrap().unwrap_err();
    assert!(matches!(error, LogError::NoSpace { .. } | LogError::Closed), "{error:?}");
    disk.set_full(false);
    assert_eq!(
        indexes(&open(&disk).unwrap()),
        (0..stored).collect::<Vec<_>>(),
        "the stored entries must remain, without gaps"
    );
}
