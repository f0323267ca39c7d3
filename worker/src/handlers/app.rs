//! Requests to apps. Each is handled either by a process that is started for it, or by a running task that polls its
//! app socket.

mod lane;
mod pipe;
mod prefetch;
mod process;
mod slots;

use super::jobs::JobOutput;
use crate::socket::{Mailbox, RequestBody};
use crate::tasks::archives::Archives;
use crate::tasks::{ActiveLauncher, Supervisor};
use longshore_wire::job::{AppRequest, JobRequest};
use longshore_wire::map::JobFailure;
use longshore_wire::{Code, Failure, decode};
use slots::SlotTable;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// A request to a named worker fails this long before its job's timeout, which would say less about the outcome.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(50);

/// Passes requests to apps.
pub(super) struct AppHandler {
    pub(super) tasks: Supervisor,
    archives: Arc<Archives>,
    /// The queue through which running tasks receive requests.
    mailbox: Mailbox,
    slots: SlotTable,
}

/// Takes the chunks of a reply.
trait ReplySink: Sync {
    fn write_reply(&self, chunk: &[u8]) -> impl Future<Output = io::Result<()>> + Send;
}

impl ReplySink for JobOutput {
    async fn write_reply(&self, chunk: &[u8]) -> io::Result<()> {
        self.write(chunk).await;
        Ok(())
    }
}

/// Answers requests that differ only in their bodies.
struct Responder<'a> {
    apps: &'a AppHandler,
    request: Arc<AppRequest>,
    idle_launchers: Mutex<Vec<ActiveLauncher>>,
    /// Keeps the archive of a request process in the cache.
    _pin: Option<Arc<()>>,
}

impl AppHandler {
    pub(super) fn new(tasks: Supervisor, archives: Arc<Archives>, mailbox: Mailbox) -> Self {
        Self { tasks, archives, mailbox, slots: SlotTable::default() }
    }

    /// Answers a request that names this worker. It waits for a slot only if the app has set their number.
    pub(super) async fn run(&self, job_request: &JobRequest, output: &JobOutput) -> Result<(), Failure> {
        let mut request: AppRequest =
            decode(&job_request.body).map_err(|error| Failure::new(Code::Unsupported, error.to_string()))?;
        let limit = Duration::from_millis(job_request.timeout_ms);
        let deadline = Instant::now() + limit - TIMEOUT_MARGIN.min(limit / 10);
        let body = RequestBody { first: std::mem::take(&mut request.body).into(), rest: None };
        let slots = request.slots.map(|_| self.slots.of(&request));
        let _slot = match &slots {
            Some(slots) => Some(timeout_at(deadline, slots.acquire()).await.map_err(|_| {
                Failure::new(Code::Timeout, format!("{}/{} had no free slot in time", request.app, request.name))
            })?),
            None => None,
        };
        let responder = self.responder(request).await?;
        let remaining = deadline.saturating_duration_since(Instant::now());
        let task_timeout = responder.request.entry.is_empty().then_some(remaining);
        responder.respond(body, (remaining, task_timeout), output).await.map_err(|failed| failed.failure)
    }

    /// Downloads the app, if a process answers the request.
    async fn responder(&self, request: AppRequest) -> Result<Responder<'_>, Failure> {
        let pin = (!request.entry.is_empty()).then(|| self.archives.pin(request.digest));
        if pin.is_some() {
            self.archives.fetch(request.digest, request.size).await?;
        }
        Ok(Responder { apps: self, request: Arc::new(request), idle_launchers: Mutex::default(), _pin: pin })
    }
}

impl Responder<'_> {
    /// Runs one request. The durations are how long it may wait for a task, and how long it may take.
    async fn respond(
        &self,
        body: RequestBody,
        (max_wait, limit): (Duration, Option<Duration>),
        reply: &impl ReplySink,
    ) -> Result<(), JobFailure> {
        let is_for_task = self.request.entry.is_empty();
        let work = async {
            if !is_for_task {
                return self.run_process(body, reply).await;
            }
            let max_wait = limit.map_or(max_wait, |limit| limit.min(max_wait));
            let mut pending = self.apps.mailbox.send_request(&self.request, body, max_wait).await?;
            while let Some(chunk) = pending.next_chunk().await? {
                reply.write_reply(&chunk).await.map_err(|error| Failure::unknown(Code::Timeout, error.to_string()))?;
            }
            Ok(())
        };
        let Some(limit) = limit else { return work.await };
        timeout(limit, work).await.unwrap_or_else(|_| {
            let ending = if is_for_task { "; its task may still be working on it" } else { " and was stopped" };
            let message = format!("the request timed out after {:.1} s{ending}", limit.as_secs_f32());
            Err(Failure::unknown(Code::Timeout, message).into())
        })
    }

    async fn run_process(&self, body: RequestBody, reply: &impl ReplySink) -> Result<(), JobFailure> {
        let idle = self.idle_launchers().pop();
        let mut active = match idle {
            Some(active) => active,
            None => self.apps.tasks.start_launcher(&self.request).await?,
        };
        let exit = process::run(&mut active.launcher, body, reply).await?;
        self.idle_launchers().push(active);
        exit.into_result(&self.request)
    }

    fn idle_launchers(&self) -> MutexGuard<'_, Vec<ActiveLauncher>> {
        self.idle_launchers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
