//! Loops that act only while this node leads: they keep the control group, the owners of workers and the assignments of tasks as
//! they should be.
//!
//! ```text
//! members    state + group + presence of peers ─▶ add learner, promote, replace, remove
//! owners     state + presence of peers + reads ─▶ SetAlive, SetRing
//! placement  state ─────────────────────────────▶ Assign, CloseWorkers
//! deadlines  state + clock ─────────────────────▶ ReleaseWorkers, ReleaseLeases, EndWave, DropVersions
//! leases     state + clock ─────────────────────▶ RevokeLease
//! ephemeral  state + clock ─────────────────────▶ ForgetWorkers
//! retention  state + clock ─────────────────────▶ Expire
//! level      state + group ─────────────────────▶ SetLevel
//! webhooks   events ────────────────────────────▶ HTTP POST, Webhook
//! ```
//!
//! Every loop compares what is with what should be, again and again, and never depends on a single event. Pure functions decide
//! what to do. After an election each loop first waits until this node has applied all that was committed before: decisions on
//! an old state would undo those of the previous leader. What a loop decides is committed in the same term or not at all.

mod deadlines;
mod ephemeral;
mod leases;
mod level;
mod members;
mod owners;
mod placement;
mod retention;
mod webhooks;

use crate::consensus::Group;
use crate::lifecycle::Lifecycle;
use crate::options::Timers;
use crate::peers::Peers;
use crate::secret_keys::SecretKeys;
use longshore_state::{Command, Outcome};
use longshore_transport::DialOptions;
use longshore_wire::Failure;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How often the leader compares: a failure is noticed at most this much later.
const EVERY: Duration = Duration::from_millis(250);
/// A longer time between two turns means that this process was halted, or waited for a majority.
const HALTED: Duration = Duration::from_secs(1);
/// Commands of a plan in one proposal: each names up to 1,000 workers, and a proposal is limited in bytes.
const AT_ONCE: usize = 8;

/// What a loop of the leader needs.
#[derive(Debug, Clone)]
pub(crate) struct Leader {
    group: Group,
    peers: Peers,
    timers: Arc<Timers>,
    leading: Option<Leading>,
    last_turn: Instant,
}

/// A time in which this node leads without a break, and its state is up to date.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Leading {
    term: u64,
    /// Other nodes could not be heard, nor leases renewed, before this.
    since: Instant,
}

impl Leader {
    pub(crate) fn new(group: Group, peers: Peers, timers: Timers) -> Self {
        Self { group, peers, timers: Arc::new(timers), leading: None, last_turn: Instant::now() }
    }

    /// Starts all loops.
    pub(crate) fn spawn(&self, lifecycle: &Lifecycle, dial: DialOptions, keys: &SecretKeys) {
        lifecycle.spawn("membership loop", members::run(self.clone()));
        lifecycle.spawn("owners loop", owners::run(self.clone()));
        lifecycle.spawn("placement loop", placement::run(self.clone()));
        lifecycle.spawn("deadlines loop", deadlines::run(self.clone()));
        lifecycle.spawn("lease loop", leases::run(self.clone()));
        lifecycle.spawn("ephemeral workers loop", ephemeral::run(self.clone()));
        lifecycle.spawn("topic retention loop", retention::run(self.clone()));
        lifecycle.spawn("feature level loop", level::run(self.clone()));
        lifecycle.spawn("webhook loop", webhooks::run(self.clone(), dial, keys.clone()));
        lifecycle.spawn("webhook sealing loop", webhooks::seal::run(self.clone(), keys.clone()));
    }

    /// Waits for the next comparison, and until this node leads.
    async fn next_turn(&mut self) -> Leading {
        loop {
            sleep(EVERY).await;
            if let Some(leading) = self.leads().await {
                return leading;
            }
        }
    }

    /// Since when this node leads with an up-to-date state; `None` while it does not.
    async fn leads(&mut self) -> Option<Leading> {
        let now = *self.group.leadership().borrow();
        let halted = self.last_turn.elapsed() > HALTED;
        self.leading = self.leading.filter(|leading| now.is_leader && leading.term == now.term && !halted);
        if now.is_leader && self.leading.is_none() {
            let since = Instant::now();
            match self.group.read_index().await {
                Ok(()) => self.leading = Some(Leading { term: now.term, since }),
                Err(failure) => tracing::debug!(%failure, "not ready to lead yet"),
            }
        }
        self.last_turn = Instant::now();
        self.leading
    }
}

impl Leading {
    /// Commits what was decided in this term.
    async fn propose(self, group: &Group, commands: Vec<Command>) -> Result<Vec<Outcome>, Failure> {
        group.propose_as_leader(self.term, commands).await
    }

    /// The same for the commands of a plan. What is not carried out is in the next plan again.
    async fn propose_plan(self, group: &Group, commands: &[Command]) {
        for chunk in commands.chunks(AT_ONCE) {
            match self.propose(group, chunk.to_vec()).await {
                Ok(outcomes) => outcomes.into_iter().filter_map(Result::err).for_each(|failure| {
                    tracing::info!(%failure, "a change of tasks was refused; the state has changed since");
                }),
                Err(failure) => return tracing::warn!(%failure, "changes of tasks were not committed; trying again"),
            }
        }
    }

    /// The same for one command; also fails when it is refused.
    async fn propose_one(self, group: &Group, command: Command) -> Result<(), Failure> {
        self.propose(group, vec![command]).await?.into_iter().try_for_each(|outcome| outcome.map(drop))
    }
}
