//! Says whether a working task may be stopped now (docs/internals/decisions/0055-one-gate.md). Rollouts, catch-ups,
//! adoptions and reboots all ask here.
//!
//! A task's *site* is the value of its `per` label, or else of `site`. The gate is closed while the task or its machine
//! is busy, and while it is its site's last ready task and another one there is not ready.
//!
//! An operation waits only for what is in progress or broken, and never for another that waits. This runs outside apply,
//! which only rejects a decision that another one has overtaken.

mod interruptions;
mod reboots;
mod wait;

pub use interruptions::{Interruption, interruptions};
pub use reboots::{RebootGate, awaits_exit};
pub use wait::{Wait, WaitReason};

use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::rollout::RolloutSubject;
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::nodes::record::Node;
use crate::queue::{Target, TargetState};
use longshore_wire::NodeId;
use longshore_wire::deployment::Phase;
use longshore_wire::task::{DesiredNodeState, TaskState};
use longshore_wire::verdict::{Lifetime, Verdict};
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

/// What a task means for its site. The earlier a variant stands, the more operations wait for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Availability {
    /// Its process is being replaced, or is about to be.
    Changing,
    Rebooting,
    /// It serves while its wave downloads or verifies a change, which may take hours.
    OnTrial,
    NotReady,
    Offline,
    /// Nobody expects it to serve.
    Idle,
    /// It serves, and a scheduled run is reading its data.
    InRun,
    Ready,
}

/// What wants to stop a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    /// It takes a secret value or the task itself away, so it waits only for what ends soon.
    Removal,
    /// No rollout waits for an offline worker.
    Change,
    Reboot,
}

/// The tasks of one instance in one site.
#[derive(Debug, Default)]
pub(crate) struct Site {
    ready: usize,
    others: BTreeSet<(Availability, NodeId)>,
}

/// Finds the availability of tasks.
pub(crate) struct Gate<'a> {
    state: &'a State,
    /// The machines that a reboot has taken down.
    reboots: BTreeMap<NodeId, &'a Target>,
    /// The names of each instance with `data_from` and of its source.
    readers: Vec<(&'a str, &'a str)>,
}

impl Availability {
    pub(crate) const fn is_ready(self) -> bool {
        matches!(self, Self::Ready | Self::InRun)
    }
}

impl Site {
    pub(crate) fn insert(&mut self, worker: NodeId, availability: Availability) {
        if availability.is_ready() {
            self.ready += 1;
        } else {
            self.others.insert((availability, worker));
        }
    }

    /// Records that a task with this availability is about to change.
    pub(crate) fn take(&mut self, worker: NodeId, availability: Availability) {
        self.ready -= usize::from(availability.is_ready());
        self.insert(worker, Availability::Changing);
    }
}

impl Operation {
    /// The rule of the gate. Returns the availability and the worker of the task for which the one on `worker` must wait.
    pub(crate) fn obstacle(
        self,
        worker: NodeId,
        own: Availability,
        site: Option<&Site>,
    ) -> Option<(Availability, NodeId)> {
        let last_awaited = match self {
            Self::Removal => Availability::Rebooting,
            Self::Change => Availability::NotReady,
            Self::Reboot => Availability::Offline,
        };
        match (own, self) {
            // Only a reboot waits for the task's own change. Its worker merges a further one into that.
            (Availability::Rebooting, _)
            | (Availability::InRun, Self::Change)
            | (Availability::Changing | Availability::OnTrial, Self::Reboot) => Some((own, worker)),
            (Availability::Ready | Availability::InRun | Availability::OnTrial | Availability::Changing, _) => {
                let site = site.filter(|site| site.ready == usize::from(own.is_ready()))?;
                let other = site.others.iter().find(|(_, other)| *other != worker)?;
                (other.0 <= last_awaited).then_some(*other)
            }
            _ => None,
        }
    }
}

impl<'a> Gate<'a> {
    pub(crate) fn new(state: &'a State) -> Self {
        Self::with_reboots(state, state.queue().reboots(state.nodes()).collect())
    }

    fn with_reboots(state: &'a State, reboots: BTreeMap<NodeId, &'a Target>) -> Self {
        let flows = &state.flows;
        let readers = flows
            .instances
            .iter()
            .filter_map(|it| Some((it.name.as_str(), flows.catalog().data_source(it, it.version)?)));
        Self { state, reboots, readers: readers.collect() }
    }

    pub(crate) fn availability(&self, instance: &Instance, task: &Task, node: &Node) -> Availability {
        let flows = &self.state.flows;
        let state = task.status.as_ref().map(|status| status.state);
        let condition = flows.reported_condition(task);
        // A worker that restarts for new settings is back in a moment, so a task that did not work still counts as such.
        let is_still_down = || !condition.works() && self.state.queue().is_configuring(self.state.nodes(), node.id);
        let is_connected = !node.is_disconnected() || is_still_down();
        let is_drained = node.desired_state == DesiredNodeState::Drained;
        let is_wanted = instance.desired_state == DesiredInstanceState::Running && !is_drained;
        let is_stopping = state == Some(TaskState::Stopping) || (is_drained && state == Some(TaskState::Running));
        let is_broken = is_connected && condition.has_failed;
        let availability = match self.reboots.get(&node.id).map(|target| target.state()) {
            None if is_connected && is_stopping => Availability::Changing,
            _ if !is_wanted || !task.should_run() || task.is_done() => Availability::Idle,
            Some(TargetState::Started) if !is_broken => Availability::Rebooting,
            Some(_) => Availability::NotReady,
            None if !is_connected => Availability::Offline,
            None if task.is_adopting() => Availability::Changing,
            None if !node.is_below_floor()
                && let Some(availability) = self.availability_in_wave(instance, task) =>
            {
                availability
            }
            // Its worker looks for a hand-run project only after the download.
            None if state == Some(TaskState::Fetching)
                && !is_broken
                && flows.apps.adopts_project(instance, task.version) =>
            {
                Availability::OnTrial
            }
            None if !condition.works() => Availability::NotReady,
            None if self.running_reader(&instance.name, node.id).is_some() => Availability::InRun,
            None => Availability::Ready,
        };
        let is_job =
            || flows.catalog().running_settings(task).is_some_and(|it| Lifetime::of(it, true) == Lifetime::Job);
        if matches!(availability, Availability::NotReady | Availability::Offline) && is_job() {
            Availability::Idle
        } else {
            availability
        }
    }

    /// The availability of a task that a wave has taken, until it has passed. The wave's deadline bounds that time.
    fn availability_in_wave(&self, instance: &Instance, task: &Task) -> Option<Availability> {
        let has_open_turn = |subject| {
            let waves = instance
                .active_rollout(subject)
                .or_else(|| self.state.flows.catch_ups().missed_rollout(instance, subject));
            let turn = task.turn_since(subject, 0).filter(|turn| turn.result.is_none());
            turn.zip(waves).is_some_and(|(turn, waves)| turn.rollout == waves.revision)
        };
        // A catch-up that was released before the next rollout began still switches.
        let is_about_to_switch = task.turns.spec.is_some_and(|turn| turn.result.is_none())
            && task.is_before_switch()
            && (matches!(task.phase(), Some(Phase::Downloading | Phase::Preparing))
                || self.state.flows.deployments().is_on_its_way(task));
        let of_spec = (has_open_turn(RolloutSubject::Spec) || is_about_to_switch) && !task.is_staged();
        let of_secrets = has_open_turn(RolloutSubject::Secrets) && !task.is_hand_run();
        let secrets_phase = task.deployment_status().and_then(|it| it.secrets_change.as_ref()).map(|it| it.phase);
        let awaits_switch = (of_spec && matches!(task.phase(), Some(Phase::Preparing | Phase::Staged | Phase::Due)))
            || (of_secrets && secrets_phase == Some(Phase::Preparing))
            || ((of_spec || of_secrets) && self.state.flows.deployments().is_on_its_way(task));
        let verdict = LazyCell::new(|| self.state.flows.verdicts().of(task));
        // A secret's wave may be waiting for the rollback of a broken task.
        let is_judged = of_spec || (of_secrets && instance.running_secret_rollout().is_some() && !verdict.is_failing());
        if awaits_switch || (is_judged && !is_up(task)) {
            return Some(Availability::Changing);
        }
        let is_downloading = of_spec && task.phase() == Some(Phase::Downloading);
        (is_downloading || (is_judged && *verdict == Verdict::Pending)).then_some(Availability::OnTrial)
    }

    /// The job whose run is reading the data of an instance's task on this worker.
    fn running_reader(&self, instance: &str, worker: NodeId) -> Option<&'a Task> {
        let readers = self.readers.iter().filter(|(_, source)| *source == instance);
        readers.filter_map(|(reader, _)| self.state.flows.tasks.at(reader, worker)).find(|job| is_in_run(job))
    }

    /// The rebooting machines on which a task of this instance has worked, and has lost its lease since.
    pub(crate) fn awaited_machines(&self, instance: &str) -> impl Iterator<Item = &'a Node> {
        let had_task = move |target: &Target| {
            let health = target.machine.as_ref().and_then(|machine| machine.health.as_ref());
            target.state() == TargetState::Started && health.is_some_and(|health| health.working.contains(instance))
        };
        self.reboots
            .iter()
            .filter(move |(worker, target)| had_task(target) && self.state.flows.tasks.at(instance, **worker).is_none())
            .filter_map(|(worker, _)| self.state.nodes().node(*worker))
    }
}

/// Whether a task has got past its start, whatever its verdict is.
pub(crate) fn is_up(task: &Task) -> bool {
    task.is_hand_run()
        || task.status.as_ref().is_some_and(|status| matches!(status.state, TaskState::Running | TaskState::Scheduled))
}

/// Whether a scheduled task's run is in progress, or has been requested.
fn is_in_run(task: &Task) -> bool {
    match task.status.as_ref().filter(|status| status.schedule.is_some()).map(|status| status.state) {
        Some(TaskState::Starting | TaskState::Running) => true,
        Some(TaskState::Scheduled) => task.runs.request > 0,
        _ => false,
    }
}
