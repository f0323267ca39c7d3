//! Group commit: the concurrent appends to a queue share one sync. A blocking thread runs only while some are waiting.

use super::log::NewAppend;
use super::queue::Queue;
use longshore_spawn::TaskTracker;
use longshore_wire::topic::NewRecord;
use longshore_wire::{Code, Failure};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Limit on the memory of waiting appends. The socket's budget does not cover those whose caller has left.
const MAX_WAITING_BYTES: usize = 32 * 1024 * 1024;
/// A fast disk syncs in less time than the callers need for their next requests.
const MIN_LINGER: Duration = Duration::from_millis(1);
/// The longest time that a sync is delayed for further appends.
const MAX_LINGER: Duration = Duration::from_millis(5);
/// Below this, a sync takes less time than the requests of a group.
const FAST_SYNC: Duration = Duration::from_micros(500);
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Writer {
    state: Mutex<State>,
    /// Signaled when `expected` appends are waiting.
    group_complete: Condvar,
}

#[derive(Default)]
struct State {
    waiting: Vec<(NewAppend, oneshot::Sender<Result<(), Failure>>)>,
    waiting_bytes: usize,
    /// The number of appends that the next sync waits for.
    expected: usize,
    is_running: bool,
}

impl Writer {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns once the append is synced.
pub(super) async fn append(queue: &Arc<Queue>, new: NewAppend, tracker: &TaskTracker) -> Result<(), Failure> {
    let (reply, result) = oneshot::channel();
    let size =
        |record: &NewRecord| size_of_val(record) + record.value.len() + record.key.as_ref().map_or(0, String::len);
    let bytes: usize = new.append.records.iter().map(size).sum();
    let is_complete = {
        let mut state = queue.writer.lock();
        if state.waiting_bytes > MAX_WAITING_BYTES {
            return Err(Failure::new(
                Code::Busy,
                "too many appends are waiting for the worker's disk; try again later",
            ));
        }
        state.waiting_bytes += bytes;
        state.waiting.push((new, reply));
        if !std::mem::replace(&mut state.is_running, true) {
            let queue = Arc::clone(queue);
            tracker.spawn_blocking(move || write_groups(&queue));
        }
        state.waiting.len() == state.expected
    };
    if is_complete {
        queue.writer.group_complete.notify_one();
    }
    match timeout(SYNC_TIMEOUT, result).await {
        Ok(Ok(result)) => result,
        _ => Err(Failure::unknown(Code::Timeout, "timed out waiting for the worker's disk")),
    }
}

fn write_groups(queue: &Queue) {
    let writer = &queue.writer;
    let mut linger = Duration::ZERO;
    loop {
        // Callers that have just got their response are about to append again. A single caller never waits.
        let is_incomplete = |state: &mut State| state.waiting.len() < state.expected;
        let waited = writer.group_complete.wait_timeout_while(writer.lock(), linger, is_incomplete);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        if state.waiting.is_empty() {
            state.is_running = false;
            return;
        }
        let (appends, replies): (Vec<_>, Vec<_>) = state.waiting.drain(..).unzip();
        let bytes = std::mem::take(&mut state.waiting_bytes);
        drop(state);

        let started_at = Instant::now();
        let results = queue.write(appends, bytes as u64);
        let sync_time = started_at.elapsed();
        linger = sync_time.clamp(MIN_LINGER, MAX_LINGER);

        let mut state = writer.lock();
        state.expected = group_size(replies.len() + state.waiting.len(), sync_time);
        drop(state);
        for (reply, result) in replies.into_iter().zip(results) {
            let _ = reply.send(result);
        }
    }
}

/// How many of the active callers the next sync waits for. On a slow disk, two groups that take turns would halve the
/// rate. On a fast one, they overlap the sync of one with the requests of the other, and a late caller delays nobody.
fn group_size(callers: usize, sync_time: Duration) -> usize {
    if sync_time < FAST_SYNC { callers.div_ceil(2) } else { callers }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_disk_waits_for_all_callers_and_a_fast_one_for_half() {
        let sizes = |sync_time| [1, 2, 15, 16].map(|callers| group_size(callers, sync_time));
        assert_eq!(sizes(Duration::from_millis(2)), [1, 2, 15, 16]);
        assert_eq!(sizes(Duration::from_micros(200)), [1, 1, 8, 8]);
    }
}
