//! Marks control nodes as alive or down, and distributes the workers over the nodes that are eligible to own them.
//!
//! ```text
//!        ┌── no session for 2 s, or nothing applied for 5 s ──▶ ineligible ──┐
//!    eligible                                                                │
//!        └◀── has applied without a gap for its probation period ────────────┘
//! ```
//!
//! A node that has never failed has no probation. The period grows with each failure, so that a node with an unstable
//! connection does not repeatedly gain and lose workers.

use super::{Leader, Leading};
use crate::consensus::FRESH;
use crate::peers::Presence;
use longshore_state::{Command, State};
use longshore_wire::NodeId;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// The probation period after the first failure. It doubles with each further failure.
const FIRST_TRIAL: Duration = Duration::from_secs(5);
const LONGEST_TRIAL: Duration = Duration::from_secs(300);
/// If a node has not failed for this long, its next failure counts as the first.
const FORGIVEN: Duration = Duration::from_secs(900);
/// A node reports an applied read every 0.5 s. A longer gap than this (three missed reports) restarts its probation.
const GAP: Duration = Duration::from_secs(2);

pub(super) async fn run(mut leader: Leader) {
    let mut nodes = HashMap::new();
    loop {
        let leading = leader.next_turn().await;
        step(&leader, leading, &mut nodes).await;
    }
}

async fn step(Leader { group, peers, timers, .. }: &Leader, leading: Leading, nodes: &mut HashMap<NodeId, Fitness>) {
    let state = group.state();
    let observe = |node| Signs {
        presence: peers.presence(node),
        is_leaving: peers.is_leaving(node),
        last_read: group.last_read(node).unwrap_or(leading.since).max(leading.since),
    };
    let times = Times { led_since: leading.since, now: Instant::now(), grace: timers.ring_grace };
    let commands = plan(&state, nodes, observe, times);
    if commands.is_empty() {
        return;
    }
    for command in &commands {
        match command {
            Command::SetAlive { node, alive: true } => {
                tracing::info!(node = state.node_name(*node), "a control node is up")
            }
            Command::SetAlive { node, .. } => tracing::info!(node = state.node_name(*node), "a control node is down"),
            Command::SetRing { owners } => {
                let owners = owners.iter().map(|owner| state.node_name(*owner)).collect::<Vec<_>>().join(", ");
                tracing::info!(owners, "rebalancing workers");
            }
            _ => (),
        }
    }
    match leading.propose(group, commands).await {
        Ok(outcomes) => {
            for failure in outcomes.into_iter().filter_map(Result::err) {
                tracing::warn!(%failure, "failed to assign workers to control nodes; retrying");
            }
        }
        Err(failure) => tracing::warn!(%failure, "failed to assign workers to control nodes; retrying"),
    }
}

/// What the leader currently knows about a control node.
#[derive(Debug, Clone, Copy)]
struct Signs {
    presence: Presence,
    /// Whether the node has announced that it is shutting down.
    is_leaving: bool,
    /// The start time of the latest read that the node has applied, but no earlier than the start of this leader's
    /// tenure.
    last_read: Instant,
}

/// The time inputs of one reconciliation pass.
#[derive(Debug, Clone, Copy)]
struct Times {
    led_since: Instant,
    now: Instant,
    /// How long a node may be disconnected before it counts as down.
    grace: Duration,
}

/// Tracks whether a control node is eligible to own workers.
#[derive(Debug)]
struct Fitness {
    is_fit: bool,
    /// The start of the current period in which the node has applied reads without a gap.
    steady_since: Instant,
    /// The end of that period: the node's latest applied read.
    steady_until: Instant,
    /// The period must be longer than this before the node gets workers.
    trial: Duration,
    failed_at: Option<Instant>,
}

impl Fitness {
    fn new(owns_workers: bool, led_since: Instant) -> Self {
        let steady_since = led_since;
        let steady_until = led_since;
        Self { is_fit: owns_workers, steady_since, steady_until, trial: Duration::ZERO, failed_at: None }
    }

    fn judge(&mut self, signs: Signs, Times { now, grace, .. }: Times) {
        let is_there = signs.presence == Presence::Connected && !signs.is_leaving;
        if !is_there || signs.last_read - self.steady_until > GAP {
            self.steady_since = signs.last_read;
        }
        self.steady_until = signs.last_read;
        if signs.is_leaving {
            self.is_fit = false;
        } else if !self.is_fit {
            self.is_fit = self.steady_until - self.steady_since > self.trial;
        } else if signs.presence.away_for(grace) || now - signs.last_read >= FRESH {
            let failed_lately = self.failed_at.is_some_and(|last| now - last < FORGIVEN);
            self.trial = if failed_lately { (self.trial * 2).min(LONGEST_TRIAL) } else { FIRST_TRIAL };
            self.failed_at = Some(now);
            self.steady_since = self.steady_until;
            self.is_fit = false;
        }
    }
}

/// Returns the commands that update which control nodes are alive, and that make exactly the eligible nodes the owners
/// of workers. If no node is eligible, the ring stays as it is.
fn plan(
    state: &State,
    nodes: &mut HashMap<NodeId, Fitness>,
    observe: impl Fn(NodeId) -> Signs,
    times: Times,
) -> Vec<Command> {
    let mut commands = Vec::new();
    let mut owners = Vec::new();
    nodes.retain(|node, _| state.node(*node).is_some());
    for node in state.controls() {
        let signs = observe(node.id);
        let alive = match signs.presence {
            Presence::Connected => true,
            Presence::Away(_) => node.alive && !signs.presence.away_for(times.grace),
        };
        if alive != node.alive {
            commands.push(Command::SetAlive { node: node.id, alive });
        }
        let owns_workers = state.ring().owners().contains(&node.id);
        let fitness = nodes.entry(node.id).or_insert_with(|| Fitness::new(owns_workers, times.led_since));
        fitness.judge(signs, times);
        if fitness.is_fit {
            owners.push(node.id);
        }
    }
    owners.sort_unstable();
    if !owners.is_empty() && owners != state.ring().owners() {
        commands.push(Command::SetRing { owners });
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_state::{ControlNode, Proposal};
    use longshore_wire::{ClusterId, RequestId};
    use std::collections::BTreeSet;

    const MILLIS: Duration = Duration::from_millis(1);
    const TURN: Duration = super::super::EVERY;

    fn id(number: u128) -> NodeId {
        NodeId::from_u128(number)
    }

    /// A leader with its state and a simulated clock.
    struct Watch {
        state: State,
        nodes: HashMap<NodeId, Fitness>,
        times: Times,
        /// Since when each node has had no session. Such a node applies nothing either.
        away: HashMap<NodeId, Instant>,
        /// Since when each node has applied nothing although it has a session.
        mute: HashMap<NodeId, Instant>,
        leaving: BTreeSet<NodeId>,
    }

    impl Watch {
        /// Node 1 leads; nodes 2 and 3 follow.
        fn start() -> Self {
            let started = Instant::now() + Duration::from_secs(3600);
            let mut watch = Self {
                state: State::default(),
                nodes: HashMap::new(),
                times: Times { led_since: started, now: started, grace: Duration::from_secs(2) },
                away: HashMap::new(),
                mute: HashMap::new(),
                leaving: BTreeSet::new(),
            };
            let name = "test".to_owned();
            watch.apply(Command::InitCluster { cluster_id: ClusterId::default(), name, verifiers: vec![] });
            for number in 1..=3 {
                watch.apply(Command::RegisterControl(ControlNode {
                    node: id(number),
                    name: format!("c{number}"),
                    boot: RequestId::from_u128(number),
                    addresses: vec![],
                    release: String::new(),
                    level: 1,
                }));
            }
            watch
        }

        fn apply(&mut self, command: Command) {
            let index = self.state.applied() + 1;
            let request_id = RequestId::from_u128(u128::from(index));
            self.state.apply(index, &[Proposal { request_id, since: 0, now_ms: 0, command }])[0].as_ref().unwrap();
        }

        /// Advances the clock by `millis`, and returns the owners at the end.
        fn pass(&mut self, millis: u32) -> Vec<u128> {
            let end = self.times.now + MILLIS * millis;
            while self.times.now < end {
                self.times.now += TURN;
                let now = self.times.now;
                let observe = |node| Signs {
                    presence: match self.away.get(&node) {
                        Some(since) => Presence::Away(now - *since),
                        None => Presence::Connected,
                    },
                    is_leaving: self.leaving.contains(&node),
                    last_read: *self.away.get(&node).or(self.mute.get(&node)).unwrap_or(&now),
                };
                for command in plan(&self.state, &mut self.nodes, observe, self.times) {
                    self.apply(command);
                }
            }
            self.state.ring().owners().iter().map(|owner| owner.as_u128()).collect()
        }

        fn set_mute(&mut self, node: u128, mute: bool) {
            if mute {
                self.mute.insert(id(node), self.times.now)
            } else {
                self.mute.remove(&id(node))
            };
        }

        fn set_away(&mut self, node: u128, away: bool) {
            if away {
                self.away.insert(id(node), self.times.now)
            } else {
                self.away.remove(&id(node))
            };
        }
    }

    #[test]
    fn disconnected_or_stalled_node_loses_its_workers() {
        let mut watch = Watch::start();
        assert_eq!(watch.pass(500), [1, 2, 3]);
        watch.set_away(3, true);
        assert_eq!(watch.pass(1750), [1, 2, 3]);
        assert_eq!(watch.pass(250), [1, 2]);
        assert!(!watch.state.node(id(3)).unwrap().alive);
        watch.set_mute(2, true);
        assert_eq!(watch.pass(4750), [1, 2]);
        assert_eq!(watch.pass(250), [1]);
        assert!(watch.state.node(id(2)).unwrap().alive, "a stalled node with a session is still alive");
        watch.set_mute(1, true);
        assert_eq!(watch.pass(9000), [1], "the last owner must keep its workers");
    }

    #[test]
    fn probation_doubles_with_each_failure_and_resets_later() {
        let mut watch = Watch::start();
        watch.pass(500);
        for trial in [5000, 10_000, 20_000] {
            watch.set_mute(3, true);
            assert_eq!(watch.pass(5000), [1, 2]);
            watch.set_mute(3, false);
            assert_eq!(watch.pass(trial), [1, 2], "probation of {trial} ms");
            assert_eq!(watch.pass(1000), [1, 2, 3]);
        }
        watch.pass(1_000_000);
        watch.set_mute(3, true);
        watch.pass(5000);
        watch.set_mute(3, false);
        assert_eq!(watch.pass(6000), [1, 2, 3], "the probation period must have been reset");
    }

    #[test]
    fn flapping_node_gets_no_workers() {
        let mut watch = Watch::start();
        watch.pass(500);
        watch.set_mute(3, true);
        watch.pass(5000);
        for _ in 0..100 {
            watch.set_mute(3, false);
            assert_eq!(watch.pass(4000), [1, 2]);
            watch.set_mute(3, true);
            assert_eq!(watch.pass(4000), [1, 2]);
        }
    }

    #[test]
    fn gracefully_restarted_node_gets_workers_without_probation() {
        let mut watch = Watch::start();
        watch.pass(500);
        watch.leaving = [id(1)].into();
        assert_eq!(watch.pass(250), [2, 3], "a leaving leader also loses its workers");
        watch.leaving = [id(3)].into();
        assert_eq!(watch.pass(500), [1, 2]);
        watch.leaving.clear();
        watch.set_away(3, true);
        watch.pass(10_000);
        watch.set_away(3, false);
        assert_eq!(watch.pass(500), [1, 2, 3]);
        watch.leaving = [id(1), id(2), id(3)].into();
        assert_eq!(watch.pass(500), [1, 2, 3], "the ring must not become empty");
    }
}
