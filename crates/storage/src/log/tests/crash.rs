//! Simulates a power failure during and after every single disk operation of the log.

use super::disk::{Left, TestDisk};
use super::*;

/// What the log must contain after a crash, given the changes that it acknowledged.
#[derive(Debug, Default)]
struct Acknowledged {
    /// The entries in `first..next` must exist.
    next: u64,
    first: u64,
    /// Once the truncation is acknowledged, all entries from this index on must have term 2.
    rewritten: Option<u64>,
    vote: Option<Vote>,
    /// Entries below this index were purged and must not reappear.
    purged: u64,
}

/// Appends, votes, truncates and purges until the disk fails.
async fn work(log: &Log) -> Acknowledged {
    let mut done = Acknowledged::default();
    let _ = async {
        for index in 0..70 {
            append_to(log, entries(1, index..index + 1)).await?;
            done.next = index + 1;
            if index % 10 != 0 {
                continue;
            }
            let vote = Vote { term: index, node: NodeId::from(3), committed: false };
            log.save_vote(vote).await?;
            done.vote = Some(vote);
        }
        // Until the truncation is acknowledged, the truncated entries may or may not exist.
        done.next = 64;
        log.truncate(64).await?;
        done.rewritten = Some(64);
        for index in (64..110).step_by(2) {
            append_to(log, entries(2, index..index + 2)).await?;
            done.next = index + 2;
        }
        for upto in [5, 50, 51, 90] {
            done.first = upto + 1;
            log.purge(position(if upto < 64 { 1 } else { 2 }, upto)).await?;
            done.purged = upto + 1;
        }
        // This entry spans several sectors.
        append_to(log, vec![entry(2, 110, 3000)]).await?;
        done.next = 111;
        append_to(log, entries(2, 111..114)).await?;
        done.next = 114;
        Ok::<(), LogError>(())
    }
    .await;
    done
}

fn check(how: &str, log: &Log, done: &Acknowledged) {
    let found = log.read(0, u64::MAX, usize::MAX).unwrap();
    let have = |index: u64| found.iter().any(|entry| entry.position.index == index);
    assert!((done.first..done.next).all(have), "{how}: {done:?} {:?}", indexes(log));
    assert!(found.iter().all(|entry| entry.position.index >= done.purged), "{how}: {done:?} {:?}", indexes(log));
    assert!(log.vote().map(|vote| vote.term) >= done.vote.map(|vote| vote.term), "{how}: {done:?}");
    for actual in &found {
        let Position { term, index, .. } = actual.position;
        let size = if index == 110 { 3000 } else { 100 };
        assert_eq!(*actual, entry(term, index, size), "{how}: an entry differs from what was written");
        let is_rewritten = done.rewritten.is_some_and(|from| index >= from);
        assert!(!is_rewritten || term == 2, "{how}: a truncated entry reappeared: {done:?} {found:?}");
    }
}

/// Asserts that the recovered log accepts entries, and that the torn data does not reappear after a second crash.
async fn go_on(how: &str, disk: &TestDisk, log: Log, done: &Acknowledged) {
    let next = log.ends().1.map_or(0, |last| last.index + 1);
    for index in next..next + 4 {
        append_to(&log, vec![entry(3, index, 300)]).await.unwrap();
    }
    let after = open(&disk.cut(Left::Nothing)).unwrap_or_else(|error| panic!("{how}, second crash: {error}"));
    let found = after.read(next, u64::MAX, usize::MAX).unwrap();
    assert_eq!(found, (next..next + 4).map(|index| entry(3, index, 300)).collect::<Vec<_>>(), "{how}, second crash");
    assert!(after.vote().map(|vote| vote.term) >= done.vote.map(|vote| vote.term), "{how}: {done:?}");
}

#[tokio::test]
async fn power_failure_at_any_operation_loses_no_acknowledged_change() {
    let unlimited = TestDisk::default();
    let log = open(&unlimited).unwrap();
    assert_eq!(work(&log).await.next, 114);
    drop(log);
    let operations = unlimited.operations();
    assert!(operations > 220, "{operations}");
    for limit in 0..operations {
        let disk = TestDisk::limited(limit);
        let done = match open(&disk) {
            Ok(log) => work(&log).await,
            Err(_) => Acknowledged::default(),
        };
        let chances = (0..4).map(|seed| Left::Some((limit * 10 + seed) as u64));
        for left in [Left::All, Left::Nothing].into_iter().chain(chances) {
            let how = format!("crash after {limit} operations, unsynced data: {left:?}");
            let image = disk.cut(left);
            if image.names().iter().all(|name| name.ends_with(".tmp")) {
                assert!(done.next == 0 && done.vote.is_none(), "{how}: all segments were lost");
                continue;
            }
            let log = open(&image).unwrap_or_else(|error| panic!("{how}: {error}"));
            check(&how, &log, &done);
            go_on(&how, &image, log, &done).await;
        }
    }
}
