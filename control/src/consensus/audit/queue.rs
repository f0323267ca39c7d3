//! Audit records that are not committed yet. A full queue never refuses an action: it counts what it drops.

use longshore_state::NewEvent;
use longshore_wire::kv::WriteId;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// About 30,000 records.
const MAX_BYTES: usize = 8 * 1024 * 1024;
/// Longest wait for the disk or the log. An operator must be able to repair a cluster in which both are stuck.
const WAIT: Duration = Duration::from_secs(1);

/// A record with the request id under which it is proposed, also after a restart. Stored on disk.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Queued {
    pub(crate) write: WriteId,
    pub(crate) who: String,
    pub(crate) time_ms: u64,
    pub(crate) event: NewEvent,
}

/// The queue.
#[derive(Debug, Default)]
pub(crate) struct AuditQueue {
    content: watch::Sender<Content>,
    /// The value of `pushed` at the last attempt to save.
    saved: watch::Sender<u64>,
}

/// What is in the queue.
#[derive(Debug, Clone, Default)]
pub(crate) struct Content {
    pub(crate) records: VecDeque<Arc<Queued>>,
    pub(crate) dropped: u64,
    pushed: u64,
    bytes: usize,
}

impl AuditQueue {
    pub(crate) fn push(&self, record: Queued) {
        self.content.send_modify(|content| {
            if content.bytes >= MAX_BYTES {
                content.dropped += 1;
                return;
            }
            content.bytes += record.event.size();
            content.pushed += 1;
            content.records.push_back(Arc::new(record));
        });
    }

    /// Continues with what an earlier process has left.
    pub(crate) fn restore(&self, records: Vec<Queued>, dropped: u64) {
        records.into_iter().for_each(|record| self.push(record));
        self.content.send_modify(|content| content.dropped += dropped);
    }

    /// Removes the oldest records. Once there is room again, returns how many were dropped.
    pub(crate) fn pop(&self, count: usize) -> u64 {
        let mut dropped = 0;
        self.content.send_if_modified(|content| {
            content.bytes -= content.records.drain(..count).map(|record| record.event.size()).sum::<usize>();
            if content.bytes < MAX_BYTES / 2 {
                dropped = std::mem::take(&mut content.dropped);
            }
            count > 0
        });
        dropped
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Content> {
        self.content.subscribe()
    }

    pub(crate) fn mark_saved(&self, content: &Content) {
        self.saved.send_replace(content.pushed);
    }

    /// Waits until the records so far are on disk.
    pub(crate) async fn saved(&self) {
        let pushed = self.content.borrow().pushed;
        let _ = timeout(WAIT, self.saved.subscribe().wait_for(|saved| *saved >= pushed)).await;
    }

    /// Waits until the records so far are committed.
    pub(crate) async fn committed(&self) {
        let pushed = self.content.borrow().pushed;
        let _ = timeout(WAIT, self.watch().wait_for(|now| now.pushed - now.records.len() as u64 >= pushed)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_keeps_the_oldest_and_reports_the_rest_when_it_has_room() {
        let queue = AuditQueue::default();
        let event = NewEvent::action("exec", String::new()).with("command", "x".repeat(MAX_BYTES / 8));
        for time_ms in 0..11 {
            let write = WriteId { id: Default::default(), since: 0 };
            queue.push(Queued { write, who: String::new(), time_ms, event: event.clone() });
        }
        assert!(queue.watch().borrow().records.iter().map(|record| record.time_ms).eq(0..8));
        assert_eq!([queue.pop(1), queue.pop(6), queue.pop(1)], [0, 3, 0]);
    }
}
