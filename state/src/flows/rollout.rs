//! Upgrades in waves. Apply chooses each wave; the leader, which has a clock, judges it (`Deadlines`).
//!
//! The instance keeps its old version until the last wave is good. So new tasks, and workers that come back, get a version that
//! is known to work.

mod verdict;

pub use verdict::VersionWarning;

use crate::flows::Flows;
use crate::flows::instances::missing_args;
use crate::flows::record::{App, Instance, Wanted};
use crate::flows::spec::{Target, UpgradeOptions};
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use crate::outcome::{At, Outcome, Reply};
use longshore_wire::task::TaskState;
use longshore_wire::{Code, Failure, NodeId};
use serde::{Deserialize, Serialize};

/// An upgrade or a rollback.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// When it began; tells it from others.
    pub revision: u64,
    /// When the first one began that has not led to a complete version. Tasks with later revisions were touched by one of these.
    pub(crate) first: u64,
    /// Whether it is a rollback. Its repeat must not undo it.
    pub(crate) goes_back: bool,
    /// Whether the tasks that it replaces kept running, unlike those of a job.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) service: bool,
    /// The version that the tasks get.
    pub to: u32,
    /// How.
    pub options: UpgradeOptions,
    /// How far it is.
    pub state: RolloutState,
    /// Number of the present wave, from 1.
    pub wave: u32,
    /// The revision that the tasks of this wave got.
    pub(crate) wave_revision: u64,
    /// Tasks that were good in their waves.
    pub good: usize,
    /// Tasks that have failed.
    pub failures: usize,
    /// The last failure.
    pub reason: Option<String>,
}

/// How far an upgrade is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RolloutState {
    /// Waves are under way.
    Running,
    /// It has stopped, and an operator must decide.
    Failed,
    /// The instance has the new version.
    Complete,
}

/// How a wave went.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct WaveResult {
    pub(crate) instance: String,
    pub(crate) wave_revision: u64,
    pub(crate) good: usize,
    pub(crate) failures: usize,
    pub(crate) reason: Option<String>,
}

impl Instance {
    /// The upgrade that runs or has failed.
    fn unfinished(&self) -> Option<&Rollout> {
        self.rollout.as_ref().filter(|rollout| rollout.state != RolloutState::Complete)
    }

    /// The upgrade that runs.
    pub(crate) fn rolling(&self) -> Option<&Rollout> {
        self.rollout.as_ref().filter(|rollout| rollout.state == RolloutState::Running)
    }

    /// Whether a task must get the instance's version outside of a wave.
    pub(crate) fn must_catch_up(&self, task: &Task, node: &Node) -> bool {
        if !task.is_wanted() || task.version == self.version {
            return false;
        }
        match self.unfinished() {
            // It went away before it got the version of its wave, which may be a bad one.
            _ if node.is_away() => task.current().is_none(),
            _ if self.wanted == Wanted::Paused => false,
            Some(rollout) => {
                rollout.state == RolloutState::Failed
                    && task.revision < rollout.first
                    && ![task.version, self.version].contains(&rollout.to)
            }
            None => true,
        }
    }
}

impl Flows {
    /// The version that an operator means; `None` when there is none to go back to.
    pub fn version_for(&self, instance: &Instance, target: Target) -> Option<u32> {
        let back = |last: &Rollout| if last.goes_back { last.to } else { instance.version };
        match target {
            Target::Version(version) => Some(version),
            Target::Newest => self.app(&instance.app).and_then(App::newest).map(|newest| newest.version),
            Target::Back => instance.unfinished().map(back).or(instance.previous),
        }
    }

    pub(crate) fn upgrade(&mut self, at: At, name: &str, target: Target, options: UpgradeOptions) -> Outcome {
        let instance = self.live_instance(name)?;
        let to = self.version_for(instance, target).ok_or_else(|| {
            let why = format!("the instance '{name}' has had no other version; choose one with `longshore flow upgrade {name} --to VERSION`");
            Failure::new(Code::Conflict, why)
        })?;
        if instance.unfinished().is_none() && to == instance.version {
            return Ok(Reply::Done);
        }
        if instance.rolling().is_some_and(|rollout| rollout.to == to) {
            self.change_instance(name, |instance| {
                instance.rollout.iter_mut().for_each(|rollout| rollout.options = options)
            });
            return Ok(Reply::Done);
        }
        self.check_version(instance, to)?;
        let first = instance.unfinished().map(|last| last.first);
        let (service, before) = (self.replaces_service(instance), instance.clone());
        self.note_rollback(&before, to);
        let (revision, state) = (self.next_stamp(at), RolloutState::Running);
        let rollout = Rollout {
            revision,
            first: first.unwrap_or(revision),
            goes_back: target == Target::Back,
            service,
            to,
            options,
            state,
            wave: 0,
            wave_revision: revision,
            good: 0,
            failures: 0,
            reason: None,
        };
        self.change_instance(name, |instance| instance.rollout = Some(rollout));
        self.end_wave(at, &WaveResult { instance: name.to_owned(), wave_revision: revision, ..WaveResult::default() })
    }

    /// Refuses a version that cannot run, before any task is touched.
    fn check_version(&self, instance: &Instance, version: u32) -> Result<(), Failure> {
        let Instance { app: name, flow: flow_name, .. } = instance;
        let Some((app, flow)) = self.flow_of(instance, version) else {
            let why = format!(
                "the app '{name}' has no version {version} with a flow '{flow_name}'; see `longshore app show {name}`"
            );
            return Err(Failure::new(Code::NotFound, why));
        };
        self.check_policy_change(instance, flow)?;
        super::topics::check_declared(instance.topic.as_deref(), flow, version)?;
        let missing = missing_args(&instance.args, flow).join(", ");
        if !missing.is_empty() {
            let why = format!(
                "version {version} needs the argument {missing}; give it a default in the app, or stop the instance and start it with --arg"
            );
            return Err(Failure::new(Code::Conflict, why));
        }
        let runtime = &app.manifest.runtime;
        if let Some((_, node)) = self.placed(instance).find(|(_, node)| !node.runtimes.contains(runtime)) {
            let why =
                format!("version {version} needs the runtime '{runtime}', which worker '{}' does not offer", node.name);
            return Err(Failure::new(Code::Conflict, why));
        }
        Ok(())
    }

    pub(crate) fn end_wave(&mut self, at: At, result: &WaveResult) -> Outcome {
        let name = &result.instance;
        let mut instance = self.find_instance(name)?.clone();
        let Some(mut rollout) = instance.rolling().filter(|each| each.wave_revision == result.wave_revision).cloned()
        else {
            return Err(Failure::new(Code::Conflict, format!("this wave of '{name}' has ended already")));
        };
        rollout.good += result.good;
        rollout.failures += result.failures;
        rollout.reason = result.reason.clone().or(rollout.reason);
        rollout.wave_revision = self.next_stamp(at);
        let wave = self.next_wave(&instance, &rollout);
        let all_failed = wave.is_empty() && rollout.good == 0 && rollout.failures > 0;
        match self.upgrade_waits(&instance, &rollout) {
            _ if rollout.failures > rollout.options.max_failures || all_failed => rollout.state = RolloutState::Failed,
            Some(_) => (),
            None if wave.is_empty() => rollout.state = RolloutState::Complete,
            None => {
                rollout.wave += 1;
                for node in wave {
                    self.change_task(name, node, |task| task.replace(rollout.wave_revision, rollout.to));
                }
            }
        }
        if rollout.state == RolloutState::Complete && rollout.to != instance.version {
            instance.previous = Some(std::mem::replace(&mut instance.version, rollout.to));
            (instance.completed, instance.completed_partitions) = Default::default();
        }
        self.note_result(&instance.app, &rollout);
        self.change_instance(name, |stored| *stored = Instance { rollout: Some(rollout), ..instance });
        Ok(Reply::Done)
    }

    /// Why a running upgrade cannot go on now.
    pub fn upgrade_waits(&self, instance: &Instance, rollout: &Rollout) -> Option<&'static str> {
        let is_untried = rollout.good == 0 && rollout.to != instance.version;
        let mut placed = self.placed(instance).peekable();
        match rollout.state {
            RolloutState::Running if self.placed(instance).any(|(task, _)| self.restore_reason(task).is_some()) => {
                Some("its tasks wait after a restore")
            }
            RolloutState::Running if instance.wanted == Wanted::Paused => Some("the instance is paused"),
            RolloutState::Running
                if is_untried && placed.peek().is_some() && placed.all(|(_, node)| node.is_away()) =>
            {
                Some("no worker of the instance is connected")
            }
            _ => None,
        }
    }

    /// The workers of the next wave. Tasks that do not work anyway come first.
    fn next_wave(&self, instance: &Instance, rollout: &Rollout) -> Vec<NodeId> {
        let may_complete = !(rollout.service && self.must_keep_running(instance, rollout));
        let works =
            |task: &Task| task.state() == TaskState::Running || (may_complete && task.state() == TaskState::Complete);
        // An earlier upgrade to the same version has failed here: that must not pass for a success now.
        let failed_before = |task: &Task| {
            let is_good = works(task) && task.current().is_some_and(|status| status.restarts == 0);
            (rollout.first..rollout.revision).contains(&task.revision) && !is_good
        };
        let due =
            |(task, node): &(&Task, &Node)| !node.is_away() && (task.version != rollout.to || failed_before(task));
        let mut due: Vec<_> = self.placed(instance).filter(due).collect();
        due.sort_by_key(|(task, node)| (works(task), task.version == instance.version, node.short_id));
        let size = rollout.options.batch.of(self.placed(instance).count());
        due.into_iter().take(size).map(|(_, node)| node.id).collect()
    }

    /// The tasks that an upgrade concerns, with their workers.
    pub fn placed(&self, instance: &Instance) -> impl Iterator<Item = (&Task, &Node)> {
        let tasks = self.tasks_of_instance(&instance.name).filter(|task| task.is_wanted());
        tasks.filter_map(|task| Some((task, self.node(task.node).filter(|node| !node.is_draining())?)))
    }
}
