//! How long a change takes to plan. A release build has 10,000 workers and checks the time itself:
//! `cargo test --release -p longshore-state --test placer scale -- --nocapture`.

use super::{cluster, commit, connected, id, register, start};
use longshore_state::placement::Placer;
use longshore_state::{Command, State, Wanted};
use longshore_wire::task::{NodeState, WantedState};
use std::time::{Duration, Instant};

const WORKERS: usize = if cfg!(debug_assertions) { 1_000 } else { 10_000 };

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
    panic!("the placer does not come to rest");
}

#[test]
fn a_change_is_planned_without_looking_at_everything() {
    let (mut state, mut placer) = (cluster(WORKERS), Placer::default());
    let kinds = [("all", ""), ("all", "rack=0"), ("one", ""), ("150", "rack=0"), ("partitions:64", "")];
    for (number, (on, selector)) in kinds.into_iter().cycle().take(200).enumerate() {
        commit(&mut state, start(&format!("i{number}"), on, selector)).unwrap();
    }
    let everything = settle(&mut placer, &mut state);
    println!("{WORKERS} workers, {} tasks; everything: {everything:.1?}", state.counts().tasks);
    let changes: [(&str, Change); 6] = [
        ("a worker joins", |n| vec![register(WORKERS + n), connected(WORKERS + n, NodeState::Ready)]),
        ("a worker is lost", |n| vec![connected(n, NodeState::NotConnected)]),
        ("a worker is drained", |n| {
            let drain = Command::SetWanted { nodes: vec![id(n)], wanted: WantedState::Drained, grace_ms: None };
            vec![drain, connected(n, NodeState::Stopping)]
        }),
        ("a flow starts on all", |n| vec![start(&format!("a{n}"), "all", "")]),
        ("a flow stops on all", |n| vec![Command::SetInstance { instance: format!("a{n}"), wanted: Wanted::Stopped }]),
        ("4,096 partitions start", |n| vec![start(&format!("p{n}"), "partitions:4096", "")]),
    ];
    for (what, change) in changes {
        let mut times = [0, 100, 200, 300, 400].map(|number| {
            for command in change(number) {
                commit(&mut state, command).unwrap();
            }
            settle(&mut placer, &mut state)
        });
        times.sort();
        println!("{what}: {times:.1?}");
        // The best of five, since other work shares the processors.
        let limit = if cfg!(debug_assertions) { everything / 3 } else { Duration::from_millis(50) };
        assert!(times[0] <= limit, "{what}: more than {limit:?}");
    }
}
