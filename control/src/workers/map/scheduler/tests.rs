//! Tests the scheduler with scripted and random workers.

use super::*;
use futures_util::FutureExt as _;
use longshore_transport::map_frames::FrameReader;
use longshore_wire::encode;
use longshore_wire::job::AppRequest;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::collections::BTreeMap;

fn pool(workers: impl Iterator<Item = u128>) -> Result<Pool, Failure> {
    let request = AppRequest {
        app: "a".into(),
        version: 1,
        digest: Digest([0; 32]),
        size: None,
        runtime: "exec".into(),
        name: "main".into(),
        entry: Vec::new(),
        declared: true,
        app_removed: 0,
        slots: None,
        flow: None,
        task: None,
        partition: None,
        body: Vec::new(),
    };
    let workers = workers.map(|number| (NodeId::from(ulid::Ulid(number + 1)), format!("w{number}"))).collect();
    Ok(Pool { open: OpenLane { request, timeout_ms: None }, workers })
}

/// Takes the frames of a queue, and says whether it is finished.
fn drain(queue: &FrameQueue) -> (Vec<Frame>, bool) {
    let mut bytes = Vec::new();
    let is_finished = queue.write_to(&mut bytes).now_or_never().is_some();
    let mut reader = FrameReader::new(&bytes[..]);
    (std::iter::from_fn(|| reader.recv().now_or_never()?.ok()).collect(), is_finished)
}

fn frame(kind: Kind, number: u32) -> Frame {
    Frame { kind, number, payload: Default::default() }
}

fn failed(kind: Kind, number: u32, code: Code) -> Frame {
    Frame { kind, number, payload: encode(&JobFailure::from(Failure::new(code, "broken"))).into() }
}

/// Returns a scheduler with this many workers, which has job 0 waiting.
fn start(workers: u128, max_wait: Option<Duration>, now: Instant) -> (Scheduler, FrameQueue) {
    let caller = FrameQueue::new(Backlog::default());
    let mut scheduler = Scheduler::new(caller.clone(), Backlog::default(), max_wait, now);
    scheduler.retarget(pool(0..workers));
    assert_eq!(drain(&caller).0, [frame(Kind::Want, 1)]);
    scheduler.on_caller_frame(frame(Kind::Job, 0)).unwrap();
    (scheduler, caller)
}

#[test]
fn lanes_double_only_while_a_job_waits() {
    let now = Instant::now();
    let (mut scheduler, _) = start(1000, None, now);
    let counts = [0, 0, 1, 2, 3].map(|step| scheduler.tick(now + step * OPEN_DELAY).unwrap().len());
    assert_eq!(counts, [1, 0, 1, 2, 4]);
    scheduler.on_lane_frame(0, frame(Kind::Limit, 1), now).unwrap();
    assert!(scheduler.tick(now + 4 * OPEN_DELAY).unwrap().is_empty());
}

#[test]
fn a_repeated_job_waits_for_another_worker() {
    let now = Instant::now();
    let (mut scheduler, _) = start(2, None, now);
    let first = scheduler.tick(now).unwrap().remove(0);
    scheduler.on_lane_frame(first.id, frame(Kind::Limit, 9), now).unwrap();
    scheduler.on_lane_frame(first.id, failed(Kind::Failed, 0, Code::Internal), now).unwrap();
    scheduler.on_caller_frame(frame(Kind::Job, 0)).unwrap();
    let second = scheduler.tick(now).unwrap().remove(0);
    scheduler.on_lane_frame(second.id, frame(Kind::Limit, 1), now).unwrap();
    assert_eq!([first, second].map(|lane| drain(&lane.queue).0), [[frame(Kind::Job, 0)], [frame(Kind::Job, 0)]]);
}

#[test]
fn a_map_waits_for_an_outage_but_not_for_a_broken_app() {
    for (code, max_outage) in [(Code::Internal, Duration::ZERO), (Code::NotReady, MAX_OUTAGE)] {
        let now = Instant::now();
        let (mut scheduler, _) = start(1, None, now);
        let lane = scheduler.tick(now).unwrap().remove(0);
        scheduler.on_lane_frame(lane.id, failed(Kind::Closing, 0, code), now).unwrap();
        assert!(max_outage.is_zero() || scheduler.tick(now + max_outage / 2).is_ok());
        assert_eq!(scheduler.tick(now + max_outage).err().map(|failure| failure.code), Some(code));
    }
}

#[test]
fn a_request_that_gets_no_slot_times_out() {
    let (now, limit) = (Instant::now(), Duration::from_secs(3));
    let (mut scheduler, _) = start(1, Some(limit), now);
    scheduler.tick(now).unwrap();
    let failure = scheduler.tick(now + limit).err().unwrap();
    assert_eq!((failure.code, failure.outcome), (Code::Timeout, Outcome::NotDone));
}

#[test]
fn a_worker_cannot_answer_the_job_of_another() {
    let now = Instant::now();
    let (mut scheduler, _) = start(2, None, now);
    let [first, second] = [now, now + OPEN_DELAY].map(|time| scheduler.tick(time).unwrap().remove(0).id);
    scheduler.on_lane_frame(first, frame(Kind::Limit, 1), now).unwrap();
    assert!(scheduler.on_lane_frame(second, frame(Kind::Done, 0), now).is_err());
}

/// A worker's end of a lane, whose frames are delayed in both directions.
struct FakeLane {
    queue: FrameQueue,
    received: u32,
    queued: Vec<u32>,
    running: Vec<u32>,
    in_transit: VecDeque<Frame>,
}

impl FakeLane {
    /// Does one random thing, and returns the job that it has started.
    fn act(&mut self, rng: &mut StdRng) -> Option<u32> {
        match rng.random_range(0..6) {
            0 => {
                let jobs = Vec::from_iter(drain(&self.queue).0.iter().map(|frame| frame.number));
                self.received += u32::try_from(jobs.len()).unwrap();
                self.queued.extend(jobs);
            }
            1 => self.in_transit.push_back(frame(Kind::Limit, self.received + rng.random_range(0..4))),
            2 => self.in_transit.extend(self.queued.pop().map(|job| frame(Kind::Job, job))),
            3 => self.in_transit.extend(self.running.pop().map(|job| frame(Kind::Done, job))),
            4 if rng.random_bool(0.1) => {
                self.in_transit.extend(self.running.pop().map(|job| failed(Kind::Failed, job, Code::Internal)));
            }
            _ => return self.queued.pop().inspect(|job| self.running.push(*job)),
        }
        None
    }
}

#[test]
fn no_job_runs_twice_and_each_ends_once_while_workers_come_and_go() {
    const JOBS: u32 = 200;
    for seed in 0..100 {
        let (mut rng, mut now) = (StdRng::seed_from_u64(seed), Instant::now());
        let (mut scheduler, caller) = start(4, None, now);
        let mut lanes = BTreeMap::new();
        let (mut next_job, mut started, mut ended) = (1, HashSet::new(), HashSet::new());
        for step in 0.. {
            assert!(step < 1_000_000, "seed {seed}: the map is stuck");
            now += Duration::from_millis(5);
            for NewLane { id, queue, .. } in scheduler.tick(now).unwrap() {
                let (queued, running, in_transit) = Default::default();
                lanes.insert(id, FakeLane { queue, received: 0, queued, running, in_transit });
            }
            if rng.random_bool(0.02) {
                scheduler.retarget(pool(rng.random_range(0..3)..rng.random_range(3..6)));
            }
            lanes.retain(|id, lane| {
                assert!(lane.act(&mut rng).is_none_or(|job| started.insert(job)), "seed {seed}: a job ran twice");
                if let Some(frame) = lane.in_transit.pop_front_if(|_| rng.random()) {
                    scheduler.on_lane_frame(*id, frame, now).unwrap();
                }
                let is_cut = rng.random_bool(0.002);
                if is_cut {
                    scheduler.on_lane_end(*id, Some(Failure::unknown(Code::Unavailable, "cut")), now);
                }
                !is_cut
            });
            for Frame { kind, number, .. } in drain(&caller).0 {
                if kind == Kind::Want {
                    let end = JOBS.min(next_job + number);
                    for job in next_job..end {
                        scheduler.on_caller_frame(frame(Kind::Job, job)).unwrap();
                    }
                    next_job = end;
                } else {
                    assert!(ended.insert(number) && (kind == Kind::Failed || started.contains(&number)), "seed {seed}");
                }
            }
            if ended.len() == JOBS as usize {
                break;
            }
        }
    }
}
