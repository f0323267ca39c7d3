//! Batches reads: one read index request to the leader serves all pending reads.
//!
//! A read needs an index that was requested after the read started, so a read that arrives while a request is in flight
//! waits for the next request. Under load, hundreds of reads share one request.

use super::confirm::ResponsiveVoters;
use super::engine::Engine;
use super::forward;
use longshore_wire::Failure;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// Maximum number of queued reads. Further ones are rejected as `Busy`.
pub(super) const QUEUE_CAPACITY: usize = 8192;

/// A read that is waiting for a read index.
pub(super) struct PendingRead {
    /// When the reader stops waiting.
    pub(super) deadline: Instant,
    /// Receives the read index, or the failure to obtain one.
    pub(super) reply: oneshot::Sender<Result<Option<u64>, Failure>>,
}

/// Serves queued reads in batches until the group stops.
pub(super) async fn run(engine: Arc<Engine>, mut queue: mpsc::Receiver<PendingRead>) {
    let mut responsive = ResponsiveVoters::new();
    loop {
        let first = tokio::select! {
            biased;
            () = engine.stop.cancelled() => return,
            read = queue.recv() => match read {
                Some(read) => read,
                None => return,
            },
        };
        let mut reads = vec![first];
        reads.extend(std::iter::from_fn(|| queue.try_recv().ok()));
        let deadline = reads.iter().map(|read| read.deadline).max().unwrap_or_else(Instant::now);
        let index = tokio::select! {
            biased;
            () = engine.stop.cancelled() => return,
            index = forward::read_index(&engine, &mut responsive, deadline) => index,
        };
        for read in reads {
            let _ = read.reply.send(index.clone());
        }
    }
}
