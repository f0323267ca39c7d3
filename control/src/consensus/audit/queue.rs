//! The queue of audit records that are not committed yet. A full queue never blocks an action: it drops the record and
//! counts it.

use longshore_state::NewEvent;
use longshore_wire::kv::WriteId;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// Capacity of the queue: about 30,000 records.
const MAX_QUEUE_BYTES: usize = 8 * 1024 * 1024;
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
    /// Total size of the queued events, which is limited to `MAX_QUEUE_BYTES`.
    bytes: usize,
}

impl AuditQueue {
    /// Appends a record. If the queue is full, drops the record and counts it.
    pub(crate) fn push(&self, record: QueuedRecord) {
        self.content.send_modify(|content| {
            if content.bytes >= MAX_QUEUE_BYTES {
                content.dropped += 1;
                return;
            }
            content.bytes += record.event.size();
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
            content.bytes -= content.records.drain(..count).map(|record| record.event.size()).sum::<usize>();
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
}
