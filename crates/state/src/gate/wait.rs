//! Names what a closed gate waits for.

use super::{Availability, Gate};
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::queue::Phase;
use longshore_wire::NodeId;
use longshore_wire::task::TaskState;

/// Why a task or a machine may not be interrupted now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wait {
    pub reason: WaitReason,
    /// The worker of the task or the reboot that is awaited.
    pub worker: NodeId,
    /// The instance of that task.
    instance: String,
    /// Since when the task or the machine has been in its state, in Unix milliseconds.
    pub since_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitReason {
    Change,
    Reboot,
    ScheduledRun,
    NotReady,
    NotConnected,
    CannotRestart,
}

impl Wait {
    pub(super) fn for_task(reason: WaitReason, task: &Task) -> Self {
        // A job that is only about to run has been in its state since its last run.
        let status = task.status.as_ref().filter(|status| status.state != TaskState::Scheduled);
        Self { reason, worker: task.node, instance: task.instance.clone(), since_ms: status.map(|it| it.since_ms) }
    }

    /// Whether the wait may never end without an operator.
    pub const fn is_for_fault(&self) -> bool {
        matches!(self.reason, WaitReason::NotReady | WaitReason::NotConnected | WaitReason::CannotRestart)
    }

    /// Continues a sentence after "waits".
    pub fn describe(&self, state: &State) -> String {
        let (instance, worker) = (&self.instance, state.nodes().node_name(self.worker));
        match self.reason {
            WaitReason::Change => format!("until the change of {instance} on {worker} has finished"),
            WaitReason::Reboot => format!("until {worker} is back from its reboot"),
            WaitReason::ScheduledRun => format!("until the scheduled run of {instance} on {worker} has finished"),
            WaitReason::NotReady => {
                format!("until {instance} on {worker} is ready and stable, so that the site keeps a working task")
            }
            WaitReason::NotConnected => {
                format!("until {worker} is connected, so that the site keeps a working task of {instance}")
            }
            WaitReason::CannotRestart => {
                let task = state.flows.tasks.at(instance, self.worker);
                let reason = task.and_then(|task| state.flows.restart_obstacle(task)).unwrap_or_default();
                format!("until {instance} on {worker} could start again ({reason})")
            }
        }
    }
}

impl Gate<'_> {
    /// Names an [obstacle](super::Operation::obstacle) among the tasks of an instance.
    pub(crate) fn wait(&self, instance: &str, (availability, worker): (Availability, NodeId)) -> Option<Wait> {
        let task = || self.state.flows.tasks.at(instance, worker);
        Some(match availability {
            Availability::Rebooting => self.wait_for_reboot(worker),
            Availability::InRun => Wait::for_task(WaitReason::ScheduledRun, self.running_reader(instance, worker)?),
            Availability::Changing | Availability::OnTrial => {
                let wait = Wait::for_task(WaitReason::Change, task()?);
                // Until the switch, the time is that of the old process.
                let is_old =
                    super::is_up(task()?) && (availability == Availability::Changing || !task()?.runs_desired_spec());
                if is_old { Wait { since_ms: None, ..wait } } else { wait }
            }
            Availability::NotReady => Wait::for_task(WaitReason::NotReady, task()?),
            Availability::Offline => Wait::for_task(WaitReason::NotConnected, task()?),
            Availability::Idle | Availability::Ready => return None,
        })
    }

    pub(super) fn wait_for_reboot(&self, worker: NodeId) -> Wait {
        let since_ms = self.reboots.get(&worker).and_then(|target| match target.phase {
            Phase::Started(attempt) => Some(attempt.time_ms),
            Phase::Ended { time_ms, .. } => Some(time_ms),
            Phase::Waiting => None,
        });
        Wait { reason: WaitReason::Reboot, worker, instance: String::new(), since_ms }
    }
}
