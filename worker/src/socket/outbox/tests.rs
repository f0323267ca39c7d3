//! Tests of the outbox's files, without a cluster.

use super::log::{Log, NewAppend};
use super::*;
use longshore_wire::RequestId;
use longshore_wire::outbox::{BufferedAppend, OutboxBatch};
use longshore_wire::topic::NewRecord;

fn new_append(id: u128, value: &str) -> NewAppend {
    let records = vec![NewRecord { value: value.into(), ..NewRecord::default() }];
    NewAppend { id: Some(RequestId::from_u128(id)), append: BufferedAppend { written_ms: id as u64, records } }
}

fn append(log: &mut Log, id: u128, value: &str) -> Result<(), Code> {
    log.append(vec![new_append(id, value)], |_| Ok(())).remove(0).map_err(|failure| failure.code)
}

fn drain(log: &mut Log) -> Vec<OutboxBatch> {
    let mut batches = Vec::new();
    while let Some((batch, receipt)) = log.peek(u64::MAX).unwrap() {
        log.acknowledge(receipt);
        batches.push(batch);
    }
    batches
}

#[test]
fn restart_keeps_the_backlog_with_its_stream_and_starts_a_new_one() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = Log::open(dir.path(), 200).unwrap();
    (0..20).for_each(|id| append(&mut log, id, "sale").unwrap());
    let (first, receipt) = log.peek(0).unwrap().unwrap();
    log.acknowledge(receipt);
    let backlog = log.backlog().unwrap();
    assert_eq!((backlog.0.records, backlog.1), (19, Some(1)));
    drop(log);

    let mut log = Log::open(dir.path(), 200).unwrap();
    assert_eq!(log.backlog().unwrap(), backlog);
    append(&mut log, 20, "sale").unwrap();
    let summary = |batch: &OutboxBatch| (batch.stream == first.stream, batch.first, batch.appends.len());
    assert_eq!(Vec::from_iter(drain(&mut log).iter().map(summary)), [(true, 1, 19), (false, 0, 1)]);
    assert_eq!(log.backlog().unwrap(), Default::default());
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3, "two chunks and the position remain");
}

#[test]
fn retry_is_stored_once_within_a_group_and_after_delivery_and_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = Log::open(dir.path(), 1).unwrap();
    assert_eq!(log.append(vec![new_append(1, "a"), new_append(1, "a")], |_| Ok(())), [Ok(()), Ok(())]);
    assert_eq!(drain(&mut log)[0].appends.len(), 1);
    drop(log);
    let mut log = Log::open(dir.path(), 1).unwrap();
    assert_eq!((append(&mut log, 1, "a"), append(&mut log, 1, "b")), (Ok(()), Err(Code::Conflict)));
    assert!(log.is_empty());
}

#[test]
fn corrupt_appends_are_counted_and_the_others_keep_their_numbers() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = Log::open(dir.path(), 1).unwrap();
    (0..4).for_each(|id| append(&mut log, id, "sale").unwrap());
    for index in [1, 3] {
        let path = dir.path().join(format!("{index:020}.wal"));
        fs::write(&path, fs::read(&path).unwrap().to_ascii_uppercase()).unwrap();
    }
    let summary = |batch: &OutboxBatch| (batch.corrupt, batch.first, batch.appends.len());
    assert_eq!(Vec::from_iter(drain(&mut log).iter().map(summary)), [(0, 0, 1), (1, 2, 1), (1, 0, 0)]);
}

#[tokio::test]
async fn topics_of_an_app_share_its_limit_and_a_late_acknowledgement_spares_new_records() {
    let dir = tempfile::tempdir().unwrap();
    let outbox = crate::testing::outbox(dir.path());
    let value = "x".repeat(outbox.options.max_bytes as usize / 2);
    let append = async |app, topic| {
        let queue = outbox.queue(app, topic).unwrap();
        writer::append(&queue, new_append(1, &value), &outbox.background.tracker).await.map_err(|failure| failure.code)
    };
    assert_eq!(append("till", "sales").await, Ok(()));
    assert_eq!(append("till", "stock").await, Err(Code::NoSpace));
    assert_eq!(append("scale", "stock").await, Ok(()));

    let queue = outbox.queue("till", "sales").unwrap();
    let (_, in_flight) = queue.with_log(|log| log.peek(0)).await.unwrap().unwrap();
    let filter = DataFilter { instance: "till/outbox".into(), ..DataFilter::default() };
    assert_eq!(outbox.remove(&filter).await.unwrap().len(), 1);
    assert_eq!(append("till", "sales").await, Ok(()));
    let acknowledge = move |log: &mut Log| {
        log.acknowledge(in_flight);
        Ok(())
    };
    queue.with_log(acknowledge).await.unwrap();
    let names = Vec::from_iter(outbox.list().await.unwrap().into_iter().map(|copy| copy.instance));
    assert_eq!(names, ["scale/outbox/stock", "till/outbox/sales"]);
}

#[test]
fn loss_of_the_newest_chunk_is_counted_after_a_restart() {
    for remains in [None, Some(vec![]), Some(vec![0; 500])] {
        let dir = tempfile::tempdir().unwrap();
        let mut log = Log::open(dir.path(), 1).unwrap();
        append(&mut log, 0, "sale").unwrap();
        assert_eq!(log.append(vec![new_append(1, "a"), new_append(2, "b")], |_| Ok(())), [Ok(()), Ok(())]);
        drop(log);
        let newest = dir.path().join(format!("{:020}.wal", 1));
        match remains {
            Some(bytes) => fs::write(newest, bytes).unwrap(),
            None => fs::remove_file(newest).unwrap(),
        }
        let mut log = Log::open(dir.path(), 1).unwrap();
        append(&mut log, 3, "sale").unwrap();
        let summary = |batch: &OutboxBatch| (batch.corrupt, batch.appends.len());
        assert_eq!(Vec::from_iter(drain(&mut log).iter().map(summary)), [(0, 1), (2, 1)]);
    }
}
