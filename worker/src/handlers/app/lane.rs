//! The worker's end of a lane: takes the jobs of one [map](longshore_wire::map), and runs each in a slot.
//!
//! ```text
//! Job ─▶ queue ── free slot ──▶ Responder ─▶ Data …, Done or Failed
//!          └─ no slot in time ─▶ back to the control node
//! ```
//!
//! A lane waits for one slot at a time, so the maps on a worker take turns. When its stream ends, its jobs are cancelled.

use super::prefetch::Prefetch;
use super::slots::{Slots, wait_for_caller};
use super::{AppHandler, ReplySink, Responder};
use crate::socket::RequestBody;
use bytes::Bytes;
use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{FutureExt as _, StreamExt as _};
use longshore_transport::Stream;
use longshore_transport::map_frames::{Backlog, Frame, FrameQueue, FrameReader};
use longshore_wire::map::{JobFailure, Kind, MAX_PAYLOAD_BYTES, MAX_WANTED_JOBS, OpenLane};
use longshore_wire::{Code, Failure, encode};
use std::collections::{HashMap, VecDeque};
use std::io;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::io::AsyncRead;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, sleep_until, timeout};

/// The chunks of bodies that a lane has in transit, for all its slots.
const WINDOW_CHUNKS: usize = 32;
/// How long an idle lane keeps its launchers, and a slot that it has waited for.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a job waits for a task that was polling a moment ago.
const TASK_TIMEOUT: Duration = Duration::from_secs(1);
/// A lane fails if no task has ever polled by then.
const FIRST_POLL_TIMEOUT: Duration = Duration::from_secs(10);

/// How a lane stands with its next slot.
enum Slot<'a> {
    /// It has told the control node of its free slots, and waits for a job.
    Offered,
    /// Like `Offered`, but the slot is kept for that job. Otherwise a map with long jobs and a full queue would always
    /// take it first.
    Reserved(OwnedSemaphorePermit),
    Awaited(BoxFuture<'a, OwnedSemaphorePermit>),
}

/// A job that has ended, with its first frame.
struct Ended {
    frame: Frame,
    result: Result<(), JobFailure>,
    duration: Duration,
}

struct Lane<'a> {
    responder: &'a Responder<'a>,
    slots: Arc<Slots>,
    timeout: Option<Duration>,
    output: &'a FrameQueue,
    queue: VecDeque<Frame>,
    running: FuturesUnordered<BoxFuture<'a, Ended>>,
    /// Feeds the running jobs that have long bodies.
    bodies: HashMap<u32, mpsc::Sender<Bytes>>,
    slot: Slot<'a>,
    /// Whether the next slot is reserved: the lane is new, or has sent jobs back.
    is_owed_slot: bool,
    prefetch: Prefetch,
    /// When a job last started, or arrived in an empty queue, or a slot was offered.
    active_at: Instant,
    is_closing: bool,
}

impl AppHandler {
    pub(in crate::handlers) async fn serve_lane(&self, open: OpenLane, stream: Stream) {
        let (reader, writer) = tokio::io::split(stream);
        let (mut frames, output) = (FrameReader::new(reader), FrameQueue::new(Backlog::default()));
        let serve = async {
            // No frame comes before the first limit, so this only notices that the caller has left.
            let prepared = tokio::select! {
                prepared = self.prepare_lane(&open) => prepared,
                _ = frames.recv() => return,
            };
            match prepared {
                Ok(responder) => {
                    let timeout = open.timeout_ms.map(Duration::from_millis);
                    let Err(failure) = Lane::new(&responder, timeout, &output).run(&mut frames).await;
                    tracing::debug!(%failure, "a lane has ended");
                }
                Err(failure) => {
                    output.push(Kind::Closing, 0, &encode(&JobFailure::from(failure).shortened()));
                    let _ = frames.recv().await;
                }
            }
        };
        tokio::select! {
            biased;
            () = serve => {}
            _ = output.write_to(writer) => {}
        }
    }

    async fn prepare_lane(&self, OpenLane { request, .. }: &OpenLane) -> Result<Responder<'_>, Failure> {
        if request.entry.is_empty()
            && timeout(FIRST_POLL_TIMEOUT, self.mailbox.wait_for_recipient(request)).await.is_err()
        {
            let message = format!("no task of app '{}' polls for requests (GET /v1/requests)", request.app);
            return Err(Failure::new(Code::NotReady, message));
        }
        self.responder(request.clone()).await
    }
}

impl<'a> Lane<'a> {
    fn new(responder: &'a Responder<'a>, timeout: Option<Duration>, output: &'a FrameQueue) -> Self {
        let mut lane = Self {
            responder,
            slots: responder.apps.slots.of(&responder.request),
            timeout,
            output,
            queue: VecDeque::new(),
            running: FuturesUnordered::new(),
            bodies: HashMap::new(),
            slot: Slot::Offered,
            is_owed_slot: true,
            prefetch: Prefetch::default(),
            active_at: Instant::now(),
            is_closing: false,
        };
        lane.await_slot();
        lane
    }

    async fn run(&mut self, frames: &mut FrameReader<impl AsyncRead + Unpin>) -> Result<!, Failure> {
        let mut sent_limit = None;
        let mut timer = pin!(sleep_until(self.deadline()));
        loop {
            if sent_limit != Some(self.prefetch.limit()) {
                sent_limit = Some(self.prefetch.limit());
                self.output.push(Kind::Limit, self.prefetch.limit(), &[]);
            }
            // A timer that fires early is only set again, which spares most jobs that work.
            if self.deadline() < timer.deadline() {
                timer.as_mut().reset(self.deadline());
            }
            let awaited = if let Slot::Awaited(permit) = &mut self.slot { Some(permit) } else { None };
            tokio::select! {
                biased;
                frame = frames.recv() => self.on_frame(frame?)?,
                Some(permit) = OptionFuture::from(awaited) => self.on_slot(permit),
                Some(ended) = self.running.next() => self.on_end(ended),
                () = &mut timer => {
                    if self.deadline() <= Instant::now() {
                        self.on_deadline();
                    }
                    timer.as_mut().reset(self.deadline());
                }
            }
        }
    }

    fn deadline(&self) -> Instant {
        self.active_at + if self.queue.is_empty() { IDLE_TIMEOUT } else { self.prefetch.return_timeout() }
    }

    fn on_deadline(&mut self) {
        self.active_at = Instant::now();
        if !self.queue.is_empty() {
            return self.return_jobs();
        }
        self.responder.idle_launchers().clear();
        // Other maps may have freed slots since the last offer.
        self.await_slot();
    }

    fn on_frame(&mut self, frame: Frame) -> Result<(), Failure> {
        let is_accepted = match frame.kind {
            // Jobs may be in transit when the limit decreases.
            Kind::Job | Kind::Begin if self.queue.len() < 4 * MAX_WANTED_JOBS as usize => {
                self.on_job(frame);
                true
            }
            Kind::Data => {
                let sent = self.bodies.get(&frame.number).map(|body| body.try_send(frame.payload));
                !matches!(sent, Some(Err(mpsc::error::TrySendError::Full(_))))
            }
            _ => false,
        };
        if is_accepted { Ok(()) } else { Err(Failure::new(Code::Invalid, "received a frame that was not asked for")) }
    }

    fn on_job(&mut self, frame: Frame) {
        self.prefetch.on_receive();
        if self.is_closing {
            return self.output.forward(&frame);
        }
        if self.queue.is_empty() {
            self.active_at = Instant::now();
        }
        self.queue.push_back(frame);
        match std::mem::replace(&mut self.slot, Slot::Offered) {
            Slot::Reserved(permit) => self.on_slot(permit),
            Slot::Offered => self.await_slot(),
            awaited @ Slot::Awaited(_) => self.slot = awaited,
        }
    }

    fn await_slot(&mut self) {
        if self.is_closing || matches!(self.slot, Slot::Awaited(_)) {
            return;
        }
        let (free_slot, Responder { apps, request, .. }) = (self.slots.acquire(), self.responder);
        let acquire = async move {
            let permit = free_slot.await;
            if request.entry.is_empty() {
                apps.mailbox.wait_for_poll(request).await;
            }
            permit
        };
        self.slot = Slot::Awaited(acquire.boxed());
    }

    fn on_slot(&mut self, permit: OwnedSemaphorePermit) {
        self.slot = Slot::Offered;
        self.active_at = Instant::now();
        if let Some(frame) = self.queue.pop_front() {
            self.prefetch.on_start(self.queue.len());
            self.is_owed_slot = false;
            self.start(frame, permit);
            return self.await_slot();
        }
        let Responder { apps, request, .. } = self.responder;
        let polls = if request.entry.is_empty() { apps.mailbox.free_polls(request).max(1) } else { usize::MAX };
        self.prefetch.on_idle(polls.min(self.slots.free_count() + 1));
        if std::mem::take(&mut self.is_owed_slot) {
            self.slot = Slot::Reserved(permit);
        }
    }

    fn start(&mut self, frame: Frame, permit: OwnedSemaphorePermit) {
        let rest = (frame.kind == Kind::Begin).then(|| self.receive_body(frame.number));
        let body = RequestBody { first: frame.payload.clone(), rest };
        let reply = JobReply { output: self.output, job: frame.number, slots: Arc::downgrade(&self.slots) };
        let (responder, timeout) = (self.responder, self.timeout);
        let mut job = async move {
            let started_at = Instant::now();
            let result = responder.respond(body, (TASK_TIMEOUT, timeout), &reply).await;
            drop(permit);
            Ended { frame, result, duration: started_at.elapsed() }
        }
        .boxed();
        // The job must claim its task's poll before the next slot counts the free ones.
        match (&mut job).now_or_never() {
            Some(ended) => self.running.push(std::future::ready(ended).boxed()),
            None => self.running.push(job),
        }
    }

    /// Returns the rest of a job's body. None of it is asked for until it is read, so the job can go back until then.
    fn receive_body(&mut self, job: u32) -> stream::BoxStream<'static, io::Result<Bytes>> {
        let window = (WINDOW_CHUNKS / Slots::count(&self.responder.request)).max(2);
        let (sender, chunks) = mpsc::channel::<Bytes>(window);
        self.bodies.insert(job, sender);
        let (output, slots) = (self.output.clone(), Arc::downgrade(&self.slots));
        let next = move |(mut chunks, credits): (mpsc::Receiver<Bytes>, usize)| {
            if !chunks.is_closed() {
                (0..credits).for_each(|_| output.push(Kind::Credit, job, &[]));
            }
            let slots = Weak::clone(&slots);
            async move {
                let chunk = wait_for_caller(&slots, chunks.recv()).await?;
                let chunk = chunk.ok_or_else(|| io::Error::other("the request was cancelled"))?;
                Ok((!chunk.is_empty()).then_some((chunk, (chunks, 1))))
            }
        };
        stream::try_unfold((chunks, window), next).boxed()
    }

    fn on_end(&mut self, Ended { frame, result, duration }: Ended) {
        self.bodies.remove(&frame.number);
        match result {
            Ok(()) => self.output.push(Kind::Done, frame.number, &[]),
            Err(failure) if failure.is_not_done() => {
                // A process that cannot start will not start for the next job either.
                if !self.responder.request.entry.is_empty() && !self.is_closing {
                    self.is_closing = true;
                    self.slot = Slot::Offered;
                    self.output.push(Kind::Closing, 0, &encode(&failure.shortened()));
                }
                self.queue.push_front(frame);
                self.return_jobs();
                return self.await_slot();
            }
            Err(failure) => self.output.push(Kind::Failed, frame.number, &encode(&failure.shortened())),
        }
        self.prefetch.on_end(duration);
        self.await_slot();
    }

    fn return_jobs(&mut self) {
        self.prefetch.on_return();
        self.is_owed_slot = true;
        // The limit goes first, or the jobs would come straight back.
        self.output.push(Kind::Limit, self.prefetch.limit(), &[]);
        while let Some(frame) = self.queue.pop_back() {
            self.output.forward(&frame);
        }
    }
}

struct JobReply<'a> {
    output: &'a FrameQueue,
    job: u32,
    slots: Weak<Slots>,
}

impl ReplySink for JobReply<'_> {
    async fn write_reply(&self, chunk: &[u8]) -> io::Result<()> {
        for part in chunk.chunks(MAX_PAYLOAD_BYTES) {
            self.output.push(Kind::Data, self.job, part);
            while !self.output.backlog().has_room() {
                wait_for_caller(&self.slots, self.output.backlog().wait_for_progress()).await?;
            }
        }
        Ok(())
    }
}
