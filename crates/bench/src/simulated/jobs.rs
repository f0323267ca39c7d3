//! The request handler of a simulated worker, shared by all its sessions.
//!
//! The response echoes the request. If the request is a number, the response is delayed by that many milliseconds. The
//! worker stores its responses, so that a control node can fetch one again over a new session.
//! An `exec` command succeeds at once, without output.

use super::Shared;
use super::machine::Machine;
use bytes::Bytes;
use longshore_transport::{Head, Request, Session, SessionHandler, Stream};
use longshore_wire::job::{ExecOutput, JobRequest, PartRequest, ResponsePart, handler};
use longshore_wire::worker::{ArchiveHead, OwnerCommand};
use longshore_wire::{Code, Failure, NodeId, RequestId, class, decode, encode};
use serde::de::DeserializeOwned;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// The request handler of one simulated worker. It stores each response by request id, so that a retry is not executed
/// twice.
pub(super) struct Jobs {
    shared: Arc<Shared>,
    lanes: Mutex<JoinSet<()>>,
    node: NodeId,
    /// Each response and the time at which it is ready. `None` marks a request that was reported as never received.
    responses: Mutex<HashMap<RequestId, Option<(Instant, ResponsePart)>>>,
    /// Signaled when the worker has a new owner.
    moved: Notify,
    pub(super) machine: Arc<Machine>,
}

impl Jobs {
    pub(super) fn new(shared: Arc<Shared>, node: NodeId) -> Self {
        Self {
            shared,
            node,
            lanes: Mutex::default(),
            responses: Mutex::default(),
            moved: Notify::new(),
            machine: Arc::default(),
        }
    }

    /// Waits for a notification that the worker has a new owner.
    pub(super) async fn moved(&self) {
        self.moved.notified().await;
    }

    /// Executes a request unless it was already executed, and returns its response.
    fn execute(&self, job: RequestId, request: JobRequest) -> Result<(Instant, ResponsePart), Failure> {
        let mut table = self.responses.lock().unwrap_or_else(PoisonError::into_inner);
        let response = table.entry(job).or_insert_with(|| {
            *self.shared.executions.lock().unwrap_or_else(PoisonError::into_inner).entry(self.node).or_default() += 1;
            if request.service == handler::EXEC {
                return Some((Instant::now(), ResponsePart::Last(encode(&ExecOutput::Exit(0)))));
            }
            let millis = std::str::from_utf8(&request.body).ok().and_then(|text| text.parse().ok()).unwrap_or_default();
            Some((Instant::now() + Duration::from_millis(millis), ResponsePart::Last(request.body)))
        });
        response.clone().ok_or_else(|| {
            Failure::new(
                Code::Conflict,
                "cannot execute the request: the worker has already reported it as never received",
            )
        })
    }

    /// Looks up the response to an earlier request, and returns it with the time at which it is ready.
    fn find(&self, poll: PartRequest) -> (Instant, ResponsePart) {
        let mut table = self.responses.lock().unwrap_or_else(PoisonError::into_inner);
        match table.get(&poll.job) {
            Some(Some(response)) => response.clone(),
            None if poll.boot == Some(self.machine.boot()) => {
                table.insert(poll.job, None);
                (Instant::now(), ResponsePart::NeverReceived)
            }
            _ => (Instant::now(), ResponsePart::Forgotten),
        }
    }
}

impl SessionHandler for Jobs {
    fn open(&self, _: &Session, _: Head<'_>, _: Bytes, stream: Stream) {
        let mut lanes = self.lanes.lock().unwrap_or_else(PoisonError::into_inner);
        while lanes.try_join_next().is_some() {}
        lanes.spawn(super::lane::serve(stream));
    }

    fn request(&self, session: &Session, request: Request) {
        let response = match request.class.as_str() {
            class::ASK => decode_body(&request.body).and_then(|body| self.execute(request.id, body)),
            class::MORE => decode_body(&request.body).map(|poll| self.find(poll)),
            class::FETCH => {
                let (machine, session) = (Arc::clone(&self.machine), session.clone());
                let head = decode_body::<ArchiveHead>(&request.body);
                return request
                    .spawn(async move { machine.fetch(&session, head?.digest).await.map(|()| encode(&true).into()) });
            }
            class::REBOOT_CHECK => return request.reply(Ok(encode(&self.machine.check_reboot()).into())),
            class::REBOOT => {
                let progress = decode_body(&request.body).map(|reboot| self.machine.reboot(&reboot));
                return request.reply(progress.map(|progress| encode(&progress).into()));
            }
            class::ORDER => {
                let obeyed = decode_body(&request.body)
                    .map(|order: OwnerCommand| self.machine.change(|tasks| tasks.obey(order.command)));
                return request.reply(obeyed.map(|()| Bytes::new()));
            }
            // Other requests are acknowledged but not executed.
            _ => return request.reply(Ok(Bytes::new())),
        };
        match response {
            Ok((ready, part)) if ready > Instant::now() => request.spawn(async move {
                sleep_until(ready).await;
                Ok(encode(&part).into())
            }),
            response => request.reply(response.map(|(_, part)| encode(&part).into())),
        }
    }

    fn notify(&self, _: &Session, head: Head<'_>, _: Bytes) {
        if head.class == class::MOVED {
            self.moved.notify_one();
        }
    }
}

fn decode_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    decode(body).map_err(|error| Failure::new(Code::Unsupported, error.to_string()))
}
