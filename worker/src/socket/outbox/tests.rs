//! Tests of the outbox's files, without a cluster.

use super::log::{Log, NewAppend};
use super::*;
use longshore_wire::RequestId;
use longshore_wire::outbox::{BufferedAppend, OutboxBatch, OutboxPosition, TopicHistory};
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
    while !log.is_empty() {
        let (batch, receipt) = log.peek(u64::MAX).unwrap();
        log.acknowledge(receipt, None).unwrap();
        batches.push(batch);
    }
    batches
}

fn chunk_paths(dir: &Path) -> Vec<PathBuf> {
    crate::budget::list_dir(dir).filter(|path| path.extension().is_some_and(|extension| extension == "wal")).collect()
}

/// A topic that follows the cluster's rules. Its records are their times of writing.
#[derive(Clone, Default)]
struct FakeTopic {
    history: TopicHistory,
    streams: BTreeMap<RequestId, u64>,
    records: Vec<u64>,
    missing: u64,
    /// The number of appends that arrived, including repeats.
    received: usize,
}

impl FakeTopic {
    fn new(topic_id: u64) -> Self {
        Self { history: TopicHistory { topic_id, lost_revisions: 0..0 }, ..Self::default() }
    }

    /// Returns this snapshot as restored.
    fn restored(&self) -> Self {
        Self { history: TopicHistory { lost_revisions: 10..100, ..self.history }, received: 0, ..self.clone() }
    }

    /// Takes one batch of at most one append.
    fn step(&mut self, log: &mut Log) {
        let (batch, receipt) = log.peek(0).unwrap();
        let next = self.streams.get(&batch.stream).copied().unwrap_or(0);
        self.received += batch.appends.len();
        if batch.topic_history.as_ref() == Some(&self.history) && batch.first >= next {
            self.missing += batch.first - next;
            self.records.extend(batch.appends.iter().map(|append| append.written_ms));
            self.streams.insert(batch.stream, batch.first + batch.appends.len() as u64);
        }
        let was_topic_lost = self.history.lost_revisions.contains(&batch.topic_history.unwrap().topic_id);
        log.acknowledge(receipt, Some(OutboxPosition { topic_history: self.history.clone(), next, was_topic_lost }))
            .unwrap();
    }

    /// Appends records, and takes batches until the log is empty.
    fn receive(&mut self, log: &mut Log, ids: std::ops::Range<u128>) {
        ids.for_each(|id| append(log, id, "sale").unwrap());
        self.step(log);
        while !log.is_empty() {
            self.step(log);
        }
    }
}

#[test]
fn restore_gets_the_delivered_records_again_in_order_through_any_number_of_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Log::open(dir.path(), 200).unwrap();
    let mut topic = FakeTopic::new(5);
    let mut log = open();
    topic.receive(&mut log, 0..20);
    let snapshot = topic.clone();
    topic.receive(&mut log, 20..23);
    drop(log);
    topic.receive(&mut open(), 23..26);
    append(&mut open(), 26, "sale").unwrap();

    let mut topic = snapshot.restored();
    let mut log = open();
    let (undelivered, _) = log.backlog().unwrap();
    topic.step(&mut log);
    let (backlog, _) = log.backlog().unwrap();
    assert_eq!((backlog.records, log.new_bytes(backlog)), (27, undelivered.bytes));
    drop(log);
    while !open().is_empty() {
        topic.step(&mut open());
    }
    assert_eq!((topic.records, topic.missing), (Vec::from_iter(0..27), 0));
    assert_eq!(topic.received, 9, "only the rejected batch and one repeat are sent in vain");
}

#[test]
fn restore_reports_the_delivered_records_that_are_gone() {
    for (has_expired, records, missing) in [(false, vec![0, 1, 6, 7], 4), (true, vec![0, 1], 6)] {
        let dir = tempfile::tempdir().unwrap();
        let open = || Log::open(dir.path(), 1).unwrap();
        let mut topic = FakeTopic::new(5);
        let mut log = open();
        topic.receive(&mut log, 0..2);
        let snapshot = topic.clone();
        topic.receive(&mut log, 2..4);
        drop(log);
        let mut log = open();
        (4..8).for_each(|id| append(&mut log, id, "sale").unwrap());
        let backdate = || {
            for path in chunk_paths(dir.path()) {
                fs::File::open(path).unwrap().set_modified(UNIX_EPOCH).unwrap();
            }
        };
        backdate();
        log.trim(u64::MAX, &Default::default()).unwrap();
        topic.receive(&mut log, 0..0);
        log.trim(u64::MAX, &Default::default()).unwrap();
        assert_eq!(chunk_paths(dir.path()).len(), 4, "the day counts from delivery");
        if has_expired {
            backdate();
        }
        log.trim(0, &Default::default()).unwrap();
        assert!(!log.is_abandoned(&Default::default()));
        drop(log);

        let mut topic = snapshot.restored();
        topic.receive(&mut open(), 0..0);
        assert_eq!((topic.records, topic.missing), (records, missing));
    }
}

#[test]
fn records_return_to_a_topic_that_a_restore_has_lost_but_not_to_one_that_was_deleted() {
    for (first_id, expected) in [(50, vec![0, 1, 2]), (5, vec![2])] {
        let dir = tempfile::tempdir().unwrap();
        let mut log = Log::open(dir.path(), 1).unwrap();
        FakeTopic::new(first_id).receive(&mut log, 0..2);
        FakeTopic::new(0).restored().step(&mut log);
        let mut topic = FakeTopic::new(200).restored();
        topic.receive(&mut log, 2..3);
        assert_eq!(topic.records, expected);
    }
}

#[test]
fn restore_that_undoes_the_deletion_of_a_topic_gets_its_later_records() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = Log::open(dir.path(), 1).unwrap();
    let mut topic = FakeTopic::new(5);
    topic.receive(&mut log, 0..1);
    let mut snapshot = topic.restored();
    topic.receive(&mut log, 1..3);
    FakeTopic::new(0).step(&mut log);
    snapshot.receive(&mut log, 0..0);
    assert_eq!(snapshot.records, [0, 1, 2]);
}

#[test]
fn restart_keeps_the_backlog_with_its_stream_and_starts_a_new_one() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = Log::open(dir.path(), 200).unwrap();
    (0..20).for_each(|id| append(&mut log, id, "sale").unwrap());
    let (first, receipt) = log.peek(0).unwrap();
    log.acknowledge(receipt, None).unwrap();
    let backlog = log.backlog().unwrap();
    assert_eq!((backlog.0.records, backlog.1), (19, Some(1)));
    drop(log);

    let mut log = Log::open(dir.path(), 200).unwrap();
    assert_eq!(log.backlog().unwrap(), backlog);
    append(&mut log, 20, "sale").unwrap();
    let summary = |batch: &OutboxBatch| (batch.stream == first.stream, batch.first, batch.appends.len());
    assert_eq!(Vec::from_iter(drain(&mut log).iter().map(summary)), [(true, 1, 19), (false, 0, 1)]);
    assert_eq!(log.backlog().unwrap(), Default::default());
    log.trim(0, &Default::default()).unwrap();
    assert_eq!(chunk_paths(dir.path()).len(), 2);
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
    assert_eq!(queue.backlog().unwrap().blocked, None);
    let refused = writer::append(&queue, new_append(2, &value), &outbox.background.tracker).await;
    assert!(refused.is_err() && queue.backlog().unwrap().blocked.unwrap().cause.to_string().contains("full"));
    let (_, in_flight) = queue.with_log(|log| log.peek(0)).await.unwrap();
    let filter = DataFilter { instance: "till/outbox".into(), ..DataFilter::default() };
    assert_eq!(outbox.remove(&filter).await.unwrap().len(), 1);
    assert_eq!(append("till", "sales").await, Ok(()));
    queue.with_log(move |log| log.acknowledge(in_flight, None)).await.unwrap();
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
