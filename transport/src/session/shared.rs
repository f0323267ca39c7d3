//! The data shared by a session's tasks and handles: the lock around its state, and the close logic.

use super::SessionOptions;
use super::call::Call;
use super::ending::Ending;
use super::state::{Output, State, is_after};
use crate::handshake::Peer;
use longshore_wire::{Code, Failure, Outcome};
use std::collections::BTreeMap;
use std::fmt;
use std::pin::pin;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

/// Capacity of the queue of outgoing data frames. The writers of all streams acquire it in FIFO order.
const DATA_ROOM: usize = 256 * 1024;

/// Tracks the tasks of all sessions.
pub(super) static TASKS: LazyLock<TaskTracker> = LazyLock::new(TaskTracker::new);

/// The part of a session that its tasks and handles share.
pub(super) struct Shared {
    pub(super) peer: Peer,
    pub(super) options: SessionOptions,
    pub(super) started: Instant,
    /// The number of live [`Session`](super::Session) handles.
    pub(super) handles: AtomicUsize,
    /// Free capacity of the data queue, one permit per byte.
    pub(super) data_room: Arc<Semaphore>,
    /// Wakes the writer when there is output.
    pub(super) write: Notify,
    /// Wakes the driver when there is an earlier deadline or the session closes.
    pub(super) keep: Notify,
    /// Notified when the control queue has capacity again, or the session closes.
    changed: Notify,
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
pub(super) enum Farewell {
    /// Flush the queued messages and send a goodbye before closing the link.
    Say,
    /// The peer sent a goodbye, with the id of the last request that it accepted.
    Heard(u32),
    /// The link failed, or is closed immediately.
    Cut,
}

impl Shared {
    pub(super) fn new(peer: Peer, client: bool, options: SessionOptions) -> Self {
        let now = Instant::now();
        Self {
            peer,
            options,
            started: now,
            handles: AtomicUsize::new(0),
            data_room: Arc::new(Semaphore::new(DATA_ROOM)),
            write: Notify::new(),
            keep: Notify::new(),
            changed: Notify::new(),
            state: Mutex::new(State::new(now, client)),
        }
    }

    /// Runs `change` with the state locked, then wakes the affected tasks after releasing the lock.
    pub(super) fn with<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut state);
        state.count(&self.options.memory, self.peer.node, 0);
        let wake_writer = state.wake_writer();
        let wakers = std::mem::take(&mut state.wakers);
        let unread = state.is_unread();
        drop(state);
        if wake_writer {
            self.write.notify_one();
        }
        for waker in wakers {
            waker.wake();
        }
        if unread {
            let message = format!("{self} does not read from the connection, and the send queue overflowed");
            self.end(Failure::new(Code::Unavailable, message).into(), Farewell::Cut);
        }
        result
    }

    /// Waits until `check` returns a value. It is retried when the control queue has capacity or the session closes.
    async fn wait_for<T>(&self, mut find: impl FnMut(&mut State) -> Option<T>) -> T {
        loop {
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            if let Some(found) = self.with(&mut find) {
                return found;
            }
            changed.await;
        }
    }

    /// Runs `change` as soon as the control queue has capacity for a message with a body of `length` bytes.
    pub(super) async fn with_room<T>(
        &self,
        length: usize,
        change: impl FnOnce(&mut State) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut change = Some(change);
        let find = |state: &mut State| {
            if state.ending.is_some() {
                return Some(Err(self.lost(state, Outcome::NotDone)));
            }
            if !state.has_room(length) {
                return None;
            }
            let change = change.take()?;
            Some(change(state))
        };
        self.wait_for(find).await
    }

    /// Takes the next output for the writer. Control frames are moved into `control`, which must be empty.
    pub(super) fn take_output(&self, control: &mut Vec<u8>) -> Output {
        let (output, had_room) = self.with(|state| {
            let had_room = state.has_room(usize::MAX);
            (state.take_output(control), had_room)
        });
        if !had_room {
            self.changed.notify_waiters();
        }
        output
    }

    /// Closes the session. Only the first reason is recorded, but a later call can still abort a graceful close.
    pub(super) fn end(&self, ending: Ending, farewell: Farewell) {
        let (calls, served) = self.with(|state| {
            let first = state.ending.is_none();
            if first && farewell == Farewell::Say {
                state.push_goodbye(&ending.goodbye(state.last_seen));
            }
            // Calls that are still queued were certainly not sent, unless a graceful close flushes the queue.
            let unsent = if farewell == Farewell::Say { u64::MAX } else { state.batch };
            state.data.clear();
            if farewell != Farewell::Say {
                state.drop_queued();
                state.cut = true;
            }
            if !first {
                return (Vec::new(), BTreeMap::new());
            }
            state.ending = Some(ending);
            state.bodies = 0;
            let failure = self.lost(state, Outcome::Unknown);
            for entry in state.streams.values_mut() {
                state.wakers.extend(entry.end(&failure));
            }
            let outcome = |id, call: &Call| match farewell {
                _ if call.batch >= unsent => Outcome::NotDone,
                Farewell::Heard(last) if is_after(id, last) => Outcome::NotDone,
                _ => Outcome::Unknown,
            };
            let calls = std::mem::take(&mut state.calls).into_iter();
            let calls = calls.map(|(id, call)| (outcome(id, &call), call)).collect();
            (calls, std::mem::take(&mut state.served))
        });
        self.data_room.close();
        self.changed.notify_waiters();
        self.keep.notify_one();
        for request in served.into_values() {
            request.stop();
        }
        for (outcome, call) in calls {
            let failure = self.with(|state| self.lost(state, outcome));
            (call.done)(Err(failure));
        }
    }

    /// Marks the session as fully closed. Called once the link is released and all tasks have stopped.
    pub(super) fn finish(&self) {
        let message = format!("the tasks of the session with {self} have stopped");
        self.end(Failure::new(Code::Internal, message).into(), Farewell::Cut);
        self.with(|state| {
            state.is_over = true;
            tracing::debug!(peer = %self, ending = ?state.ending, "session closed");
        });
        self.changed.notify_waiters();
    }

    /// Resolves after [`finish`](Self::finish).
    pub(super) async fn closed(&self) -> Ending {
        self.wait_for(|state| if state.is_over { state.ending.clone() } else { None }).await
    }

    /// Returns the failure that callers get from a closed session.
    pub(super) fn lost(&self, state: &State, outcome: Outcome) -> Failure {
        let reason = state.ending.as_ref().map_or("", |ending| &ending.reason.message);
        let message = format!("the session with {self} is closed: {reason}");
        Failure { code: Code::Unavailable, message, outcome }
    }
}
