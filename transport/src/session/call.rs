//! Outbound requests (calls) and notifications.
//!
//! A failed call has the outcome `not_done` only if the request was certainly never sent, or the peer reports that.

use super::shared::Shared;
use super::state::State;
use super::violation::Violation;
use super::{Head, Request};
use bytes::Bytes;
use longshore_wire::frame::{Kind, MAX_MESSAGE_BYTES};
use longshore_wire::{Code, Failure, Outcome};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// Maximum timeout of a request, which is the largest value that fits in its frame.
const MAX_REQUEST_TIMEOUT: Duration = Duration::from_millis(u32::MAX as u64);

/// Receives the result of a call.
pub(super) enum Caller {
    /// A task of this node, which waits in [`Shared::request`].
    Local(oneshot::Sender<Result<Bytes, Failure>>),
    /// The peer of another session.
    Forwarded(Box<dyn ForwardedRequest>),
}

impl Caller {
    /// Delivers the result. It may lock any session, so none must be locked.
    pub(super) fn complete(self, reply: Result<Bytes, Failure>) {
        match self {
            Self::Local(sender) => drop(sender.send(reply)),
            Self::Forwarded(request) => request.complete(reply),
        }
    }
}

/// A request together with the handler of its failure. Unlike a closure it lends the request, so that the frame is
/// encoded without a copy of the class and the body.
pub(super) trait ForwardedRequest: Send {
    fn request(&self) -> &Request;

    /// Relays a reply, or passes a failure to the handler.
    fn complete(self: Box<Self>, reply: Result<Bytes, Failure>);
}

/// An outbound request that is waiting for its reply.
pub(super) struct Call {
    pub(super) deadline: Instant,
    /// The number of the write batch that contains the request's frame, which shows whether the request may have been
    /// sent.
    pub(super) batch: u64,
    pub(super) caller: Caller,
}

impl Shared {
    /// Sends a request and waits for the reply. Implements [`Session::request`](super::Session::request).
    pub(super) async fn request(
        self: &Arc<Self>,
        head: Head<'_>,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, Failure> {
        check_size(&head, &body)?;
        let now = Instant::now();
        let deadline = now + timeout.min(MAX_REQUEST_TIMEOUT);
        let (sender, receiver) = oneshot::channel();
        let enqueue = |state: &mut State, now| {
            let id = state.push_request(&head, &body, deadline.saturating_duration_since(now));
            self.add_call(state, id, deadline, Caller::Local(sender));
            id
        };
        // The queue usually has capacity, and then the request needs no timer.
        let queued = self.with_state(|state| {
            let can_send = state.close_info.is_none() && state.has_capacity(body.len());
            if can_send { Ok(enqueue(state, now)) } else { Err(enqueue) }
        });
        let call = match queued {
            Ok(call) => call,
            Err(enqueue) => {
                let wait = self.with_queue_capacity(body.len(), |state| Ok(enqueue(state, Instant::now())));
                // Boxed to keep the future of every request small.
                Box::pin(timeout_at(deadline, wait)).await.map_err(|_| self.timeout_failure(Outcome::NotDone))??
            }
        };
        let mut guard = CancelOnDrop { shared: self, call: Some(call) };
        let reply = receiver.await;
        guard.call = None;
        reply.unwrap_or_else(|_| Err(self.with_state(|state| self.closed_failure(state, Outcome::Unknown))))
    }

    /// Sends another session's request without waiting. It is completed either immediately or from another task.
    /// Returns the id of the call if it was queued.
    pub(super) fn forward(&self, forwarded: Box<dyn ForwardedRequest>) -> Option<u32> {
        let now = Instant::now();
        let result = self.with_state(|state| {
            let request = forwarded.request();
            if let Err(failure) = self.check_forward(state, request, now) {
                return Err((forwarded, failure));
            }
            let deadline = request.deadline.min(now + MAX_REQUEST_TIMEOUT);
            let id = state.push_request(&request.head(), &request.body, deadline - now);
            self.add_call(state, id, deadline, Caller::Forwarded(forwarded));
            Ok(id)
        });
        match result {
            Ok(id) => Some(id),
            Err((forwarded, failure)) => {
                forwarded.complete(Err(failure));
                None
            }
        }
    }

    /// Checks that a request can be queued without waiting.
    fn check_forward(&self, state: &State, request: &Request, now: Instant) -> Result<(), Failure> {
        check_size(&request.head(), &request.body)?;
        if request.deadline <= now {
            return Err(self.timeout_failure(Outcome::NotDone));
        }
        if state.close_info.is_some() {
            return Err(self.closed_failure(state, Outcome::NotDone));
        }
        if state.is_busy() {
            return Err(Failure::new(Code::Busy, format!("the send queue to {self} is full; try again later")));
        }
        Ok(())
    }

    /// Registers the call whose frame has just been queued.
    fn add_call(&self, state: &mut State, id: u32, deadline: Instant, caller: Caller) {
        state.calls.insert(id, Call { deadline, batch: state.write_batch_number, caller });
        if deadline < state.driver_wakes_at {
            state.driver_wakes_at = deadline;
            self.driver_notify.notify_one();
        }
    }

    /// Removes an outbound request from the table and sends the peer a cancellation for it.
    pub(super) fn cancel(&self, call: u32) {
        let cancelled = self.with_state(|state| {
            let cancelled = state.calls.remove(&call);
            if cancelled.is_some() {
                state.push(Kind::Cancel, call, &[]);
            }
            cancelled
        });
        // Drop the call outside the lock, because it may hold a request of another session.
        drop(cancelled);
    }

    /// Cancels the calls whose deadline has passed, and fails them with a timeout.
    pub(super) fn expire_overdue_calls(&self, now: Instant) {
        let overdue = self.with_state(|state| {
            let overdue: Vec<(u32, Call)> = state.calls.extract_if(|_, call| call.deadline <= now).collect();
            for (id, _) in &overdue {
                state.push(Kind::Cancel, *id, &[]);
            }
            overdue
        });
        for (_, call) in overdue {
            call.caller.complete(Err(self.timeout_failure(Outcome::Unknown)));
        }
    }

    fn timeout_failure(&self, outcome: Outcome) -> Failure {
        Failure { code: Code::Timeout, message: format!("timed out waiting for a reply from {self}"), outcome }
    }

    /// Queues a one-way message. Implements [`Session::notify`](super::Session::notify).
    pub(super) async fn notify(&self, head: Head<'_>, body: Bytes) -> Result<(), Failure> {
        check_size(&head, &body)?;
        self.with_queue_capacity(body.len(), |state| {
            state.push_message(Kind::Notify, 0, None, &head, &body);
            Ok(())
        })
        .await
    }

    /// Completes a call with the peer's reply.
    ///
    /// # Errors
    /// Fails if no call ever had this id.
    pub(super) fn on_reply(&self, id: u32, reply: Result<Bytes, Failure>) -> Result<(), Violation> {
        let call = self.with_state(|state| match state.calls.remove(&id) {
            None => state.check_id_was_used(id).map(|()| None),
            call => Ok(call),
        })?;
        if let Some(call) = call {
            call.caller.complete(reply);
        }
        Ok(())
    }
}

impl State {
    /// Queues the frame of a request, and returns its id.
    fn push_request(&mut self, head: &Head<'_>, body: &[u8], timeout: Duration) -> u32 {
        let id = self.new_id();
        // Round up, so that the peer does not time out before the caller does.
        let timeout = u32::try_from(timeout.as_nanos().div_ceil(1_000_000)).unwrap_or(u32::MAX);
        self.push_message(Kind::Request, id, Some(timeout), head, body);
        id
    }
}

/// Cancels the call when the caller's future is dropped.
struct CancelOnDrop<'a> {
    shared: &'a Shared,
    /// The id of the outbound request to cancel, or `None` if there is nothing to cancel.
    call: Option<u32>,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(call) = self.call {
            self.shared.cancel(call);
        }
    }
}

/// Rejects a message that does not fit in a frame.
pub(super) fn check_size(head: &Head<'_>, body: &[u8]) -> Result<(), Failure> {
    if head.class.is_empty() || head.class.len() > usize::from(u8::MAX) {
        return Err(Failure::new(Code::Invalid, "the class name of a message must be 1 to 255 bytes long"));
    }
    // Allow 4 bytes for the timeout of a request.
    let length = 4 + head.length() + body.len();
    if length > MAX_MESSAGE_BYTES {
        let message = format!("cannot send a message of {length} bytes: the limit is {MAX_MESSAGE_BYTES} bytes");
        return Err(Failure::new(Code::TooLarge, message));
    }
    Ok(())
}
