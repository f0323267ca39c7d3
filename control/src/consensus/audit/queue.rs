//! The queue of audit records that are not committed yet. A full queue never blocks an action: it drops the record and
//! counts it.

use longshore_state::NewEvent;
use longshore_wire::kv::WriteId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// Capacity of the queue: about 30,000 records.
const MAX_QUEUE_BYTES: usize = 8 * 1024 * 1024;
/// A full queue still takes the records of callers that have less than this in it, so that a flood by one caller does
/// not hide the actions of the others.
const CALLER_RESERVE_BYTES: usize = 256 * 1024;
/// Capacity of the queue including the reserves of all callers.
const MAX_QUEUE_BYTES_WITH_RESERVES: usize = 2 * MAX_QUEUE_BYTES;
/// How long an action waits for its record to be saved or committed. An operator must be able to repair a cluster in
/// which both the disk and the log are stuck.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// An audit record, as stored on disk.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct QueuedRecord {
    /// The id under which the record is proposed. It survives a restart, so that the record is committed only once.
    pub(crate) write: WriteId,
    /// The caller's name.
    pub(crate) who: String,
    /// When the action happened, in Unix milliseconds.
    pub(crate) time_ms: u64,
    pub(crate) event: NewEvent,
}

/// Audit records that wait to be saved to disk and committed, oldest first.
#[derive(Debug, Default)]
pub(crate) struct AuditQueue {
    content: watch::Sender<QueueContents>,
    /// The value of `pushed` at the last attempt to save.
    saved: watch::Sender<u64>,
}

/// The contents of an [`AuditQueue`].
#[derive(Debug, Clone, Default)]
pub(crate) struct QueueContents {
    pub(crate) records: VecDeque<Arc<QueuedRecord>>,
    /// Number of records that were dropped because the queue was full, and that have not been reported yet.
    pub(crate) dropped: u64,
    /// Total number of records that were added since the process started.
    pushed: u64,
    /// Total size of the queued events.
    bytes: usize,
    /// The size of the queued events of each caller that has any.
    bytes_by_caller: BTreeMap<String, usize>,
}

impl AuditQueue {
    /// Appends a record. If the queue is full, drops the record and counts it.
    pub(crate) fn push(&self, record: QueuedRecord) {
        self.content.send_modify(|content| {
            let has_reserve =
                content.bytes_by_caller.get(&record.who).is_none_or(|bytes| *bytes < CALLER_RESERVE_BYTES);
            let capacity = if has_reserve { MAX_QUEUE_BYTES_WITH_RESERVES } else { MAX_QUEUE_BYTES };
            if content.bytes >= capacity {
                content.dropped += 1;
                return;
            }
            content.bytes += record.event.size();
            *content.bytes_by_caller.entry(record.who.clone()).or_default() += record.event.size();
            content.pushed += 1;
            content.records.push_back(Arc::new(record));
        });
    }

    /// Restores the records and the drop count that a previous process saved.
    pub(crate) fn restore(&self, records: Vec<QueuedRecord>, dropped: u64) {
        for record in records {
            self.push(record);
        }
        self.content.send_modify(|content| content.dropped += dropped);
    }

    /// Removes the `count` oldest records. Once the queue is less than half full, returns and resets the drop count.
    pub(crate) fn pop(&self, count: usize) -> u64 {
        let mut dropped = 0;
        self.content.send_if_modified(|content| {
            for record in content.records.drain(..count) {
                content.bytes -= record.event.size();
                if let Some(bytes) = content.bytes_by_caller.get_mut(&record.who) {
                    *bytes -= record.event.size();
                }
            }
            content.bytes_by_caller.retain(|_, bytes| *bytes > 0);
            if content.bytes < MAX_QUEUE_BYTES / 2 {
                dropped = std::mem::take(&mut content.dropped);
            }
            count > 0
        });
        dropped
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<QueueContents> {
        self.content.subscribe()
    }

    /// Records that a save of `content` to disk was attempted, which releases `wait_until_saved`.
    pub(crate) fn mark_saved(&self, content: &QueueContents) {
        self.saved.send_replace(content.pushed);
    }

    /// Waits until all records queued so far are on disk, or [`FLUSH_TIMEOUT`] has elapsed.
    pub(crate) async fn wait_until_saved(&self) {
        let pushed = self.content.borrow().pushed;
        let _ = timeout(FLUSH_TIMEOUT, self.saved.subscribe().wait_for(|saved| *saved >= pushed)).await;
    }

    /// Waits until all records queued so far are committed, or [`FLUSH_TIMEOUT`] has elapsed.
    pub(crate) async fn wait_until_committed(&self) {
        let pushed = self.content.borrow().pushed;
        let _ = timeout(
            FLUSH_TIMEOUT,
            self.subscribe().wait_for(|content| content.pushed - content.records.len() as u64 >= pushed),
        )
        .await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queue_drops_new_records_and_reports_them_once_drained() {
        let queue = AuditQueue::default();
        let event = NewEvent::action("exec", String::new()).with("command", "x".repeat(MAX_QUEUE_BYTES / 8));
        for time_ms in 0..11 {
            let write = WriteId { id: Default::default(), since: 0 };
            queue.push(QueuedRecord { write, who: String::new(), time_ms, event: event.clone() });
        }
        assert!(queue.subscribe().borrow().records.iter().map(|record| record.time_ms).eq(0..8));
        assert_eq!([queue.pop(1), queue.pop(6), queue.pop(1)], [0, 3, 0]);
    }

    #[test]
    fn flood_by_one_caller_leaves_room_for_the_others() {
        let queue = AuditQueue::default();
        let event = NewEvent::action("exec", String::new()).with("command", "x".repeat(MAX_QUEUE_BYTES / 8));
        for who in ["site"; 20].into_iter().chain(["admin"]) {
            let write = WriteId { id: Default::default(), since: 0 };
            queue.push(QueuedRecord { write, who: who.to_owned(), time_ms: 0, event: event.clone() });
        }
        let content = queue.subscribe().borrow().clone();
        assert_eq!((content.records.back().unwrap().who.as_str(), content.dropped), ("admin", 12));
    }
}
