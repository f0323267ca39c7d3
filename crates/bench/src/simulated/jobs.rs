//! What a simulated worker answers, over all its sessions.
//!
//! The answer to a question is the question. If it is a number, the answer takes so many milliseconds. A worker keeps its answers:
//! a control node that has lost one with a session asks for it over the next one.

use super::Shared;
use bytes::Bytes;
use longshore_transport::{Head, Request, Service, Session};
use longshore_wire::ask::{Ask, More, Part};
use longshore_wire::{Code, Failure, NodeId, RequestId, class, decode, encode};
use serde::de::DeserializeOwned;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

/// The questions of one worker, and its answers.
pub(super) struct Jobs {
    shared: Arc<Shared>,
    node: NodeId,
    boot: RequestId,
    /// When each answer is ready. `None`: a control node was told that the question has never arrived.
    table: Mutex<HashMap<RequestId, Option<(Instant, Part)>>>,
    moved: Notify,
}

impl Jobs {
    pub(super) fn new(shared: Arc<Shared>, node: NodeId, boot: RequestId) -> Self {
        Self { shared, node, boot, table: Mutex::default(), moved: Notify::new() }
    }

    /// Waits until a control node says that another one owns this worker.
    pub(super) async fn moved(&self) {
        self.moved.notified().await;
    }

    /// Carries out a question, unless it was carried out before.
    fn begin(&self, job: RequestId, ask: Ask) -> Result<(Instant, Part), Failure> {
        let mut table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        let answer = table.entry(job).or_insert_with(|| {
            *self.shared.carried_out.lock().unwrap_or_else(PoisonError::into_inner).entry(self.node).or_default() += 1;
            let millis = std::str::from_utf8(&ask.body).ok().and_then(|text| text.parse().ok()).unwrap_or_default();
            Some((Instant::now() + Duration::from_millis(millis), Part::Last(ask.body)))
        });
        answer.clone().ok_or_else(|| Failure::new(Code::Conflict, "this question was reported as never asked"))
    }

    /// The answer to a question that was asked before.
    fn find(&self, more: More) -> (Instant, Part) {
        let mut table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        match table.get(&more.job) {
            Some(Some(answer)) => answer.clone(),
            None if more.boot == Some(self.boot) => {
                table.insert(more.job, None);
                (Instant::now(), Part::NeverAsked)
            }
            _ => (Instant::now(), Part::Forgotten),
        }
    }
}

impl Service for Jobs {
    fn request(&self, _: &Session, request: Request) {
        let answer = match request.class.as_str() {
            class::ASK => read(&request.body).and_then(|ask| self.begin(request.id, ask)),
            class::MORE => read(&request.body).map(|more| self.find(more)),
            class::FETCH => Err(Failure::new(Code::NotFound, "a simulated worker takes no archives")),
            // Orders are answered without being carried out.
            _ => return request.reply(Ok(Bytes::new())),
        };
        match answer {
            Ok((ready, part)) if ready > Instant::now() => request.spawn(async move {
                sleep_until(ready).await;
                Ok(encode(&part).into())
            }),
            answer => request.reply(answer.map(|(_, part)| encode(&part).into())),
        }
    }

    fn notify(&self, _: &Session, head: Head<'_>, _: Bytes) {
        if head.class == class::MOVED {
            self.moved.notify_one();
        }
    }
}

fn read<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    decode(body).map_err(|error| Failure::new(Code::Unsupported, error.to_string()))
}
