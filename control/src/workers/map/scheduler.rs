//! Decides which worker gets each job of a map. It does no IO: it queues frames, and is told the time.
//!
//! - The caller is asked for as many jobs as the workers take, and one more. That one shows that it has more work.
//! - While a job waits, the number of lanes doubles. A single request thus opens one lane in a fleet of any size.
//! - A job goes to the worker that takes one and has the fewest. A repeated job avoids the worker on which it failed.

use super::targets::Pool;
use longshore_api::requests::JobError;
use longshore_http::convert;
use longshore_transport::map_frames::{Backlog, Frame, FrameQueue};
use longshore_wire::map::{JobFailure, Kind, MAX_WANTED_JOBS, OpenLane};
use longshore_wire::{Code, Digest, Failure, NodeId, Outcome, decode};
use rand::seq::SliceRandom as _;
use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// New lanes have this long to take a job, before more are opened.
const OPEN_DELAY: Duration = Duration::from_millis(250);
/// The pause after a lane has failed, before its worker gets a new one.
const REOPEN_DELAY: Duration = Duration::from_secs(1);
/// A map fails if no worker has been available for this long. A partition's lease expires within it by default.
const MAX_OUTAGE: Duration = Duration::from_secs(90);
/// A map without jobs closes its lanes after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Bounds `failed_on`, whose entries stay if the caller does not retry the job.
const MAX_FAILED_JOBS: usize = 16 * 1024;

type LaneId = u64;

/// A lane for which a stream must be opened.
pub(super) struct NewLane {
    pub(super) id: LaneId,
    pub(super) worker: NodeId,
    pub(super) open: OpenLane,
    pub(super) queue: FrameQueue,
}

struct Lane {
    worker: NodeId,
    name: String,
    queue: FrameQueue,
    /// The total number of jobs that the worker takes, and that it was sent.
    limit: u32,
    sent: u32,
    /// The jobs that the worker has.
    jobs: HashSet<u32>,
    /// A retired lane gets no more jobs, and ends with its last one.
    is_retired: bool,
}

impl Lane {
    /// How many more jobs it takes.
    fn room(&self) -> u32 {
        let room = self.limit.wrapping_sub(self.sent).cast_signed();
        if self.is_retired { 0 } else { room.max(0).cast_unsigned().min(MAX_WANTED_JOBS) }
    }
}

pub(super) struct Scheduler {
    caller: FrameQueue,
    lane_backlog: Backlog,
    max_wait: Option<Duration>,
    pool: Result<Pool, Failure>,
    /// The workers of the pool without a lane, in random order.
    unopened: Vec<NodeId>,
    lanes: HashMap<LaneId, Lane>,
    next_lane: LaneId,
    /// The lanes that have not answered yet, and when the last one was opened.
    opening: (HashSet<LaneId>, Instant),
    /// The lanes with room, by their number of jobs.
    by_load: BTreeSet<(usize, LaneId)>,
    /// The room of all lanes.
    room: u32,
    /// When and why a worker's last lane has failed.
    refusals: HashMap<NodeId, (Instant, Failure)>,
    /// The number of jobs that the caller may still send.
    wanted: u32,
    waiting: VecDeque<Frame>,
    placed: HashMap<u32, LaneId>,
    failed_on: HashMap<u32, NodeId>,
    /// When a job last ended, or none was there.
    progress_at: Instant,
    /// When a worker was last available, or none was needed.
    available_at: Instant,
    /// When a job was last there.
    busy_at: Instant,
    keep_alive_at: Instant,
}

impl Scheduler {
    pub(super) fn new(caller: FrameQueue, lane_backlog: Backlog, max_wait: Option<Duration>, now: Instant) -> Self {
        Self {
            caller,
            lane_backlog,
            max_wait,
            pool: Err(no_worker_failure()),
            unopened: Vec::new(),
            lanes: HashMap::new(),
            next_lane: 0,
            opening: (HashSet::new(), now),
            by_load: BTreeSet::new(),
            room: 0,
            refusals: HashMap::new(),
            wanted: 0,
            waiting: VecDeque::new(),
            placed: HashMap::new(),
            failed_on: HashMap::new(),
            progress_at: now,
            available_at: now,
            busy_at: now,
            keep_alive_at: now,
        }
    }

    pub(super) fn digest(&self) -> Option<Digest> {
        Some(self.pool.as_ref().ok()?.open.request.digest)
    }

    /// Replaces the pool, and retires the lanes that do not belong to the new one.
    pub(super) fn retarget(&mut self, pool: Result<Pool, Failure>) {
        let is_same_request = self.pool.as_ref().ok().map(|it| &it.open) == pool.as_ref().ok().map(|it| &it.open);
        let stays = |worker: &NodeId| is_same_request && pool.as_ref().is_ok_and(|it| it.workers.contains_key(worker));
        self.refusals.retain(|worker, _| stays(worker));
        for id in Vec::from_iter(self.lanes.iter().filter(|(_, lane)| !stays(&lane.worker)).map(|(id, _)| *id)) {
            self.update_lane(id, |lane| lane.is_retired = true);
        }
        let open = HashSet::<NodeId>::from_iter(self.lanes.values().filter(|it| !it.is_retired).map(|it| it.worker));
        let workers = pool.iter().flat_map(|pool| pool.workers.keys());
        self.unopened = workers.filter(|worker| !open.contains(worker)).copied().collect();
        self.unopened.shuffle(&mut rand::rng());
        self.pool = pool;
        self.dispatch();
    }

    /// # Errors
    /// Fails if the caller has broken the protocol.
    pub(super) fn on_caller_frame(&mut self, frame: Frame) -> Result<(), Failure> {
        match frame.kind {
            Kind::Job | Kind::Begin if self.wanted > 0 => {
                let job = frame.number;
                if self.placed.contains_key(&job) || self.waiting.iter().any(|other| other.number == job) {
                    return Err(Failure::new(Code::Invalid, format!("job {job} has not ended yet")));
                }
                self.wanted -= 1;
                self.waiting.push_back(frame);
                self.dispatch();
            }
            // The job may have ended before its body.
            Kind::Data => {
                if let Some(lane) = self.placed.get(&frame.number).and_then(|id| self.lanes.get(id)) {
                    lane.queue.forward(&frame);
                }
            }
            kind => return Err(unexpected_failure(kind)),
        }
        Ok(())
    }

    /// # Errors
    /// Fails if the worker has broken the protocol, as with a frame about another worker's job.
    pub(super) fn on_lane_frame(&mut self, id: LaneId, frame: Frame, now: Instant) -> Result<(), Failure> {
        let Frame { kind, number, .. } = frame;
        let is_about_job = !matches!(kind, Kind::Limit | Kind::Closing);
        let lane = self.lanes.get(&id).filter(|lane| !is_about_job || lane.jobs.contains(&number));
        let lane = lane.ok_or_else(|| unexpected_failure(kind))?;
        let worker = lane.worker;
        let read_failure = || decode(&frame.payload).map(JobFailure::shortened).map_err(|_| unexpected_failure(kind));
        match kind {
            Kind::Data | Kind::Credit => {
                self.caller.forward(&frame);
                return Ok(());
            }
            Kind::Limit => {
                if !lane.is_retired && self.opening.0.remove(&id) {
                    self.refusals.remove(&worker);
                }
                self.update_lane(id, |lane| lane.limit = number);
            }
            Kind::Closing => {
                self.refusals.insert(worker, (now, about_worker(&lane.name, read_failure()?.failure)));
                self.update_lane(id, |lane| lane.is_retired = true);
            }
            Kind::Done => {
                self.caller.push(Kind::Done, number, lane.name.as_bytes());
                self.failed_on.remove(&number);
                (self.progress_at, self.busy_at) = (now, now);
            }
            Kind::Failed => {
                let name = lane.name.clone();
                self.fail(number, (worker, name), read_failure()?, now);
            }
            Kind::Job | Kind::Begin => self.waiting.push_front(frame),
            Kind::Want => return Err(unexpected_failure(kind)),
        }
        if is_about_job {
            self.placed.remove(&number);
            self.update_lane(id, |lane| _ = lane.jobs.remove(&number));
        }
        self.dispatch();
        Ok(())
    }

    /// Fails the jobs of a lane whose stream has ended. Any of them may have run.
    pub(super) fn on_lane_end(&mut self, id: LaneId, reason: Option<Failure>, now: Instant) {
        let was_retired = self.lanes.get(&id).is_none_or(|lane| lane.is_retired);
        self.update_lane(id, |lane| lane.is_retired = true);
        let Some((Lane { worker, name, jobs, .. }, reason)) = self.lanes.remove(&id).zip(reason) else { return };
        for job in jobs {
            self.placed.remove(&job);
            let message = format!("lost contact with the worker: {}", reason.message);
            self.fail(job, (worker, name.clone()), Failure::unknown(Code::Unavailable, message).into(), now);
        }
        if !was_retired {
            self.refusals.insert(worker, (now, about_worker(&name, Failure { code: Code::Unavailable, ..reason })));
        }
        self.dispatch();
    }

    pub(super) fn is_idle(&self) -> bool {
        self.lanes.is_empty() && self.waiting.is_empty()
    }

    pub(super) fn needs_lanes(&self, now: Instant) -> bool {
        let (opening, opened_at) = &self.opening;
        !self.waiting.is_empty() && !self.unopened.is_empty() && (opening.is_empty() || now >= *opened_at + OPEN_DELAY)
    }

    /// Returns the lanes to open.
    ///
    /// # Errors
    /// Fails if the waiting jobs have no prospect of a worker.
    pub(super) fn tick(&mut self, now: Instant) -> Result<Vec<NewLane>, Failure> {
        self.check_waiting(now)?;
        if !(self.waiting.is_empty() && self.placed.is_empty()) {
            self.busy_at = now;
        } else if now >= self.busy_at + IDLE_TIMEOUT {
            Vec::from_iter(self.lanes.keys().copied())
                .into_iter()
                .for_each(|id| self.update_lane(id, |lane| lane.is_retired = true));
        }
        if now >= self.keep_alive_at + KEEP_ALIVE_INTERVAL {
            self.keep_alive_at = now;
            self.caller.push(Kind::Want, 0, &[]);
        }
        let (true, Ok(pool)) = (self.needs_lanes(now), &self.pool) else { return Ok(Vec::new()) };
        let (count, mut new) = (self.lanes.len().max(1), Vec::new());
        while new.len() < count
            && let Some(worker) = self.unopened.pop()
        {
            let is_paused = self.refusals.get(&worker).is_some_and(|(time, _)| now < *time + REOPEN_DELAY);
            let Some(name) = pool.workers.get(&worker).filter(|_| !is_paused).cloned() else { continue };
            let (id, queue) = (self.next_lane, FrameQueue::new(self.lane_backlog.clone()));
            self.next_lane += 1;
            new.push(NewLane { id, worker, open: pool.open.clone(), queue: queue.clone() });
            let jobs = HashSet::new();
            self.lanes.insert(id, Lane { worker, name, queue, limit: 0, sent: 0, jobs, is_retired: false });
            self.opening.0.insert(id);
            self.opening.1 = now;
        }
        Ok(new)
    }

    /// Tells the caller why the map ends. The outcome is that of all its unfinished jobs.
    pub(super) fn close(&mut self, reason: Failure) {
        let outcome = if self.placed.is_empty() { Outcome::NotDone } else { Outcome::Unknown };
        self.caller.push(Kind::Closing, 0, &job_error(Failure { outcome, ..reason }.into(), None));
        self.caller.finish();
    }

    fn check_waiting(&mut self, now: Instant) -> Result<(), Failure> {
        if self.waiting.is_empty() || !self.placed.is_empty() {
            self.available_at = now;
            if self.placed.is_empty() {
                self.progress_at = now;
            }
            return Ok(());
        }
        let outage = match &self.pool {
            Err(failure) => return Err(failure.clone()),
            Ok(pool) if self.refusals.len() < pool.workers.len() => None,
            Ok(_) => {
                let mut refusals = self.refusals.values().map(|(_, failure)| failure);
                let transient = refusals.clone().find(|it| it.code.http_status() > 501);
                match (transient, refusals.next()) {
                    (None, Some(permanent)) => return Err(permanent.clone()),
                    (transient, _) => Some(transient.cloned().unwrap_or_else(no_worker_failure)),
                }
            }
        };
        let has_waited = self.max_wait.is_some_and(|limit| now >= self.progress_at + limit);
        match outage {
            Some(failure) if has_waited || now >= self.available_at + MAX_OUTAGE => Err(failure),
            Some(_) => Ok(()),
            None if has_waited => Err(Failure::new(Code::Timeout, "no worker had a free slot in time")),
            None => {
                self.available_at = now;
                Ok(())
            }
        }
    }

    /// Sends the waiting jobs to lanes with room, and asks the caller for more.
    fn dispatch(&mut self) {
        let has_choice = self.pool.as_ref().is_ok_and(|pool| pool.workers.len() > self.refusals.len() + 1);
        let mut position = 0;
        while !self.by_load.is_empty()
            && let Some(job) = self.waiting.get(position).map(|frame| frame.number)
        {
            let avoided = if has_choice { self.failed_on.get(&job) } else { None };
            let mut ids = self.by_load.iter().map(|(_, id)| *id);
            let Some(id) = ids.find(|id| self.lanes.get(id).map(|lane| &lane.worker) != avoided) else {
                position += 1;
                continue;
            };
            let frame = self.waiting.remove(position).expect("the job is at that position");
            self.placed.insert(job, id);
            self.update_lane(id, |lane| {
                lane.queue.forward(&frame);
                lane.sent = lane.sent.wrapping_add(1);
                lane.jobs.insert(job);
            });
        }
        let expected = self.wanted.saturating_add(u32::try_from(self.waiting.len()).unwrap_or(u32::MAX));
        let more = self.room.saturating_add(1).min(MAX_WANTED_JOBS).saturating_sub(expected);
        if more > 0 {
            self.wanted += more;
            self.caller.push(Kind::Want, more, &[]);
        }
    }

    /// Changes a lane, and what is derived from it.
    fn update_lane(&mut self, id: LaneId, change: impl FnOnce(&mut Lane)) {
        let Some(lane) = self.lanes.get_mut(&id) else { return };
        self.by_load.remove(&(lane.jobs.len(), id));
        self.room -= lane.room();
        change(lane);
        self.room += lane.room();
        if lane.room() > 0 {
            self.by_load.insert((lane.jobs.len(), id));
        } else if lane.is_retired {
            self.opening.0.remove(&id);
            if lane.jobs.is_empty() {
                lane.queue.finish();
            }
        }
    }

    fn fail(&mut self, job: u32, (worker, name): (NodeId, String), failure: JobFailure, now: Instant) {
        if self.failed_on.len() >= MAX_FAILED_JOBS {
            self.failed_on.clear();
        }
        self.failed_on.insert(job, worker);
        self.progress_at = now;
        self.caller.push(Kind::Failed, job, &job_error(failure, Some(name)));
    }
}

fn job_error(failure: JobFailure, node_name: Option<String>) -> Vec<u8> {
    let JobFailure { failure: Failure { code, message, outcome }, exit_code } = failure.shortened();
    let (status, code, outcome) = (code.http_status(), convert::code(code), convert::outcome(outcome));
    serde_json::to_vec(&JobError { status, code, detail: message, outcome, exit_code, node_name })
        .expect("an error always serializes to JSON")
}

fn about_worker(name: &str, failure: Failure) -> Failure {
    Failure::new(failure.code, format!("no worker can take the request; on '{name}': {}", failure.message))
}

fn no_worker_failure() -> Failure {
    let message = "no worker for this request is connected and ready; see `longshore node list` and `longshore status`";
    Failure::new(Code::NotConnected, message)
}

fn unexpected_failure(kind: Kind) -> Failure {
    Failure::new(Code::Invalid, format!("received an unexpected frame of kind {}", kind as u8))
}

#[cfg(test)]
mod tests;
