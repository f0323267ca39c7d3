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

use super::{LeaderContext, Tenure};
use crate::consensus::MAX_STATE_AGE;
use crate::peers::Presence;
use longshore_state::{Command, State};
use longshore_wire::NodeId;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long a control node must stay healthy after its first failure before it gets workers again. The period doubles
/// with each further failure.
const INITIAL_PROBATION: Duration = Duration::from_secs(5);
/// The longest time that a failed control node must stay healthy before it gets workers again.
const MAX_PROBATION: Duration = Duration::from_secs(300);
/// If a node has not failed for this long, its next failure counts as the first.
const PROBATION_RESET_TIME: Duration = Duration::from_secs(900);
/// A node reports an applied read every 0.5 s. A longer gap than this (three missed reports) restarts its probation.
const MAX_READ_GAP: Duration = Duration::from_secs(2);

/// Runs the leader loop that tracks the liveness of control nodes and assigns workers to them.
pub(super) async fn run(mut leader: LeaderContext) {
    let mut nodes = HashMap::new();
    loop {
        let tenure = leader.next_pass().await;
        reconcile(&leader, tenure, &mut nodes).await;
    }
}

/// Commits any needed changes to the liveness of control nodes and to the set of owners in the ring.
async fn reconcile(
    LeaderContext { group, peers, timers, .. }: &LeaderContext,
    tenure: Tenure,
    nodes: &mut HashMap<NodeId, Eligibility>,
) {
    let state = group.state();
    let observe = |node| Observation {
        presence: peers.presence(node),
        is_leaving: peers.is_leaving(node),
        last_read: group.last_read_started_at(node).unwrap_or(tenure.since).max(tenure.since),
    };
    let timing = Timing { leader_since: tenure.since, now: Instant::now(), grace: timers.ring_grace };
    let commands = plan(&state, nodes, observe, timing);
    if commands.is_empty() {
        return;
    }
    for command in &commands {
        match command {
            Command::SetAlive { node, alive: true } => {
                tracing::info!(node = state.nodes().node_name(*node), "a control node is up")
            }
            Command::SetAlive { node, .. } => {
                tracing::info!(node = state.nodes().node_name(*node), "a control node is down")
            }
            Command::SetRing { owners } => {
                let owners = owners.iter().map(|owner| state.nodes().node_name(*owner)).collect::<Vec<_>>().join(", ");
                tracing::info!(owners, "rebalancing workers");
            }
            _ => (),
        }
    }
    match tenure.propose(group, commands).await {
        Ok(outcomes) => {
            for failure in outcomes.into_iter().filter_map(Result::err) {
                tracing::warn!(%failure, "failed to assign workers to control nodes; retrying");
            }
        }
        Err(failure) => tracing::warn!(%failure, "failed to assign workers to control nodes; retrying"),
    }
}

/// The connection state and progress of a control node, as observed by the leader.
#[derive(Debug, Clone, Copy)]
struct Observation {
    /// Whether the leader has a session with the node.
    presence: Presence,
    /// Whether the node has announced that it is shutting down.
    is_leaving: bool,
    /// The start time of the latest read that the node has applied, but no earlier than the start of this leader's
    /// tenure.
    last_read: Instant,
}

/// The time inputs of one reconciliation pass.
#[derive(Debug, Clone, Copy)]
struct Timing {
    /// When this node's current period of leadership started.
    leader_since: Instant,
    now: Instant,
    /// How long a node may be disconnected before it counts as down.
    grace: Duration,
}

/// Tracks whether a control node is eligible to own workers.
#[derive(Debug)]
struct Eligibility {
    /// Whether the node may currently own workers.
    is_eligible: bool,
    /// The start of the current period in which the node has kept its state up to date without a gap.
    steady_since: Instant,
    /// The end of the period that starts at `steady_since`: the time of the node's latest linearizable read.
    steady_until: Instant,
    /// How long the node must keep its state up to date without a gap before it gets workers.
    probation: Duration,
    last_failure_at: Option<Instant>,
}

impl Eligibility {
    fn new(owns_workers: bool, leader_since: Instant) -> Self {
        let steady_since = leader_since;
        let steady_until = leader_since;
        Self { is_eligible: owns_workers, steady_since, steady_until, probation: Duration::ZERO, last_failure_at: None }
    }

    /// Updates the node's eligibility and probation period from the latest observation.
    fn update(&mut self, observation: Observation, Timing { now, grace, .. }: Timing) {
        let is_available = observation.presence == Presence::Connected && !observation.is_leaving;
        if !is_available || observation.last_read - self.steady_until > MAX_READ_GAP {
            self.steady_since = observation.last_read;
        }
        self.steady_until = observation.last_read;
        if observation.is_leaving {
            self.is_eligible = false;
        } else if !self.is_eligible {
            self.is_eligible = self.steady_until - self.steady_since > self.probation;
        } else if observation.presence.is_disconnected_for(grace) || now - observation.last_read >= MAX_STATE_AGE {
            let failed_recently = self.last_failure_at.is_some_and(|last| now - last < PROBATION_RESET_TIME);
            self.probation = if failed_recently { (self.probation * 2).min(MAX_PROBATION) } else { INITIAL_PROBATION };
            self.last_failure_at = Some(now);
            self.steady_since = self.steady_until;
            self.is_eligible = false;
        }
    }
}

/// Returns the commands that update which control nodes are alive, and that make exactly the eligible nodes the owners
/// of workers. If no node is eligible, the ring stays as it is.
fn plan(
    state: &State,
    nodes: &mut HashMap<NodeId, Eligibility>,
    observe: impl Fn(NodeId) -> Observation,
    timing: Timing,
) -> Vec<Command> {
    let mut commands = Vec::new();
    let mut owners = Vec::new();
    nodes.retain(|node, _| state.nodes().node(*node).is_some());
    for node in state.nodes().controls() {
        let observation = observe(node.id);
        let alive = match observation.presence {
            Presence::Connected => true,
            Presence::Disconnected(_) => node.alive && !observation.presence.is_disconnected_for(timing.grace),
        };
        if alive != node.alive {
            commands.push(Command::SetAlive { node: node.id, alive });
        }
        let owns_workers = state.nodes().ring().owners().contains(&node.id);
        let eligibility = nodes.entry(node.id).or_insert_with(|| Eligibility::new(owns_workers, timing.leader_since));
        eligibility.update(observation, timing);
        if eligibility.is_eligible {
            owners.push(node.id);
        }
    }
    owners.sort_unstable();
    if !owners.is_empty() && owners != state.nodes().ring().owners() {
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

    const MILLISECOND: Duration = Duration::from_millis(1);
    /// The step by which the simulated clock advances: one reconciliation pass.
    const TICK: Duration = super::super::RECONCILE_INTERVAL;

    /// Builds a test `NodeId` whose numeric value is `number`.
    fn id(number: u128) -> NodeId {
        NodeId::from_u128(number)
    }

    /// A leader with its state and a simulated clock.
    struct Simulation {
        state: State,
        /// The leader's record of whether each control node may own workers.
        nodes: HashMap<NodeId, Eligibility>,
        timing: Timing,
        /// Since when each node has had no session. Such a node applies nothing either.
        disconnected: HashMap<NodeId, Instant>,
        /// Since when each node has applied nothing although it has a session.
        stalled: HashMap<NodeId, Instant>,
        /// The nodes that have announced that they are shutting down.
        leaving: BTreeSet<NodeId>,
    }

    impl Simulation {
        /// Creates a simulation of three control nodes, of which node 1 is the leader.
        fn start() -> Self {
            let started = Instant::now() + Duration::from_secs(3600);
            let mut sim = Self {
                state: State::default(),
                nodes: HashMap::new(),
                timing: Timing { leader_since: started, now: started, grace: Duration::from_secs(2) },
                disconnected: HashMap::new(),
                stalled: HashMap::new(),
                leaving: BTreeSet::new(),
            };
            let name = "test".to_owned();
            sim.apply(Command::InitCluster { cluster_id: ClusterId::default(), name, verifiers: vec![] });
            for number in 1..=3 {
                sim.apply(Command::RegisterControl(ControlNode {
                    node: id(number),
                    name: format!("c{number}"),
                    boot: RequestId::from_u128(number),
                    addresses: vec![],
                    release: String::new(),
                    level: 1,
                }));
            }
            sim
        }

        /// Applies a command to the simulated state, and panics if it is rejected.
        fn apply(&mut self, command: Command) {
            let index = self.state.applied() + 1;
            let request_id = RequestId::from_u128(u128::from(index));
            self.state.apply(index, &[Proposal { request_id, since: 0, now_ms: 0, command }])[0].as_ref().unwrap();
        }

        /// Advances the clock by `millis`, and returns the numeric ids of the control nodes that then own workers.
        fn advance(&mut self, millis: u32) -> Vec<u128> {
            let end = self.timing.now + MILLISECOND * millis;
            while self.timing.now < end {
                self.timing.now += TICK;
                let now = self.timing.now;
                let observe = |node| Observation {
                    presence: match self.disconnected.get(&node) {
                        Some(since) => Presence::Disconnected(now - *since),
                        None => Presence::Connected,
                    },
                    is_leaving: self.leaving.contains(&node),
                    last_read: *self.disconnected.get(&node).or(self.stalled.get(&node)).unwrap_or(&now),
                };
                for command in plan(&self.state, &mut self.nodes, observe, self.timing) {
                    self.apply(command);
                }
            }
            self.state.nodes().ring().owners().iter().map(|owner| owner.as_u128()).collect()
        }

        /// Sets whether the control node with the numeric id `node` stops applying log entries while it stays
        /// connected.
        fn set_stalled(&mut self, node: u128, stalled: bool) {
            if stalled {
                self.stalled.insert(id(node), self.timing.now)
            } else {
                self.stalled.remove(&id(node))
            };
        }

        /// Sets whether the control node with the numeric id `node` has lost its session with the leader.
        fn set_disconnected(&mut self, node: u128, disconnected: bool) {
            if disconnected {
                self.disconnected.insert(id(node), self.timing.now)
            } else {
                self.disconnected.remove(&id(node))
            };
        }
    }

    #[test]
    fn disconnected_or_stalled_node_loses_its_workers() {
        let mut sim = Simulation::start();
        assert_eq!(sim.advance(500), [1, 2, 3]);
        sim.set_disconnected(3, true);
        assert_eq!(sim.advance(1750), [1, 2, 3]);
        assert_eq!(sim.advance(250), [1, 2]);
        assert!(!sim.state.nodes().node(id(3)).unwrap().alive);
        sim.set_stalled(2, true);
        assert_eq!(sim.advance(4750), [1, 2]);
        assert_eq!(sim.advance(250), [1]);
        assert!(sim.state.nodes().node(id(2)).unwrap().alive, "a stalled node with a session is still alive");
        sim.set_stalled(1, true);
        assert_eq!(sim.advance(9000), [1], "the last owner must keep its workers");
    }

    #[test]
    fn probation_doubles_with_each_failure_and_resets_later() {
        let mut sim = Simulation::start();
        sim.advance(500);
        for probation in [5000, 10_000, 20_000] {
            sim.set_stalled(3, true);
            assert_eq!(sim.advance(5000), [1, 2]);
            sim.set_stalled(3, false);
            assert_eq!(sim.advance(probation), [1, 2], "probation of {probation} ms");
            assert_eq!(sim.advance(1000), [1, 2, 3]);
        }
        sim.advance(1_000_000);
        sim.set_stalled(3, true);
        sim.advance(5000);
        sim.set_stalled(3, false);
        assert_eq!(sim.advance(6000), [1, 2, 3], "the probation period must have been reset");
    }

    #[test]
    fn flapping_node_gets_no_workers() {
        let mut sim = Simulation::start();
        sim.advance(500);
        sim.set_stalled(3, true);
        sim.advance(5000);
        for _ in 0..100 {
            sim.set_stalled(3, false);
            assert_eq!(sim.advance(4000), [1, 2]);
            sim.set_stalled(3, true);
            assert_eq!(sim.advance(4000), [1, 2]);
        }
    }

    #[test]
    fn gracefully_restarted_node_gets_workers_without_probation() {
        let mut sim = Simulation::start();
        sim.advance(500);
        sim.leaving = [id(1)].into();
        assert_eq!(sim.advance(250), [2, 3], "a leaving leader also loses its workers");
        sim.leaving = [id(3)].into();
        assert_eq!(sim.advance(500), [1, 2]);
        sim.leaving.clear();
        sim.set_disconnected(3, true);
        sim.advance(10_000);
        sim.set_disconnected(3, false);
        assert_eq!(sim.advance(500), [1, 2, 3]);
        sim.leaving = [id(1), id(2), id(3)].into();
        assert_eq!(sim.advance(500), [1, 2, 3], "the ring must not become empty");
    }
}
