//! Measures how long the placer takes to plan a change. A release build uses 10,000 workers and an absolute limit:
//! `cargo test --release -p longshore-state --test placer scale -- --nocapture`.

use super::{cluster, commit, connected, id, register, start};
use longshore_state::placement::Placer;
use longshore_state::{Command, DesiredInstanceState, State};
use longshore_wire::task::{DesiredNodeState, NodeState};
use std::time::{Duration, Instant};

const WORKER_COUNT: usize = if cfg!(debug_assertions) { 1_000 } else { 10_000 };

/// Builds the commands of a measured change. The argument selects the worker or instance.
type Change = fn(usize) -> Vec<Command>;

/// Plans and commits until nothing is left to do. Returns the time of the slowest plan.
fn settle(placer: &mut Placer, state: &mut State) -> Duration {
    let mut slowest = Duration::ZERO;
    for _ in 0..10 {
        let start = Instant::now();
        let commands = placer.plan(state);
        slowest = slowest.max(start.elapsed());
        if commands.is_empty() {
            return slowest;
        }
        for command in commands {
            commit(state, command).unwrap();
        }
    }
    panic!("the placer did not converge");
}

#[test]
fn incremental_plan_is_faster_than_full_plan() {
    let mut state = cluster(WORKER_COUNT);
    let mut placer = Placer::default();
    let kinds = [("all", ""), ("all", "rack=0"), ("one", ""), ("150", "rack=0"), ("partitions:64", "")];
    for (number, (on, selector)) in kinds.into_iter().cycle().take(200).enumerate() {
        commit(&mut state, start(&format!("i{number}"), on, selector)).unwrap();
    }
    let full_plan = settle(&mut placer, &mut state);
    println!("{WORKER_COUNT} workers, {} tasks; full plan: {full_plan:.1?}", state.counts().tasks);
    let changes: [(&str, Change); 6] = [
        ("a worker joins", |n| vec![register(WORKER_COUNT + n), connected(WORKER_COUNT + n, NodeState::Ready)]),
        ("a worker is lost", |n| vec![connected(n, NodeState::NotConnected)]),
        ("a worker is drained", |n| {
            let drain =
                Command::SetDesiredState { nodes: vec![id(n)], desired: DesiredNodeState::Drained, grace_ms: None };
            vec![drain, connected(n, NodeState::Stopping)]
        }),
        ("a flow starts on all", |n| vec![start(&format!("a{n}"), "all", "")]),
        ("a flow stops on all", |n| {
            vec![Command::SetInstance { instance: format!("a{n}"), desired: DesiredInstanceState::Stopped }]
        }),
        ("4,096 partitions start", |n| vec![start(&format!("p{n}"), "partitions:4096", "")]),
    ];
    for (description, change) in changes {
        let mut times = [0, 100, 200, 300, 400].map(|number| {
            for command in change(number) {
                commit(&mut state, command).unwrap();
            }
            settle(&mut placer, &mut state)
        });
        times.sort();
        println!("{description}: {times:.1?}");
        // Take the best of five, because other work shares the CPUs.
        let limit = if cfg!(debug_assertions) { full_plan / 3 } else { Duration::from_millis(50) };
        assert!(times[0] <= limit, "{description}: more than {limit:?}");
    }
}
