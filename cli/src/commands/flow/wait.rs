//! Polls an instance until its tasks have reached the desired state.

use super::{describe_pending, display_text, progress};
use crate::commands::task;
use crate::error::{CliError, Exit};
use crate::legacy::{self, has_no_eligible_worker};
use crate::output::{self, Progress};
use longshore_api::instances::{self, Instance, InstanceState, PendingReason, SkipReason};
use longshore_api::nodes::NodeState;
use longshore_api::tasks::{ChangePhase, Task, TaskState, Verdict};
use longshore_api::{Client, Error};
use std::time::{Duration, Instant};

/// The base polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Added to the interval for each task, because large instances have large responses.
const POLL_INTERVAL_PER_TASK: Duration = Duration::from_micros(300);

/// The lack of a worker is printed once it has lasted this long. A worker that is just connecting takes less.
const PENDING_NOTE_DELAY: Duration = Duration::from_secs(1);

/// What a command waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// All tasks, until a fixed deadline.
    AllWorkers,
    /// The tasks on connected workers. A download or a copy that advances extends the deadline.
    ConnectedWorkers,
}

/// What shows that a running task works.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::commands) enum Proof {
    Ready,
    /// Its worker has found it healthy.
    Verdict,
    /// No task has failed for this long. A first start has no rollout that could tell the workers of such a time.
    ReadyFor(Duration),
}

/// Keeps the user informed of work that has no eligible worker, so that the last reason printed is the current one.
struct PendingNotes {
    started: Instant,
    printed: Option<String>,
}

impl PendingNotes {
    /// Returns the line to print for the instance's current state, if it has changed.
    fn update(&mut self, instance: &Instance) -> Option<String> {
        let current = if has_no_eligible_worker(instance) { describe_pending(instance) } else { None };
        if current == self.printed || self.started.elapsed() < PENDING_NOTE_DELAY {
            return None;
        }
        self.printed = current;
        Some(match &self.printed {
            Some(pending) => format!("pending: {pending}"),
            None => "no longer pending: a worker is available".to_owned(),
        })
    }
}

/// Fetches the instance again after one polling interval. Retries temporary errors, such as during a leader election.
pub(super) async fn poll(client: &Client, instance: &Instance) -> anyhow::Result<Instance> {
    tokio::time::sleep(POLL_INTERVAL + POLL_INTERVAL_PER_TASK * u32::try_from(instance.tasks.len())?).await;
    refresh(client, instance).await
}

/// Fetches the instance's current state, retrying temporary errors until the client's timeout.
async fn refresh(client: &Client, instance: &Instance) -> anyhow::Result<Instance> {
    let start = Instant::now();
    loop {
        let response = client.call(instances::SHOW, [&instance.instance]).await;
        if !response.as_ref().is_err_and(Error::is_temporary) || start.elapsed() > client.timeout() {
            return Ok(response?);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until every task has reached the desired state or exited. Fails if a task has failed.
pub(super) async fn until_settled(client: &Client, instance: Instance) -> anyhow::Result<Instance> {
    poll_until_settled(client, instance, Instant::now() + client.timeout(), Scope::AllWorkers, Proof::Ready).await
}

/// Like [`until_settled`], but does not wait for disconnected workers, or for a first worker to match `--on all`.
pub(in crate::commands) async fn until_settled_on_connected_workers(
    client: &Client,
    instance: Instance,
    deadline: Instant,
    proof: Proof,
) -> anyhow::Result<Instance> {
    poll_until_settled(client, instance, deadline, Scope::ConnectedWorkers, proof).await
}

/// Like [`first_blocker`], but ignores disconnected workers and the lack of a first worker for `--on all` or `--per`.
fn first_blocker_on_connected_workers(instance: &Instance) -> Option<String> {
    let mut instance = instance.clone();
    instance.tasks.retain(|task| !is_offline(task));
    let awaits_workers = match instance.reason_code {
        Some(PendingReason::NotConnected) => true,
        Some(PendingReason::InsufficientResources) => false,
        // Workers match, but none of them can run the flow.
        _ if instance.skipped.iter().map(|workers| workers.reason).eq([SkipReason::NoRuntime]) => false,
        Some(PendingReason::NoWorker) if instance.per.is_some() => instance.pending_groups.is_empty(),
        _ => instance.on == "all" && has_no_eligible_worker(&instance),
    };
    if awaits_workers {
        instance.reason = None;
    }
    first_blocker(&instance)
}

/// Whether the task's worker is disconnected.
pub(in crate::commands) fn is_offline(task: &Task) -> bool {
    task.node_state == Some(NodeState::NotConnected)
}

/// Polls until the tasks in `scope` are settled. Fails at the deadline, if the desired state changes, or if a task failed.
async fn poll_until_settled(
    client: &Client,
    mut instance: Instance,
    mut deadline: Instant,
    scope: Scope,
    proof: Proof,
) -> anyhow::Result<Instance> {
    let name = display_text(&instance.instance);
    let desired = instance.wanted;
    // The caller's copy may be stale: it may have waited for other instances since reading this one. So only a fresh
    // copy may excuse a missing task.
    let mut is_fresh = false;
    let mut last_downloads = None;
    let started = Instant::now();
    let mut status = Progress::new(name.clone(), 0);
    let mut pending_notes = PendingNotes { started, printed: None };
    let mut ready_since = None;
    let mut find_blocker = |instance: &Instance, is_fresh| {
        let blocker = match scope {
            Scope::ConnectedWorkers if is_fresh => first_blocker_on_connected_workers(instance),
            _ => first_blocker(instance),
        };
        ready_since = ready_since.or(Some(Instant::now())).filter(|_| blocker.is_none());
        blocker.or_else(|| first_unproven(instance, proof, ready_since?.elapsed()))
    };
    while let Some(blocker) = find_blocker(&instance, is_fresh) {
        // Only a download that has reported bytes is shown, since most finish at once.
        let has_download =
            instance.tasks.iter().any(|task| task::download(task).is_some_and(|download| download.bytes > 0));
        let downloads = if has_download { progress::describe_downloads(&instance) } else { None };
        if let Some(downloads) = downloads.or_else(|| progress::describe_preparation(&instance))
            && last_downloads.as_ref() != Some(&downloads)
        {
            output::message(&format!("{name}: {downloads}"));
            last_downloads = Some(downloads);
            if scope == Scope::ConnectedWorkers {
                deadline = deadline.max(Instant::now() + client.timeout() + unpack_time(&instance));
            }
        }
        if is_fresh && Instant::now() > deadline {
            check_failed(&instance)?;
            let message =
                format!("{name} is not {} yet: {blocker}; see `longshore flow show {name}`", display_text(&desired));
            return Err(CliError::new(Exit::TimedOut, message).into());
        }
        if desired == InstanceState::Running {
            status.show(|| describe_status(&instance, count_running(&instance), started));
        }
        instance = if is_fresh { poll(client, &instance).await? } else { refresh(client, &instance).await? };
        is_fresh = true;
        if scope == Scope::AllWorkers
            && desired == InstanceState::Running
            && let Some(note) = pending_notes.update(&instance)
        {
            output::message(&note);
        }
        if instance.wanted != desired {
            let message = format!(
                "another command has changed {name}: its desired state is now {}",
                display_text(&instance.wanted)
            );
            return Err(CliError::new(Exit::Conflict, message).into());
        }
    }
    check_failed(&instance).map(|()| instance)
}

/// The time to allow for unpacking, which reports no progress: a second for each MiB of the largest download.
fn unpack_time(instance: &Instance) -> Duration {
    let size = instance.tasks.iter().filter_map(task::download).map(|download| download.size).max();
    Duration::from_secs(size.unwrap_or_default() >> 20)
}

/// Counts the assigned tasks that are running, and all assigned tasks.
fn count_running(instance: &Instance) -> (usize, usize) {
    let assigned = || instance.tasks.iter().filter(|task| task.assigned);
    (assigned().filter(|task| task.state == TaskState::Running).count(), assigned().count())
}

/// Describes for a terminal how far the downloads have come, or else how many tasks are ready.
pub(super) fn describe_status(instance: &Instance, (ready, tasks): (usize, usize), started: Instant) -> String {
    let downloads = || instance.tasks.iter().filter(|task| !is_offline(task)).filter_map(task::download);
    let size: u64 = downloads().map(|download| download.size).sum();
    let bytes: u64 = downloads().map(|download| download.bytes).sum();
    let elapsed = started.elapsed().as_secs();
    if size == 0 {
        let bar = output::progress_bar(ready as u64, tasks.max(1) as u64);
        return format!("{bar} {ready} of {tasks} tasks ready ({elapsed} s)");
    }
    let action = if bytes < size { "downloading" } else { "unpacking" };
    format!("{} {action} {} ({elapsed} s)", output::progress_bar(bytes, size), output::format_size(size))
}

/// Describes the first thing that keeps the instance from being settled. Returns `None` if it is settled.
fn first_blocker(instance: &Instance) -> Option<String> {
    let desired = match instance.wanted {
        InstanceState::Paused => TaskState::Paused,
        InstanceState::Stopped => TaskState::Stopped,
        InstanceState::Running | InstanceState::Other => TaskState::Running,
    };
    let is_unsettled = |task: &&Task| {
        if desired == TaskState::Stopped {
            // A connected worker also removes a task that has ended, and until then its app cannot be removed.
            return !task.state.is_final() || !is_offline(task);
        }
        // A scheduled task may still turn out to be unable to run.
        let is_preparing = matches!(task::phase(task), Some(ChangePhase::Downloading | ChangePhase::Preparing));
        let is_settled =
            if awaits_next_run(task) { desired == TaskState::Running && !is_preparing } else { task.state.is_final() };
        task.assigned && task.state != desired && !is_settled && !has_failed(task)
    };
    // Pausing does not wait for work that no worker can take.
    let ignores_reason = desired == TaskState::Paused && has_no_eligible_worker(instance);
    let reason = if ignores_reason { None } else { instance.reason.as_deref() };
    reason.map(output::sanitize).or_else(|| instance.tasks.iter().find(is_unsettled).map(describe_task))
}

/// Describes the first running task that has yet to show that it works. All tasks have been ready for `ready_time`.
fn first_unproven(instance: &Instance, proof: Proof, ready_time: Duration) -> Option<String> {
    let is_unproven = |task: &&Task| match (task.verdict, proof) {
        (_, Proof::Ready) => false,
        (Some(Verdict::Retrying | Verdict::Failed), _) => !has_failed(task),
        (_, Proof::ReadyFor(min_ready)) => ready_time < min_ready,
        (verdict, Proof::Verdict) => verdict == Some(Verdict::Pending),
    };
    let mut running = instance.tasks.iter().filter(|task| task.assigned && task.state == TaskState::Running);
    let task = running.find(|task| task.schedule.is_none() && is_unproven(task))?;
    Some(format!("{}, but has yet to stay healthy for `min_ready`", describe_task(task)))
}

/// Fails if the instance has tasks on connected workers, and all of them are failing.
pub(super) fn check_any_task_works(instance: &Instance) -> Result<(), CliError> {
    let tasks = || instance.tasks.iter().filter(|task| task.assigned && task.schedule.is_none() && !is_offline(task));
    let is_failing = |task: &Task| matches!(task.verdict, Some(Verdict::Retrying | Verdict::Failed));
    let Some(task) = tasks().next().filter(|_| tasks().all(is_failing)) else { return Ok(()) };
    let message = format!(
        "{}: every task keeps failing; {}; see `longshore task logs {}`",
        display_text(&instance.instance),
        describe_task(task),
        display_text(&task.task)
    );
    Err(CliError::new(Exit::Failed, message))
}

/// Whether a scheduled task is waiting for its next run, even if its last run failed.
fn awaits_next_run(task: &Task) -> bool {
    let has_next_run = task.schedule.as_ref().is_some_and(|schedule| schedule.next_run.is_some());
    task.state == TaskState::Scheduled || (task.state == TaskState::Failed && has_next_run)
}

/// A task that has a process again may have overcome its failures, unless it names a present one, as a project does.
pub(super) fn has_failed(task: &Task) -> bool {
    let may_recover = match task.state {
        TaskState::Starting | TaskState::Paused => true,
        TaskState::Running => task.reason.is_none() || task.change.is_some() || task.frozen,
        TaskState::Stopping => task.reason.is_none(),
        _ => false,
    };
    task.assigned && !may_recover && legacy::verdict(task) == Verdict::Failed
}

/// Returns an error that describes the first failed task, if any task has failed.
fn check_failed(instance: &Instance) -> anyhow::Result<()> {
    let tasks = &instance.tasks;
    let failed: Vec<&Task> = tasks.iter().filter(|task| has_failed(task)).collect();
    let Some(first) = failed.first() else { return Ok(()) };
    let task = display_text(&first.task);
    let message = format!(
        "{} of {} tasks have failed: {}; see `longshore task logs {task}`",
        failed.len(),
        tasks.len(),
        describe_task(first)
    );
    Err(CliError::new(Exit::Failed, message).into())
}

pub(super) fn describe_task(task: &Task) -> String {
    let reason = task.reason.as_ref().map(|reason| format!(" ({})", output::sanitize(reason))).unwrap_or_default();
    format!(
        "task {} on '{}' is {}{reason}",
        display_text(&task.task),
        display_text(&task.node_name),
        task::state_name(task)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use TaskState::{Complete, Failed, Running, Starting, Stopping};
    use longshore_api::tasks::TaskChange;

    #[test]
    fn waiting_ends_when_tasks_are_ready_complete_or_failed() {
        let instance = |desired, states: &[TaskState]| {
            let task = |state| Task { state, assigned: desired != InstanceState::Stopped, ..Task::default() };
            Instance { wanted: desired, tasks: states.iter().copied().map(task).collect(), ..Instance::default() }
        };
        let outcome = |instance: Instance| first_blocker(&instance).is_none().then(|| check_failed(&instance).is_ok());
        assert_eq!(outcome(instance(InstanceState::Running, &[Running, Complete])), Some(true));
        assert_eq!(outcome(instance(InstanceState::Running, &[Running, Failed])), Some(false));
        assert_eq!(outcome(instance(InstanceState::Running, &[Running, Starting])), None);
        assert_eq!(outcome(instance(InstanceState::Stopped, &[Stopping])), None);
        let mut stopped = instance(InstanceState::Stopped, &[Failed]);
        assert_eq!(outcome(stopped.clone()), None);
        stopped.tasks[0].node_state = Some(NodeState::NotConnected);
        assert_eq!(outcome(stopped), Some(true));
        let mut job = instance(InstanceState::Running, &[TaskState::Pending]);
        job.tasks[0].change = Some(TaskChange { phase: ChangePhase::PrepareFailed, ..TaskChange::default() });
        assert_eq!(outcome(job.clone()), Some(false));
        job.tasks[0].state = Stopping;
        assert_eq!(outcome(job), None);
        let reason = Some("no worker fits".to_owned());
        assert_eq!(outcome(Instance { reason, ..instance(InstanceState::Running, &[]) }), None);
    }

    #[test]
    fn missing_worker_is_excused_unless_all_matching_ones_lack_the_runtime() {
        let is_excused = |reasons: &[SkipReason]| {
            let skipped = |reason: &SkipReason| instances::SkippedWorkers { reason: *reason, count: 1, nodes: vec![] };
            let instance = Instance {
                on: "all".to_owned(),
                reason: Some("no worker fits".to_owned()),
                reason_code: Some(PendingReason::NoWorker),
                skipped: reasons.iter().map(skipped).collect(),
                ..Instance::default()
            };
            first_blocker_on_connected_workers(&instance).is_none()
        };
        assert!(is_excused(&[]) && is_excused(&[SkipReason::NoRuntime, SkipReason::NotConnected]));
        assert!(!is_excused(&[SkipReason::NoRuntime]));
    }
}
