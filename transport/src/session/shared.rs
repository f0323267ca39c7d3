//! The data shared by a session's tasks and handles: the lock around its state, and the close logic.

use super::SessionOptions;
use super::call::Call;
use super::close_info::CloseInfo;
use super::data_queue::DataQueue;
use super::state::{Output, State, is_after};
use crate::handshake::Peer;
use longshore_spawn::TaskTracker;
use longshore_wire::{Code, Failure, Outcome};
use std::fmt;
use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

/// Capacity of the queue of outgoing data frames. The writers of all streams acquire it in FIFO order.
const DATA_QUEUE_BYTES: usize = 256 * 1024;

/// Tracks the tasks of all sessions.
pub(super) static TASKS: LazyLock<TaskTracker> = LazyLock::new(TaskTracker::new);

/// The part of a session that its tasks and handles share.
pub(super) struct Shared {
    pub(super) peer: Peer,
    pub(super) options: SessionOptions,
    pub(super) started: Instant,
    /// The number of live [`Session`](super::Session) handles.
    pub(super) handles: AtomicU32,
    /// The bytes read from and written to the link, including those of incomplete frames. Wraps around.
    pub(super) link_bytes: AtomicU32,
    /// Free capacity of the data queue, one permit per byte.
    pub(super) data_permits: Arc<Semaphore>,
    /// Wakes the writer when there is output.
    pub(super) writer_notify: Notify,
    /// Wakes the driver when there is an earlier deadline or the session closes.
    pub(super) driver_notify: Notify,
    /// Notified when the control queue has capacity again, or the session closes.
    state_changed: Notify,
    state: Mutex<State>,
}

/// Describes the peer, for use in messages.
impl fmt::Display for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Peer { role, node, carrier, .. } = &self.peer;
        match self.peer.remote {
            Some(remote) => write!(f, "{role} {node} at {remote}"),
            None => write!(f, "{role} {node} ({carrier})"),
        }
    }
}

/// How a session is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CloseMode {
    /// Flush the queued messages and send a goodbye before closing the link.
    Graceful,
    /// The peer closed the session with a goodbye frame. The field is the id of the last request that the peer
    /// accepted.
    ByPeer(u32),
    /// The link failed, or is closed immediately.
    Abort,
}

impl Shared {
    pub(super) fn new(peer: Peer, is_client: bool, options: SessionOptions) -> Self {
        let now = Instant::now();
        Self {
            peer,
            options,
            started: now,
            handles: AtomicU32::new(0),
            link_bytes: AtomicU32::new(0),
            data_permits: Arc::new(Semaphore::new(DATA_QUEUE_BYTES)),
            writer_notify: Notify::new(),
            driver_notify: Notify::new(),
            state_changed: Notify::new(),
            state: Mutex::new(State::new(now, is_client)),
        }
    }

    pub(super) fn count_link_bytes(&self, bytes: usize) {
        self.link_bytes.fetch_add(u32::try_from(bytes).unwrap_or(u32::MAX), Ordering::Relaxed);
    }

    /// Runs `change` with the state locked, then wakes the affected tasks after releasing the lock.
    pub(super) fn with_state<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut state);
        self.unlock(state);
        result
    }

    /// The part of [`with_state`](Self::with_state) that is not generic, so that it is compiled once.
    #[inline(never)]
    fn unlock(&self, mut state: MutexGuard<'_, State>) {
        state.update_memory_charge(&self.options.memory, self.peer.node, 0);
        let wake_writer = state.wake_writer();
        // Only streams have wakers, and dropping even an empty vector shows in the profile of requests.
        let wakers = if state.wakers.is_empty() { None } else { Some(std::mem::take(&mut state.wakers)) };
        let overflowed = state.is_overflowed();
        drop(state);
        if wake_writer {
            self.writer_notify.notify_one();
        }
        if let Some(wakers) = wakers {
            wakers.into_iter().for_each(Waker::wake);
        }
        if overflowed {
            let message = format!("the send queue overflowed because {self} does not read from the connection");
            self.close(Failure::new(Code::Unavailable, message).into(), CloseMode::Abort);
        }
    }

    /// Waits until `check` returns a value. It is retried when the control queue has capacity or the session closes.
    async fn wait_for<T>(&self, mut check: impl FnMut(&mut State) -> Option<T>) -> T {
        // The first check usually succeeds, and registering for a notification takes another lock.
        if let Some(value) = self.with_state(&mut check) {
            return value;
        }
        loop {
            let mut state_changed = pin!(self.state_changed.notified());
            state_changed.as_mut().enable();
            if let Some(value) = self.with_state(&mut check) {
                return value;
            }
            state_changed.await;
        }
    }

    /// Runs `change` as soon as the control queue has capacity for a message with a body of `length` bytes.
    pub(super) async fn with_queue_capacity<T>(
        &self,
        length: usize,
        change: impl FnOnce(&mut State) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut change = Some(change);
        let check = |state: &mut State| {
            if state.close_info.is_some() {
                return Some(Err(self.closed_failure(state, Outcome::NotDone)));
            }
            if !state.has_capacity(length) {
                return None;
            }
            let change = change.take()?;
            Some(change(state))
        };
        self.wait_for(check).await
    }

    /// Takes the next output for the writer. Control frames are moved into `control`, which must be empty.
    pub(super) fn take_output(&self, control: &mut Vec<u8>) -> Output {
        let (output, had_capacity) = self.with_state(|state| {
            let had_capacity = state.has_capacity(usize::MAX);
            (state.take_output(control), had_capacity)
        });
        if !had_capacity {
            self.state_changed.notify_waiters();
        }
        output
    }

    /// Closes the session. Only the first reason is recorded, but a later call can still abort a graceful close.
    pub(super) fn close(&self, close_info: CloseInfo, mode: CloseMode) {
        let (calls, inbound_requests) = self.with_state(|state| {
            let is_first = state.close_info.is_none();
            if is_first && mode == CloseMode::Graceful {
                state.push_goodbye(&close_info.encode_goodbye(state.last_peer_id));
            }
            // Calls that are still queued were certainly not sent, unless a graceful close flushes the queue.
            let first_unsent_batch = if mode == CloseMode::Graceful { u64::MAX } else { state.write_batch_number };
            state.data = DataQueue::default();
            if mode != CloseMode::Graceful {
                state.drop_queued();
                state.is_aborted = true;
            }
            if !is_first {
                return Default::default();
            }
            state.close_info = Some(close_info);
            state.inbound_body_bytes = 0;
            let failure = self.closed_failure(state, Outcome::Unknown);
            for entry in state.streams.values_mut() {
                state.wakers.extend(entry.on_session_closed(&failure));
            }
            let outcome = |id, call: &Call| match mode {
                _ if call.batch >= first_unsent_batch => Outcome::NotDone,
                CloseMode::ByPeer(last_accepted) if is_after(id, last_accepted) => Outcome::NotDone,
                _ => Outcome::Unknown,
            };
            let calls = std::mem::take(&mut state.calls).into_iter();
            let calls: Vec<_> = calls.map(|(id, call)| (outcome(id, &call), call)).collect();
            (calls, std::mem::take(&mut state.inbound_requests))
        });
        self.data_permits.close();
        self.state_changed.notify_waiters();
        self.driver_notify.notify_one();
        for request in inbound_requests.into_values() {
            request.cancel();
        }
        for (outcome, call) in calls {
            let failure = self.with_state(|state| self.closed_failure(state, outcome));
            call.caller.complete(Err(failure));
        }
    }

    /// Marks the session as fully closed. Called once the link is released and all tasks have stopped.
    pub(super) fn finalize(&self) {
        let message = format!("the background tasks of the session with {self} stopped unexpectedly");
        self.close(Failure::new(Code::Internal, message).into(), CloseMode::Abort);
        self.with_state(|state| {
            state.is_finalized = true;
            tracing::debug!(peer = %self, ending = ?state.close_info, "session closed");
        });
        self.state_changed.notify_waiters();
    }

    /// Resolves after [`finalize`](Self::finalize).
    pub(super) async fn closed(&self) -> CloseInfo {
        self.wait_for(|state| if state.is_finalized { state.close_info.clone() } else { None }).await
    }

    /// Returns the failure that callers get from a closed session.
    pub(super) fn closed_failure(&self, state: &State, outcome: Outcome) -> Failure {
        let reason = state.close_info.as_ref().map_or("", |close_info| &close_info.reason.message);
        let message = format!("the session with {self} is closed: {reason}");
        Failure { code: Code::Unavailable, message, outcome }
    }
}
