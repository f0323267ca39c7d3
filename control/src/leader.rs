//! Reconciliation loops that act only while this node is the Raft leader. They maintain the membership of the control
//! group, the owners of workers, and the assignments of tasks.
//!
//! ```text
//! members    state + group + presence of peers ─▶ add learner, promote, replace, remove
//! owners     state + presence of peers + reads ─▶ SetAlive, SetRing
//! placement  state ─────────────────────────────▶ Assign, CloseWorkers
//! deadlines  state + clock ─────────────────────▶ ReleaseWorkers, ReleaseLeases, EndWave, DropVersions
//! leases     state + clock ─────────────────────▶ RevokeLease
//! ephemeral  state + clock ─────────────────────▶ RemoveExpiredWorkers
//! retention  state + clock ─────────────────────▶ Expire
//! quotas     state + memory and disks of voters ▶ SetDefaultQuotas
//! level      state + group ─────────────────────▶ SetLevel
//! problems   state + diagnostics + clock ───────▶ Problem
//! webhooks   events + scans ────────────────────▶ HTTP POST, Webhook
//! ```
//!
//! Every loop repeatedly compares the actual state with the desired state, and never depends on a single event. Pure
//! functions make the decisions. After an election, each loop first waits until this node has applied all previously
//! committed entries, because decisions based on a stale state would undo those of the previous leader. A decision is
//! committed in the term in which it was made, or not at all.

mod deadlines;
mod ephemeral;
mod leases;
mod level;
mod members;
mod owners;
mod placement;
mod problems;
mod quotas;
mod retention;
mod webhooks;

use crate::clock;
use crate::consensus::Group;
use crate::diagnostics::QuorumWatch;
use crate::lifecycle::Lifecycle;
use crate::options::Timers;
use crate::peers::Peers;
use crate::problems::Problems;
use crate::resources::history::History;
use crate::secret_keys::SecretKeys;
use longshore_state::{Command, Outcome};
use longshore_transport::DialOptions;
use longshore_wire::Failure;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// Interval between reconciliation passes. It bounds the delay in noticing a failure.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(250);
/// A longer gap between two passes means that this process was suspended or was waiting for a quorum.
const STALL_THRESHOLD: Duration = Duration::from_secs(1);
/// Nothing that has a longer lifetime expires within this time after an election.
const TAKEOVER_GRACE: Duration = Duration::from_secs(10);
/// Maximum number of a plan's commands in one proposal. Each command may list thousands of workers, and the size
/// of a proposal is limited.
const MAX_COMMANDS_PER_PROPOSAL: usize = 8;

/// The context of a leader loop. Each loop has its own clone, which tracks leadership independently.
#[derive(Debug, Clone)]
pub(crate) struct LeaderContext {
    group: Group,
    peers: Peers,
    quorum: QuorumWatch,
    timers: Arc<Timers>,
    /// The current period of leadership. `None` while this node is not an up-to-date leader.
    tenure: Option<Tenure>,
    /// When leadership was last checked. A long gap ends the tenure.
    last_checked_at: Instant,
}

/// An uninterrupted period in which this node is the leader and its state is up to date.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Tenure {
    term: u64,
    /// The start of the period. Timeouts count from here, because before it other nodes could not report to this leader
    /// and leases could not be renewed.
    since: Instant,
}

impl LeaderContext {
    pub(crate) fn new(group: Group, peers: Peers, quorum: QuorumWatch, timers: Timers) -> Self {
        Self { group, peers, quorum, timers: Arc::new(timers), tenure: None, last_checked_at: Instant::now() }
    }

    /// Spawns all leader loops.
    pub(crate) fn spawn(
        &self,
        lifecycle: &Lifecycle,
        dial: DialOptions,
        keys: &SecretKeys,
        problems: Problems,
        history: History,
    ) {
        lifecycle.spawn("membership loop", members::run(self.clone()));
        lifecycle.spawn("owners loop", owners::run(self.clone()));
        lifecycle.spawn("placement loop", placement::run(self.clone()));
        lifecycle.spawn("deadlines loop", deadlines::run(self.clone()));
        lifecycle.spawn("lease loop", leases::run(self.clone()));
        lifecycle.spawn("ephemeral workers loop", ephemeral::run(self.clone()));
        lifecycle.spawn("topic retention loop", retention::run(self.clone()));
        lifecycle.spawn("segment retention loop", retention::trim_segments(self.clone(), history));
        lifecycle.spawn("quota loop", quotas::run(self.clone()));
        lifecycle.spawn("feature level loop", level::run(self.clone()));
        let (announced, scans) = watch::channel(());
        lifecycle.spawn("problem loop", problems::run(self.clone(), problems, announced));
        lifecycle.spawn("webhook loop", webhooks::run(self.clone(), dial, keys.clone(), scans));
        lifecycle.spawn("webhook sealing loop", webhooks::seal::run(self.clone(), keys.clone()));
    }

    /// Waits until the next reconciliation pass is due and this node is the leader.
    async fn next_pass(&mut self) -> Tenure {
        loop {
            self.pause().await;
            if let Some(tenure) = self.check_leadership().await {
                return tenure;
            }
        }
    }

    /// How much of a `lifetime` that began at `stamp_ms` had passed when this node took over. The time without a quorum
    /// does not count, and enough is left for a renewal to reach the new leader.
    fn spent_before_tenure(&self, stamp_ms: u64, lifetime: Duration) -> Duration {
        let state = self.group.state();
        if state.nodes().holds_deletions(clock::now_ms()) {
            return Duration::ZERO;
        }
        // A restore may have lost a later stamp.
        let stamp_ms = stamp_ms.max(state.nodes().restore_time_ms());
        let outage = Duration::from_millis(self.quorum.gap_ms().unwrap_or(0));
        clock::least_age(stamp_ms).saturating_sub(outage).min(lifetime.saturating_sub(TAKEOVER_GRACE))
    }

    /// Waits between two passes. On a follower this lasts until its election, so that idle nodes wake rarely.
    async fn pause(&self) {
        sleep(RECONCILE_INTERVAL).await;
        if self.tenure.is_none() {
            let _ = self.group.leadership().wait_for(|leadership| leadership.is_leader).await;
        }
    }

    /// Returns the current tenure, or `None` if this node is not the leader or its state is not up to date yet.
    async fn check_leadership(&mut self) -> Option<Tenure> {
        let leadership = *self.group.leadership().borrow();
        let was_stalled = self.last_checked_at.elapsed() > STALL_THRESHOLD;
        self.tenure =
            self.tenure.filter(|tenure| leadership.is_leader && tenure.term == leadership.term && !was_stalled);
        if leadership.is_leader && self.tenure.is_none() {
            let since = Instant::now();
            match self.group.read_index().await {
                Ok(()) if self.group.is_below_floor() || !clock::is_set() => (),
                Ok(()) => self.tenure = Some(Tenure { term: leadership.term, since }),
                Err(failure) => tracing::debug!(%failure, "the new leader has not applied all committed entries yet"),
            }
        }
        self.last_checked_at = Instant::now();
        self.tenure
    }
}

impl Tenure {
    /// Commits commands in this term, or not at all.
    async fn propose(self, group: &Group, commands: Vec<Command>) -> Result<Vec<Outcome>, Failure> {
        group.propose_as_leader(self.term, commands).await
    }

    /// Commits the commands of a plan in chunks. A command that is not applied reappears in the next plan.
    async fn propose_plan(self, group: &Group, commands: &[Command]) {
        for chunk in commands.chunks(MAX_COMMANDS_PER_PROPOSAL) {
            match self.propose(group, chunk.to_vec()).await {
                Ok(outcomes) => {
                    for failure in outcomes.into_iter().filter_map(Result::err) {
                        tracing::info!(%failure, "task change rejected: the state changed after it was planned");
                    }
                }
                Err(failure) => return tracing::warn!(%failure, "failed to commit task changes; retrying"),
            }
        }
    }

    /// Commits one command. Also fails if the state machine rejects it.
    async fn propose_one(self, group: &Group, command: Command) -> Result<(), Failure> {
        self.propose(group, vec![command]).await?.into_iter().try_for_each(|outcome| outcome.map(drop))
    }
}
