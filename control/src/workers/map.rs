//! Runs a [map](longshore_wire::map): hands a caller's jobs to the workers that have free slots, and relays their
//! bodies and replies.
//!
//! ```text
//! caller ─▶ Scheduler ─▶ lane ─▶ worker          targets: the workers that may take jobs, by the state
//!        ◀─           ◀─ lane ◀─ worker
//! ```
//!
//! Nothing is stored or committed. A job is sent again only if its worker has sent it back, so none runs twice.

mod scheduler;
mod targets;

pub(crate) use targets::{MapRequest, app_request};

use super::route::{Hop, WorkerRouter};
use crate::consensus::Group;
use longshore_spawn::JoinSet;
use longshore_state::State;
use longshore_transport::Io;
use longshore_transport::map_frames::{Backlog, FrameQueue, FrameReader};
use longshore_wire::{Failure, class, encode};
use scheduler::{NewLane, Scheduler};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::AsyncRead;
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// How often the targets are listed again, which takes a pass over all workers.
const RETARGET_INTERVAL: Duration = Duration::from_millis(500);
/// How long the caller has to read the reason for the end of its map.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Hides the workers that the caller may not use.
pub(crate) type View = Box<dyn Fn(Arc<State>) -> Arc<State> + Send + Sync>;

/// One caller's map.
pub(crate) struct Map {
    pub(crate) group: Group,
    pub(crate) router: WorkerRouter,
    pub(crate) request: MapRequest,
    pub(crate) view: View,
}

/// What the tasks of a map share.
struct Shared {
    scheduler: Mutex<Scheduler>,
    /// Notified when the scheduler wants more lanes.
    needs_lanes: Notify,
    caller: FrameQueue,
    /// That of all lanes.
    lane_backlog: Backlog,
    router: WorkerRouter,
}

impl Shared {
    fn scheduler(&self) -> MutexGuard<'_, Scheduler> {
        self.scheduler.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update<T>(&self, change: impl FnOnce(&mut Scheduler) -> T) -> T {
        let mut scheduler = self.scheduler();
        let result = change(&mut scheduler);
        if scheduler.needs_lanes(Instant::now()) {
            self.needs_lanes.notify_one();
        }
        result
    }
}

impl Map {
    /// Serves the caller until it leaves or `revoked` resolves. That cancels the jobs that still run.
    pub(crate) async fn serve(self, io: Box<dyn Io>, revoked: impl Future<Output = Failure>) {
        let (reader, writer) = tokio::io::split(io);
        let (caller, lane_backlog) = (FrameQueue::new(Backlog::default()), Backlog::default());
        let scheduler = Scheduler::new(caller.clone(), lane_backlog.clone(), self.request.max_wait, Instant::now());
        let shared = Arc::new(Shared {
            scheduler: Mutex::new(scheduler),
            needs_lanes: Notify::new(),
            caller: caller.clone(),
            lane_backlog,
            router: self.router.clone(),
        });
        self.retarget(&shared);
        let mut frames = FrameReader::new(reader);
        let mut writing = std::pin::pin!(caller.write_to(writer));
        let reason = tokio::select! {
            biased;
            failure = revoked => failure,
            Err(failure) = self.read_jobs(&shared, &mut frames) => failure,
            Err(failure) = self.run_lanes(&shared) => failure,
            _ = &mut writing => return,
        };
        shared.scheduler().close(reason);
        // Closing a connection with unread data would reset it, and discard the reason.
        let discard = async { while frames.recv().await.is_ok() {} };
        let _ = timeout(CLOSE_TIMEOUT, async { tokio::join!(writing, discard) }).await;
    }

    fn retarget(&self, shared: &Shared) {
        let pool = self.request.pool(&(self.view)(self.group.state()));
        shared.update(|scheduler| scheduler.retarget(pool));
    }

    async fn read_jobs(&self, shared: &Shared, frames: &mut FrameReader<impl AsyncRead + Unpin>) -> Result<!, Failure> {
        let mut known_state = Arc::downgrade(&self.group.state());
        loop {
            let frame = frames.recv().await?;
            // A job that is sent after a deployment must get the new version.
            let state = self.group.state();
            if !std::ptr::eq(known_state.as_ptr(), Arc::as_ptr(&state)) {
                known_state = Arc::downgrade(&state);
                let digest = self.request.digest(&state);
                if digest != shared.scheduler().digest() {
                    self.retarget(shared);
                }
            }
            drop(state);
            shared.update(|scheduler| scheduler.on_caller_frame(frame))?;
            shared.lane_backlog.wait_for_room().await;
        }
    }

    /// Opens lanes as they are needed, until the scheduler gives up.
    async fn run_lanes(&self, shared: &Arc<Shared>) -> Result<!, Failure> {
        let mut lanes = JoinSet::new();
        let mut ticks = interval(TICK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut retargeted_at = Instant::now();
        loop {
            tokio::select! {
                Some(_) = lanes.join_next() => {}
                () = shared.needs_lanes.notified() => {}
                _ = ticks.tick() => {}
            }
            if retargeted_at.elapsed() >= RETARGET_INTERVAL && !shared.scheduler().is_idle() {
                retargeted_at = Instant::now();
                self.retarget(shared);
            }
            for lane in shared.scheduler().tick(Instant::now())? {
                let shared = Arc::clone(shared);
                lanes.spawn(async move {
                    let reason = relay_lane(&shared, &lane).await.err();
                    shared.update(|scheduler| scheduler.on_lane_end(lane.id, reason, Instant::now()));
                });
            }
        }
    }
}

/// Relays a lane until the scheduler has finished it, or it breaks.
async fn relay_lane(shared: &Shared, lane: &NewLane) -> Result<(), Failure> {
    let stream = shared.router.open(lane.worker, class::LANE, encode(&lane.open), Hop::Allowed).await?;
    let (reader, writer) = tokio::io::split(stream);
    let reading = async {
        let mut frames = FrameReader::new(reader);
        loop {
            let frame = frames.recv().await?;
            shared.update(|scheduler| scheduler.on_lane_frame(lane.id, frame, Instant::now()))?;
            shared.caller.backlog().wait_for_room().await;
        }
    };
    tokio::select! {
        biased;
        result = reading => result,
        result = lane.queue.write_to(writer) => result,
    }
}
