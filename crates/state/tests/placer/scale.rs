//! Measures how long the placer takes to plan a change. A release build uses 10,000 workers and an absolute limit:
//! `cargo test --release -p longshore-state --test placer scale -- --nocapture --include-ignored --test-threads=1`.

use super::fixture::Fixture;
use super::{capacity, commit, connected, id, register, start, start_per_site};
use longshore_state::placement::Placer;
use longshore_state::{Command, DesiredInstanceState, LEVEL, State};
use longshore_wire::task::{DesiredNodeState, NodeState};
use longshore_wire::{Digest, RequestId};
use serde_json::json;
use std::time::{Duration, Instant};

const WORKER_COUNT: usize = if cfg!(debug_assertions) { 1_000 } else { 10_000 };
/// How often each plan is timed. The best time counts, because other work shares the CPUs.
const FULL_PLAN_SAMPLES: usize = 5;
const CHANGE_SAMPLES: usize = 10;

/// Builds the commands of a measured change. The argument selects the worker or instance.
type Change = fn(usize) -> Vec<Command>;

const CHANGES: [(&str, Change); 6] = [
    ("a worker joins", |n| join(WORKER_COUNT + n)),
    ("a worker is lost", |n| vec![connected(n, NodeState::NotConnected)]),
    ("a worker is drained", |n| {
        let drain = Command::SetDesiredState { nodes: vec![id(n)], desired: DesiredNodeState::Drained, grace_ms: None };
        vec![drain, connected(n, NodeState::Stopping)]
    }),
    ("a flow starts on all", |n| vec![start(&format!("a{n}"), "all", "")]),
    ("a flow stops on all", |n| {
        vec![Command::SetInstance { instance: format!("a{n}"), desired: DesiredInstanceState::Stopped }]
    }),
    ("4,096 partitions start", |n| vec![start(&format!("p{n}"), "partitions:4096", "")]),
];

#[derive(Debug, Clone, Copy, PartialEq)]
enum Workload {
    Plain,
    /// The 40 singletons run once for each site instead.
    PerSite,
    /// Every task reserves memory and CPU.
    Reserve,
    /// The tasks are the same, but each instance has its own selector, which tests a label that no other one does.
    Selectors,
}

/// The commands with which a worker joins. Each site has four workers.
fn join(worker: usize) -> Vec<Command> {
    let set = format!("site=s{}", worker / 4).parse().unwrap();
    vec![
        register(worker),
        Command::SetWorkerLevel { node: id(worker), boot: RequestId::default(), level: LEVEL },
        Command::SetLabels { nodes: vec![id(worker)], set, removed: vec![] },
        capacity(worker, 4096),
        connected(worker, NodeState::Ready),
    ]
}

/// A cluster in which 200 instances have been placed.
struct Cluster {
    state: State,
    placer: Placer,
    /// The states that the placer saw until it had placed them.
    history: Vec<State>,
}

impl Cluster {
    fn new(workload: Workload) -> Self {
        let mut fixture = Fixture::new("keep");
        if workload == Workload::Reserve {
            fixture.install(Digest([9; 32]), &json!({"args": {}, "reserve": {"memory": 16 << 20, "cpu": 10}}));
        }
        let mut state = fixture.state;
        for command in (0..WORKER_COUNT).flat_map(join) {
            commit(&mut state, command).unwrap();
        }
        let kinds = [("all", ""), ("all", "rack=0"), ("one", ""), ("150", "rack=0"), ("partitions:64", "")];
        for (number, (on, selector)) in kinds.into_iter().cycle().take(200).enumerate() {
            let start = if workload == Workload::PerSite && on == "one" { start_per_site } else { start };
            let selector = match (workload, selector) {
                (Workload::Selectors, "") => format!("!skip{number}"),
                (Workload::Selectors, _) => format!("{selector} && !skip{number}"),
                _ => selector.to_owned(),
            };
            commit(&mut state, start(&format!("i{number}"), on, &selector)).unwrap();
        }
        let mut placer = Placer::default();
        let mut history = Vec::new();
        let full_plan = settle(&mut placer, &mut state, |state| history.push(state.clone()));
        println!("{workload:?}: {WORKER_COUNT} workers, {} tasks; full plan: {full_plan:.1?}", state.counts().tasks);
        let new_leader = settle(&mut Placer::default(), &mut state, |_| ());
        println!("a new leader's first plan: {new_leader:.1?}");
        Self { state, placer, history }
    }

    /// Repeats the plans that placed the instances, and returns the time of the slowest.
    fn time_full_plan(&self) -> Duration {
        let mut placer = Placer::default();
        self.history.iter().map(|state| timed_plan(&mut placer, state).1).max().unwrap()
    }

    /// Commits a change, and returns the time of the slowest plan that follows.
    fn time_change(&mut self, commands: Vec<Command>) -> Duration {
        for command in commands {
            commit(&mut self.state, command).unwrap();
        }
        settle(&mut self.placer, &mut self.state, |_| ())
    }
}

fn timed_plan(placer: &mut Placer, state: &State) -> (Vec<Command>, Duration) {
    let start = Instant::now();
    let commands = placer.plan(state);
    (commands, start.elapsed())
}

/// Plans and commits until nothing is left to do, and shows `observe` each state. Returns the time of the slowest plan.
fn settle(placer: &mut Placer, state: &mut State, mut observe: impl FnMut(&State)) -> Duration {
    let mut slowest = Duration::ZERO;
    for _ in 0..10 {
        observe(state);
        let (commands, time) = timed_plan(placer, state);
        slowest = slowest.max(time);
        if commands.is_empty() {
            return slowest;
        }
        for command in commands {
            commit(state, command).unwrap();
        }
    }
    panic!("the placer did not converge");
}

/// Returns each workload's best time for the full plan, followed by those for each change. The workloads take turns, so
/// that a period in which the machine is slow affects them all.
fn measure<const N: usize>(workloads: [Workload; N]) -> Vec<(&'static str, [Duration; N])> {
    let mut clusters = workloads.map(Cluster::new);
    let mut best_times = |description, samples: usize, time: &dyn Fn(&mut Cluster, usize) -> Duration| {
        let mut best = [Duration::MAX; N];
        for sample in 0..samples {
            for (cluster, best) in clusters.iter_mut().zip(&mut best) {
                *best = time(cluster, sample).min(*best);
            }
        }
        println!("{description}, best of {samples}: {best:.1?}");
        (description, best)
    };
    let mut times = vec![best_times("full plan", FULL_PLAN_SAMPLES, &|cluster, _| cluster.time_full_plan())];
    for (description, change) in CHANGES {
        // Every 100th worker is in rack 0, and so has the most tasks.
        times.push(best_times(description, CHANGE_SAMPLES, &|cluster, sample| {
            cluster.time_change(change(sample * 100))
        }));
    }
    times
}

#[test]
#[ignore = "compares timings, which needs an idle machine"]
fn incremental_plan_is_faster_than_full_plan() {
    for workload in [Workload::Plain, Workload::Selectors] {
        let times = measure([workload]);
        let (_, [full_plan]) = times[0];
        let limit = if cfg!(debug_assertions) { full_plan / 3 } else { Duration::from_millis(50) };
        for (description, [time]) in &times[1..] {
            assert!(*time <= limit, "{workload:?}, {description}: more than {limit:?}");
        }
    }
}

#[test]
#[ignore = "compares timings, which needs an idle machine"]
fn per_and_reserve_at_most_double_the_time() {
    let mut worst = 0.0_f64;
    for (description, [plain, per_site, reserve]) in measure([Workload::Plain, Workload::PerSite, Workload::Reserve]) {
        for (workload, time) in [(Workload::PerSite, per_site), (Workload::Reserve, reserve)] {
            let ratio = time.div_duration_f64(plain);
            println!("{workload:?}, {description}: {ratio:.2} times as long");
            worst = worst.max(ratio);
        }
    }
    assert!(worst <= 2.0, "{worst:.2} times as long");
}
