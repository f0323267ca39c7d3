//! How a task is doing. The cluster and the task's own worker both ask here, so that they cannot disagree.
//!
//! A condition is derived from the worker's report and from what the task is meant to do. It is never stored or sent.

use crate::StatusMessage;
use crate::adoption::AdoptionStage;
use crate::deployment::{DeploymentStatus, Phase, Waiting};
use crate::task::{TaskState, TaskStatus};
use crate::verdict::{Cause, PENDING_GRACE_MS, Verdict};
use std::fmt;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Condition {
    pub activity: Activity,
    /// Whether it has failed since it was last started anew, and has not recovered.
    pub has_failed: bool,
    /// An outage from before it was last started anew, which only a run or a service's return can end.
    earlier_outage: Option<Outage>,
    /// Why it could not start again if it were stopped.
    pub start_obstacle: Option<StartObstacle>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Activity {
    Serving,
    /// It runs, but has yet to be ready for long enough since its start or its last failure.
    OnTrial,
    /// It is starting or stopping, and has time left for that.
    Changing,
    /// Nobody expects it to serve now. It is paused, waits for its next run, or a hand-run project serves in its place.
    Idle,
    Finished,
    Down(Outage),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outage {
    pub cause: OutageCause,
    /// Whether it needs someone. Otherwise it may pass by itself, or an operator has asked for it.
    pub is_critical: bool,
    /// Explains it better than the reason of the task's state.
    pub detail: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutageCause {
    /// Its worker is not connected.
    OutOfContact,
    /// Its worker has not been connected for a long time.
    Lost,
    /// Its worker cannot tell how it is doing, for example because Docker is not running.
    Unknown,
    Stopped,
    /// It has ended with code 0, although it should keep running.
    Exited,
    /// It keeps ending with code 0.
    Restarting,
    /// It has failed, and does not start again.
    Failed,
    Crashing,
    Unhealthy,
    /// The last run of a scheduled task has failed.
    RunFailed,
    /// A service of its project does not run.
    ServiceDown,
    /// It lacks an input that does not arrive by itself.
    Unprepared,
    NewerData,
    /// It has waited too long for its start.
    Waiting,
    /// It has started, and is not ready in time.
    NotReady,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartObstacle {
    /// Its machine has lost its runtime. The text says what is missing.
    MissingRuntime(String),
    /// Its worker lacks an input for another run, such as the value of a secret.
    Unprepared(String),
}

/// What is known of a task.
#[derive(Debug, Clone, Copy)]
pub struct Observation<'a> {
    /// Differs from the reported state if that can no longer be true.
    pub state: TaskState,
    /// The worker's latest report.
    pub status: Option<&'a TaskStatus>,
    /// Whether that report is about the task's current revision.
    pub is_current: bool,
    pub verdict: &'a Verdict,
    /// For how long the task has been in its state, or has been trying to start.
    pub down_ms: u64,
    pub is_connected: bool,
    /// Whether the cluster knows that it cannot start the task.
    pub is_withheld: bool,
    /// Says what its runtime lacks, if its machine has lost that.
    pub missing_runtime: Option<&'a str>,
    /// Why the last scheduled run in its place has failed, which may be that of an earlier task.
    pub site_run_failure: Option<&'a StatusMessage>,
}

/// What a task is meant to do.
#[derive(Debug, Clone, Copy)]
pub struct Expectation {
    /// Whether its flow used to keep running, and does not declare itself a job.
    pub keeps_running: bool,
    /// Whether no other task can take its place.
    pub is_exclusive: bool,
    /// How long its start may take.
    pub start_ms: u64,
}

impl Condition {
    pub fn of(seen: &Observation<'_>, expected: &Expectation) -> Self {
        Self {
            activity: seen.outage(expected).map_or_else(|| seen.activity(), Activity::Down),
            has_failed: seen.has_failed(),
            earlier_outage: seen.earlier_outage(),
            start_obstacle: seen.start_obstacle(),
        }
    }

    /// The outage that an operator must hear of.
    pub const fn outage(&self) -> Option<&Outage> {
        if let Activity::Down(outage) = &self.activity { Some(outage) } else { self.earlier_outage.as_ref() }
    }

    /// Why a stop would take a task down for good, although it has a process now.
    pub fn restart_obstacle(&self) -> Option<&StartObstacle> {
        self.start_obstacle.as_ref().filter(|_| matches!(self.activity, Activity::Serving | Activity::OnTrial))
    }

    /// Whether the task does what is expected of it now. An earlier outage does not count against that.
    pub const fn works(&self) -> bool {
        !self.has_failed && matches!(self.activity, Activity::Serving | Activity::OnTrial | Activity::Idle)
    }
}

impl fmt::Display for StartObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::MissingRuntime(reason) | Self::Unprepared(reason)) = self;
        f.write_str(reason)
    }
}

impl OutageCause {
    /// Describes a task with this outage, as in "2 tasks unable to start".
    pub const fn predicate(self) -> &'static str {
        match self {
            Self::OutOfContact => "out of contact",
            Self::Lost => "lost",
            Self::Unknown => "in an unknown state",
            Self::Stopped => "stopped",
            Self::Exited => "exited",
            Self::Restarting => "restarting repeatedly",
            Self::Failed | Self::RunFailed => "failed",
            Self::Crashing => "crashing",
            Self::Unhealthy => "unhealthy",
            Self::ServiceDown => "with a service that is down",
            Self::Unprepared => "unable to start",
            Self::NewerData => "waiting, because a newer version has run on the data",
            Self::Waiting => "waiting to start or restart",
            Self::NotReady => "still not ready",
        }
    }
}

impl Outage {
    const fn critical(cause: OutageCause) -> Self {
        Self::new(cause, true)
    }

    const fn new(cause: OutageCause, is_critical: bool) -> Self {
        Self { cause, is_critical, detail: None }
    }

    fn of_failed_run(error: Option<String>) -> Self {
        let detail = error.map(|error| format!("its last run failed: {error}"));
        Self { detail, ..Self::critical(OutageCause::RunFailed) }
    }
}

impl Observation<'_> {
    /// The activity of a task that is not down.
    fn activity(&self) -> Activity {
        match self.state {
            _ if self.is_hand_run() => Activity::Idle,
            TaskState::Paused | TaskState::Scheduled => Activity::Idle,
            TaskState::Complete => Activity::Finished,
            TaskState::Running if *self.verdict == Verdict::Pending || self.verdict.is_failing() => Activity::OnTrial,
            TaskState::Running => Activity::Serving,
            _ => Activity::Changing,
        }
    }

    fn has_failed(&self) -> bool {
        // While the task cannot start, a hand-run project serves in its place.
        let is_covered = self.is_hand_run() && self.verdict.fault().is_some_and(|it| it.cause == Cause::Unprepared);
        self.verdict.is_failing() && !is_covered
    }

    fn start_obstacle(&self) -> Option<StartObstacle> {
        if let Some(reason) = self.missing_runtime {
            return Some(StartObstacle::MissingRuntime(reason.to_owned()));
        }
        Some(StartObstacle::Unprepared(self.reported()?.start_obstacle.as_ref()?.to_string()))
    }

    /// Finds an outage by the task's state and its verdict.
    fn outage(&self, expected: &Expectation) -> Option<Outage> {
        use OutageCause as Is;
        let fault = self.verdict.fault().filter(|_| self.verdict.is_failing());
        let message = || Some(fault?.message.as_ref()?.to_string());
        let is_persistent = self.verdict.is_persistent();
        let is_trying = self.reported().is_some_and(|it| matches!(it.waiting, None | Some(Waiting::Backoff)));
        let has_exited_unexpectedly = self.reported().is_some_and(|it| it.has_exited_unexpectedly);
        Some(match (self.state, fault.map(|fault| fault.cause)) {
            (TaskState::Pending | TaskState::Failed, _) if self.is_hand_run() => return None,
            (TaskState::Failed, _) => Outage::critical(Is::Failed),
            (TaskState::Lost, _) => Outage::critical(Is::Lost),
            (TaskState::Unknown, _) if self.is_connected => Outage::critical(Is::Unknown),
            (TaskState::Unknown, _) => Outage::new(Is::OutOfContact, false),
            (TaskState::Stopped, _) => Outage::new(Is::Stopped, expected.is_exclusive),
            (TaskState::Complete, Some(_)) => Outage::critical(Is::Exited),
            (TaskState::Complete, None) if expected.keeps_running || has_exited_unexpectedly => {
                let detail =
                    "it used to keep running; declare restart.policy = \"always\" for a server, or \"never\" for a job";
                Outage { detail: Some(detail.to_owned()), ..Outage::critical(Is::Exited) }
            }
            (TaskState::Complete | TaskState::Paused, _) => return None,
            (_, Some(Cause::Unhealthy)) => Outage { detail: message(), ..Outage::critical(Is::Unhealthy) },
            // A failed run counts while the next one is in progress.
            (_, Some(Cause::RunFailed)) => Outage::of_failed_run(message()),
            (_, Some(Cause::Crashed)) => Outage::critical(Is::Crashing),
            (_, Some(Cause::Interrupted)) if is_persistent => Outage::critical(Is::Crashing),
            (state, Some(Cause::Unprepared)) if is_trying && state != TaskState::Running => {
                Outage::critical(Is::Unprepared)
            }
            (_, Some(Cause::NewerData)) => Outage::critical(Is::NewerData),
            (TaskState::Pending | TaskState::Fetching, _) if self.is_stuck() => {
                // A process that has ended once is about to start again.
                let is_lasting = self.down_ms >= PENDING_GRACE_MS || !self.is_current || is_persistent;
                Outage::new(Is::Waiting, (self.is_connected && is_lasting) || expected.is_exclusive)
            }
            (TaskState::Starting, _) if self.down_ms >= expected.start_ms && !self.is_copying() => {
                Outage::critical(Is::NotReady)
            }
            (_, Some(Cause::Exited)) => Outage::new(Is::Restarting, expected.is_exclusive || is_persistent),
            _ => return None,
        })
    }

    /// Finds an outage that the verdict omits. A change clears the verdict, but only a run can show that a job works
    /// again, and a service that was down before a change does not count against it.
    fn earlier_outage(&self) -> Option<Outage> {
        if self.state == TaskState::Paused {
            return None;
        }
        let last_run = self.status.and_then(|status| status.schedule.as_ref()?.results.last());
        if let Some(error) = last_run.map_or(self.site_run_failure, |run| run.failure.as_ref()) {
            return Some(Outage::of_failed_run(Some(error.to_string())));
        }
        let reported = self.reported().filter(|reported| !reported.down_services.is_empty())?;
        let detail = reported.impairment.as_ref().map(ToString::to_string);
        Some(Outage { detail, ..Outage::critical(OutageCause::ServiceDown) })
    }

    /// Whether a pending or fetching task is held up by more than the normal steps of a start.
    fn is_stuck(&self) -> bool {
        let has_obstacle = self.is_withheld || !self.is_connected;
        let Some(status) = self.status.filter(|_| self.is_current) else { return has_obstacle };
        let is_slow = self.down_ms >= PENDING_GRACE_MS;
        // A download over a thin link, and the wait for a window, may take hours.
        let is_waiting = match self.reported().and_then(|reported| reported.waiting) {
            _ if self.state == TaskState::Fetching => is_slow && status.message.is_some(),
            Some(Waiting::Preparation) => false,
            Some(_) => status.restarts > 1 || is_slow,
            // Workers before 0.7.0 give no reason.
            None => status.restarts > 1 || (is_slow && self.reported().is_none_or(|it| it.change.is_none())),
        };
        has_obstacle || is_waiting
    }

    /// An adoption may take as long as its copy makes progress.
    fn is_copying(&self) -> bool {
        let change = self.reported().and_then(|reported| reported.change.as_ref());
        change.is_some_and(|change| change.phase == Phase::Preparing && change.pull_progress > 0)
    }

    fn is_hand_run(&self) -> bool {
        self.reported().is_some_and(|reported| reported.adoption == Some(AdoptionStage::HandRun))
    }

    fn reported(&self) -> Option<&DeploymentStatus> {
        self.status?.deployment.as_deref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// Finds the condition of a service that may take 60 s to start.
    fn condition(state: &str, more: &Value, down_ms: u64) -> Condition {
        let mut status = json!({"task": "shop-1", "revision": 1, "state": state, "restarts": 0, "since_ms": 0});
        status["deployment"] = json!({"version": 1, "started_revision": 1, "verdict": "healthy"});
        status["deployment"].as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        let status: TaskStatus = serde_json::from_value(status).unwrap();
        let verdict = status.deployment.as_ref().unwrap().verdict.as_ref().unwrap();
        let (state, status) = (status.state, Some(&status));
        let seen = Observation {
            state,
            status,
            is_current: true,
            verdict,
            down_ms,
            is_connected: true,
            is_withheld: false,
            missing_runtime: None,
            site_run_failure: None,
        };
        Condition::of(&seen, &Expectation { keeps_running: true, is_exclusive: false, start_ms: 60_000 })
    }

    #[test]
    fn a_task_is_down_once_it_has_had_its_time() {
        let cause = |state, more: Value, down_ms| condition(state, &more, down_ms).outage().map(|it| it.cause);
        assert_eq!(cause("starting", json!({}), 59_999), None);
        assert_eq!(cause("starting", json!({}), 60_000), Some(OutageCause::NotReady));
        assert_eq!(cause("pending", json!({"waiting": "runtime"}), 29_999), None);
        assert_eq!(cause("pending", json!({"waiting": "runtime"}), 30_000), Some(OutageCause::Waiting));
        assert_eq!(cause("fetching", json!({"waiting": "archive"}), u64::MAX), None);
        assert_eq!(cause("complete", json!({"verdict": "completed"}), 0), Some(OutageCause::Exited));
        assert_eq!(cause("running", json!({"down_services": ["db"]}), 0), Some(OutageCause::ServiceDown));
    }

    #[test]
    fn a_task_that_is_not_down_says_whether_it_serves() {
        assert_eq!(condition("running", &json!({}), 0).activity, Activity::Serving);
        assert_eq!(condition("running", &json!({"verdict": "pending"}), 0).activity, Activity::OnTrial);
        assert_eq!(condition("pending", &json!({"adoption": "hand_run"}), u64::MAX).activity, Activity::Idle);
    }

    #[test]
    fn a_task_works_unless_its_present_attempt_has_failed() {
        let failed = |cause| json!({"failed": {"cause": cause, "course": "retrying", "message": null}});
        assert!(condition("running", &json!({"down_services": ["printer"]}), 0).works());
        assert!(condition("pending", &json!({"adoption": "hand_run", "verdict": failed("unprepared")}), 0).works());
        assert!(!condition("pending", &json!({"adoption": "hand_run", "verdict": failed("crashed")}), 0).works());
        assert!(!condition("paused", &json!({"verdict": failed("crashed")}), 0).works());
        assert!(!condition("starting", &json!({"verdict": "pending"}), 0).works());
    }

    #[test]
    fn a_task_that_serves_may_be_unable_to_start_again() {
        let found = condition("running", &json!({"start_obstacle": "no label 'vat'"}), 0);
        assert!(found.works());
        assert_eq!(found.start_obstacle, Some(StartObstacle::Unprepared("no label 'vat'".to_owned())));
    }
}
