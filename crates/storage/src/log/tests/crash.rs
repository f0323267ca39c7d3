//! Simulates a power failure during and after every single disk operation of the log.

use super::disk::{TestDisk, Unsynced};
use super::*;

/// What the log must contain after a crash, given the changes that it acknowledged.
#[derive(Debug, Default)]
struct Acknowledged {
    /// The index after the last acknowledged entry. The entries in `first..next` must exist.
    next: u64,
    /// The lowest index that no attempted purge covers.
    first: u64,
    /// Once the truncation is acknowledged, all entries from this index on must have term 2.
    rewritten_from: Option<u64>,
    /// The last vote whose save was acknowledged.
    vote: Option<Vote>,
    /// Entries below this index were purged and must not reappear.
    purged_below: u64,
}

/// Appends, votes, truncates and purges until the disk fails.
async fn run_workload(log: &Log) -> Acknowledged {
    let mut acknowledged = Acknowledged::default();
    let _ = async {
        for index in 0..70 {
            try_append(log, entries(1, index..index + 1)).await?;
            acknowledged.next = index + 1;
            if index % 10 != 0 {
                continue;
            }
            let vote = Vote { term: index, node: NodeId::from(3), committed: false };
            log.save_vote(vote).await?;
            acknowledged.vote = Some(vote);
        }
        // Until the truncation is acknowledged, the truncated entries may or may not exist.
        acknowledged.next = 64;
        log.truncate(64).await?;
        acknowledged.rewritten_from = Some(64);
        for index in (64..110).step_by(2) {
            try_append(log, entries(2, index..index + 2)).await?;
            acknowledged.next = index + 2;
        }
        for upto in [5, 50, 51, 90] {
            acknowledged.first = upto + 1;
            log.purge(position(if upto < 64 { 1 } else { 2 }, upto)).await?;
            acknowledged.purged_below = upto + 1;
        }
        // This entry spans several sectors.
        try_append(log, vec![entry(2, 110, 3000)]).await?;
        acknowledged.next = 111;
        try_append(log, entries(2, 111..114)).await?;
        acknowledged.next = 114;
        Ok::<(), LogError>(())
    }
    .await;
    acknowledged
}

/// Asserts that the recovered log reflects every acknowledged change. `case` labels the failure messages.
fn assert_contains(case: &str, log: &Log, acknowledged: &Acknowledged) {
    let stored = log.read(0, u64::MAX, usize::MAX).unwrap();
    let exists = |index: u64| stored.iter().any(|entry| entry.position.index == index);
    assert!((acknowledged.first..acknowledged.next).all(exists), "{case}: {acknowledged:?} {:?}", indexes(log));
    assert!(
        stored.iter().all(|entry| entry.position.index >= acknowledged.purged_below),
        "{case}: {acknowledged:?} {:?}",
        indexes(log)
    );
    assert!(log.vote().map(|vote| vote.term) >= acknowledged.vote.map(|vote| vote.term), "{case}: {acknowledged:?}");
    for actual in &stored {
        let Position { term, index, .. } = actual.position;
        let size = if index == 110 { 3000 } else { 100 };
        assert_eq!(*actual, entry(term, index, size), "{case}: an entry differs from what was written");
        let is_rewritten = acknowledged.rewritten_from.is_some_and(|from| index >= from);
        assert!(!is_rewritten || term == 2, "{case}: a truncated entry reappeared: {acknowledged:?} {stored:?}");
    }
}

/// Asserts that the recovered log accepts entries, and that the torn data does not reappear after a second crash.
async fn assert_writable(case: &str, disk: &TestDisk, log: Log, acknowledged: &Acknowledged) {
    let next = log.bounds().1.map_or(0, |last| last.index + 1);
    for index in next..next + 4 {
        try_append(&log, vec![entry(3, index, 300)]).await.unwrap();
    }
    let reopened =
        open(&disk.after_crash(Unsynced::DropAll)).unwrap_or_else(|error| panic!("{case}, second crash: {error}"));
    let stored = reopened.read(next, u64::MAX, usize::MAX).unwrap();
    assert_eq!(stored, (next..next + 4).map(|index| entry(3, index, 300)).collect::<Vec<_>>(), "{case}, second crash");
    assert!(
        reopened.vote().map(|vote| vote.term) >= acknowledged.vote.map(|vote| vote.term),
        "{case}: {acknowledged:?}"
    );
}

#[tokio::test]
async fn power_failure_at_any_operation_loses_no_acknowledged_change() {
    let unlimited = TestDisk::default();
    let log = open(&unlimited).unwrap();
    assert_eq!(run_workload(&log).await.next, 114);
    drop(log);
    let operations = unlimited.operations();
    assert!(operations > 220, "{operations}");
    let seeds = if std::env::var_os("LONGSHORE_FULL").is_some() { 4 } else { 1 };
    for limit in 0..operations {
        let disk = TestDisk::failing_at(limit);
        let acknowledged = match open(&disk) {
            Ok(log) => run_workload(&log).await,
            Err(_) => Acknowledged::default(),
        };
        let random_cases = (0..seeds).map(|seed| Unsynced::KeepRandom((limit * 10 + seed) as u64));
        for unsynced in [Unsynced::KeepAll, Unsynced::DropAll].into_iter().chain(random_cases) {
            let case = format!("crash after {limit} operations, unsynced data: {unsynced:?}");
            let image = disk.after_crash(unsynced);
            if image.names().iter().all(|name| name.ends_with(".tmp")) {
                assert!(acknowledged.next == 0 && acknowledged.vote.is_none(), "{case}: all segments were lost");
                continue;
            }
            let log = open(&image).unwrap_or_else(|error| panic!("{case}: {error}"));
            assert_contains(&case, &log, &acknowledged);
            assert_writable(&case, &image, log, &acknowledged).await;
        }
    }
}
