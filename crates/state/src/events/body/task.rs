//! The events of a task.

use crate::event::{Category, NewEvent, NodeRef};
use crate::flows::change_failure::ChangeFailure;
use longshore_wire::delivery::{Backlog, Blockage};
use longshore_wire::schedule::RunResult;
use longshore_wire::{TaskId, replay};
use serde::{Deserialize, Serialize};
use std::fmt::{self, Display};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TaskEvent {
    pub(crate) task: TaskId,
    pub(crate) instance: String,
    pub(crate) app: String,
    pub(crate) node: NodeRef,
    /// The version that the task runs, if its worker has reported that.
    pub(crate) version: Option<u32>,
    pub(crate) restarts: Option<u32>,
    pub(crate) transition: Transition,
}

/// A change in a task's lifecycle, health or delivery.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Transition {
    Started,
    Ready,
    Paused,
    Resumed,
    /// The task's process exited, or the task was lost or removed.
    Ended {
        reason: EndReason,
        exit_code: Option<i32>,
        /// Whether the exit counts as a failure, as opposed to a completion or a deliberate stop.
        failed: bool,
    },
    /// One run of a scheduled task finished.
    RunEnded(RunResult),
    /// The health check failed. There is no reason if it has passed again since.
    Unhealthy(Option<String>),
    /// The health check passes again after a failure.
    Healthy,
    /// The transition is that of this service of a Compose project.
    OfService(String, Box<Self>),
    /// A change to this version has failed on the worker.
    ChangeFailed {
        version: u32,
        failure: ChangeFailure,
        rolled_back: bool,
        exit_code: Option<i32>,
    },
    Blocked {
        blockage: Blockage,
        backlog: Backlog,
    },
    Unblocked,
    Dropped {
        count: u64,
        total: u64,
        cause: Option<String>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum EndReason {
    /// The worker's own message.
    Reported(String),
    ExitCode(i32),
    /// The worker has reported neither a message nor an exit code.
    Unknown,
    Replaced,
    Stopped,
    Removed,
    WorkerLost,
    /// The worker's report lacks the task.
    Missing,
    ServiceFailed(String),
    /// Scheduled runs whose results the report no longer lists.
    EarlierRuns {
        runs: u64,
        failed: u64,
    },
}

impl TaskEvent {
    pub(in crate::events) fn describe(&self) -> NewEvent {
        self.describe_transition(&self.transition)
    }

    /// Completes a sentence that starts with the task's name.
    pub(in crate::events) fn sentence(&self, predicate: &str) -> String {
        format!("task {} on {} {predicate}", self.task, self.node.name)
    }

    fn describe_transition(&self, transition: &Transition) -> NewEvent {
        let event = |kind, predicate: &str| {
            NewEvent::new(Category::Tasks, kind, self.sentence(predicate))
                .with("task", &self.task)
                .with("instance", &self.instance)
                .with("app", &self.app)
                .about(&self.node)
        };
        let ended = |reason: &EndReason, exit_code: Option<i32>, failed: bool| {
            let predicate = match self.transition {
                Transition::OfService(..) => format!("reports that {reason}"),
                _ => reason.predicate(),
            };
            let event = event("task.ended", &predicate).with("reason", reason.to_string());
            event.with("exit_code", exit_code).with("failed", failed)
        };
        match transition {
            Transition::Started => {
                let version = self.version.filter(|_| self.transition == Transition::Started);
                let predicate =
                    version.map_or_else(|| "started".to_owned(), |version| format!("started version {version}"));
                event("task.started", &predicate).with("version", self.version).with("restarts", self.restarts)
            }
            Transition::Ready => event("task.ready", "is ready"),
            Transition::Paused => event("task.paused", "is paused"),
            Transition::Resumed => event("task.resumed", "runs again"),
            Transition::Ended { reason, exit_code, failed } => ended(reason, *exit_code, *failed),
            Transition::RunEnded(run) => ended(&EndReason::of_run(run), run.exit_code, run.failure.is_some())
                .with("started", run.started_ms)
                .with("duration_ms", run.duration_ms)
                .with("skipped", run.skipped),
            Transition::Unhealthy(reason) => {
                let reason = reason.as_deref().unwrap_or("it has recovered since");
                event("task.unhealthy", &format!("is unhealthy: {reason}")).with("reason", reason)
            }
            Transition::Healthy => event("task.healthy", "is healthy again"),
            Transition::OfService(service, inner) => self.describe_transition(inner).with("service", service),
            Transition::ChangeFailed { version, failure, rolled_back, exit_code } => {
                let reason = failure.to_string();
                let event = event("rollout.task_failed", &reason).with("reason", reason).with("version", version);
                event.with("rolled_back", rolled_back).with("exit_code", exit_code)
            }
            Transition::Blocked { blockage, backlog } => event("task.blocked", &format!("is {blockage}"))
                .with("reason", &blockage.cause)
                .with("backlog_bytes", backlog.bytes)
                .with("lag", backlog.lag),
            Transition::Unblocked => event("task.unblocked", "is no longer blocked"),
            Transition::Dropped { count, total, cause } => {
                let noun = if *count == 1 { "event" } else { "events" };
                let suffix = cause.as_ref().map(|cause| format!(": {cause}")).unwrap_or_default();
                let event = event("task.dropped", &format!("dropped {count} {noun}{suffix}"));
                event.with("count", count).with("total", total).with("reason", cause)
            }
        }
    }
}

impl EndReason {
    /// The worker's message, or else the exit code.
    pub(crate) fn new(message: Option<&impl Display>, exit_code: Option<i32>) -> Self {
        message.map_or_else(|| Self::of_exit(exit_code), |message| Self::Reported(message.to_string()))
    }

    pub(crate) fn of_exit(exit_code: Option<i32>) -> Self {
        exit_code.map_or(Self::Unknown, Self::ExitCode)
    }

    pub(in crate::events) fn of_run(run: &RunResult) -> Self {
        Self::new(run.failure.as_ref(), Some(0))
    }

    /// Continues a sentence that starts with the task's name.
    pub(in crate::events) fn predicate(&self) -> String {
        match self {
            Self::Reported(message) if replay::starts_with_ended(message) => message.clone(),
            _ => format!("ended: {self}"),
        }
    }
}

impl Display for EndReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Reported(message) => f.write_str(message),
            Self::ExitCode(code) => write!(f, "exit code {code}"),
            Self::Unknown => f.write_str("the cause is unknown; its machine may have lost power or rebooted"),
            Self::Replaced => f.write_str("it was replaced"),
            Self::Stopped => f.write_str("it was stopped"),
            Self::Removed => f.write_str("it was removed from its worker"),
            Self::WorkerLost => f.write_str("its worker was lost"),
            Self::Missing => f.write_str("its worker no longer has it"),
            Self::ServiceFailed(service) => write!(f, "service '{service}' has failed"),
            Self::EarlierRuns { runs, failed } => write!(f, "{runs} earlier runs, of which {failed} failed"),
        }
    }
}
