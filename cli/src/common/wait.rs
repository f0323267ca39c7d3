//! Polls an instance until it has settled. The server says whether it has, and a command only chooses what it waits for.

use crate::common::instance::{describe_pending, has_no_eligible_worker, unsettled};
use crate::common::progress;
use crate::common::task::{self, describe_task, is_offline};
use crate::error::{CliError, Exit};
use crate::output::{self, Progress, display_text};
use longshore_api::instances::{self, Convergence, Instance, InstanceState, Unsettled, UnsettledReason as Reason};
use longshore_api::tasks::{ChangePhase, Task, TaskState};
use longshore_api::{Client, Error};
use longshore_wire::level::FLOOR_RELEASE;
use std::time::{Duration, Instant};

/// The base polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Added to the interval for each task, because large instances have large responses.
const POLL_INTERVAL_PER_TASK: Duration = Duration::from_micros(300);

/// The lack of a worker is printed once it has lasted this long. A worker that is just connecting takes less.
const PENDING_NOTE_DELAY: Duration = Duration::from_secs(1);

/// What a command waits for. Rollouts are followed separately.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Goal {
    /// Every task is in the desired state, by a fixed deadline.
    Ready,
    /// The tasks on connected workers are. A download or a copy that advances extends the deadline.
    ReadyWhereConnected,
    /// They have also shown that they work.
    HealthyWhereConnected,
}

impl Goal {
    fn waits_for(self, reason: Reason) -> bool {
        match reason {
            Reason::Placement | Reason::Transition | Reason::Problem | Reason::Other => true,
            Reason::NoWorker | Reason::NotConnected => self == Self::Ready,
            // `apply` follows the waves of adoptions as it follows those of a catch-up.
            Reason::Adoption => self != Self::HealthyWhereConnected,
            Reason::Recovering | Reason::MinReady => self == Self::HealthyWhereConnected,
            Reason::Rollout | Reason::Window | Reason::Promotion | Reason::CatchUp => false,
            Reason::Failed | Reason::ChangeFailed | Reason::RolloutFailed => false,
        }
    }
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
pub(crate) async fn poll(client: &Client, instance: &Instance) -> anyhow::Result<Instance> {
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
pub(crate) async fn until_settled(client: &Client, instance: Instance) -> anyhow::Result<Instance> {
    until(Goal::Ready, client, instance, Instant::now() + client.timeout()).await
}

/// Waits until the connected workers have compared their hand-run projects, so that one refusal hides no other. Gives up
/// after the client's timeout.
pub(crate) async fn until_adoptions_are_checked(client: &Client, instance: &mut Instance) {
    let deadline = Instant::now() + client.timeout();
    let is_checking = |task: &Task| {
        let is_preparing = matches!(task::phase(task), Some(ChangePhase::Downloading | ChangePhase::Preparing));
        task.hand_run && is_preparing && !is_offline(task)
    };
    while instance.tasks.iter().any(task::has_refused_adoption)
        && instance.tasks.iter().any(is_checking)
        && Instant::now() < deadline
    {
        let Ok(polled) = poll(client, instance).await else { return };
        *instance = polled;
    }
}

/// Polls until the goal is reached. Fails at the deadline, if the desired state changes, or if a task has failed.
pub(crate) async fn until(
    goal: Goal,
    client: &Client,
    mut instance: Instance,
    mut deadline: Instant,
) -> anyhow::Result<Instance> {
    let name = display_text(&instance.instance);
    let desired = instance.wanted;
    // The caller may have waited for other instances since it read this one, so only a fresh copy may excuse a task.
    let mut is_fresh = false;
    let mut last_downloads = None;
    let started = Instant::now();
    let mut status = Progress::new(name.clone(), 0);
    let mut pending_notes = PendingNotes { started, printed: None };
    let find_blocker = |instance: &Instance, is_fresh: bool| {
        let is_awaited = |it: &&Unsettled| goal.waits_for(it.reason) || (!is_fresh && Goal::Ready.waits_for(it.reason));
        let reasons = convergence(instance)?.reasons.iter().filter(is_awaited);
        anyhow::Ok(reasons.min_by_key(|it| matches!(it.reason, Reason::MinReady | Reason::Recovering)).cloned())
    };
    while let Some(blocker) = find_blocker(&instance, is_fresh)? {
        // Only a download that has reported bytes is shown, since most finish at once.
        let has_download =
            instance.tasks.iter().any(|task| task::download(task).is_some_and(|download| download.bytes > 0));
        let downloads = if has_download { progress::describe_downloads(&instance) } else { None };
        if let Some(downloads) = downloads.or_else(|| progress::describe_preparation(&instance))
            && last_downloads.as_ref() != Some(&downloads)
        {
            output::message(&format!("{name}: {downloads}"));
            last_downloads = Some(downloads);
            if goal != Goal::Ready {
                deadline = deadline.max(Instant::now() + client.timeout() + unpack_time(&instance));
            }
        }
        if is_fresh && Instant::now() > deadline {
            check_failed(&instance)?;
            let (desired, blocker) = (display_text(&desired), describe(&instance, &blocker));
            let message = format!("{name} is not {desired} yet: {blocker}; see `longshore flow show {name}`");
            return Err(CliError::new(Exit::TimedOut, message).into());
        }
        if desired == InstanceState::Running {
            status.show(|| describe_status(&instance, count_running(&instance), started));
        }
        instance = if is_fresh { poll(client, &instance).await? } else { refresh(client, &instance).await? };
        is_fresh = true;
        // Work that the command does not wait for gets a warning at the end instead.
        let awaits_pending = goal.waits_for(Reason::NoWorker) || blocker.reason == Reason::Placement;
        if awaits_pending
            && desired == InstanceState::Running
            && let Some(note) = pending_notes.update(&instance)
        {
            output::message(&format!("{name}: {note}"));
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

/// Says how an instance differs from its desired state.
fn convergence(instance: &Instance) -> Result<&Convergence, CliError> {
    let advice =
        || format!("cannot tell whether the tasks run, because the control node is older than {FLOOR_RELEASE}");
    instance.convergence.as_ref().ok_or_else(|| CliError::new(Exit::Failed, advice()))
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
pub(crate) fn describe_status(instance: &Instance, (ready, tasks): (usize, usize), started: Instant) -> String {
    let downloads = || instance.tasks.iter().filter(|task| !is_offline(task)).filter_map(task::download);
    let size: u64 = downloads().map(|download| download.size).sum();
    let bytes: u64 = downloads().map(|download| download.bytes).sum();
    let elapsed = started.elapsed().as_secs();
    if size == 0 {
        let bar = output::progress_bar(ready as u64, tasks.max(1) as u64);
        return format!("{bar} {ready} of {tasks} tasks ({elapsed} s)");
    }
    let action = if bytes < size { "downloading" } else { "unpacking" };
    // Workers before 0.9.0 report only the bytes of the archive.
    let received = |task: &Task| task::download(task).map(|it| task.downloaded_bytes.unwrap_or(it.bytes));
    let received = instance.tasks.iter().filter(|task| !is_offline(task)).filter_map(received).sum();
    format!("{} {action}, {} so far ({elapsed} s)", output::progress_bar(bytes, size), output::format_size(received))
}

pub(crate) fn example<'a>(instance: &'a Instance, unsettled: &Unsettled) -> Option<&'a Task> {
    instance.tasks.iter().find(|task| unsettled.task.as_ref() == Some(&task.task))
}

fn describe(instance: &Instance, unsettled: &Unsettled) -> String {
    match (example(instance, unsettled), unsettled.reason) {
        (Some(task), Reason::MinReady | Reason::Recovering) => {
            format!("{}, but has yet to stay healthy for `min_ready`", describe_task(task))
        }
        (Some(task), _) => describe_task(task),
        (None, reason) => unsettled.message.as_deref().map_or_else(|| reason.to_string(), output::sanitize),
    }
}

/// Fails if no task of the instance works, and one on a connected worker has a problem.
pub(crate) fn check_any_task_works(instance: &Instance) -> Result<(), CliError> {
    let convergence = convergence(instance)?;
    let is_broken = |it: &&Unsettled| matches!(it.reason, Reason::Failed | Reason::Problem | Reason::Recovering);
    let broken = convergence.reasons.iter().find(is_broken).and_then(|it| example(instance, it));
    let Some(task) = broken.filter(|_| convergence.working == 0) else { return Ok(()) };
    let message = format!(
        "{}: every task keeps failing; {}; see `longshore task logs {}`",
        display_text(&instance.instance),
        describe_task(task),
        display_text(&task.task)
    );
    Err(CliError::new(Exit::Failed, message))
}

/// Returns an error that describes a failed task, if any task has failed.
fn check_failed(instance: &Instance) -> anyhow::Result<()> {
    let Some(failed) = unsettled(instance, Reason::Failed) else { return Ok(()) };
    let refused = instance.tasks.iter().filter(|task| task::has_refused_adoption(task)).count();
    if refused >= failed.count && example(instance, &failed).is_some_and(task::has_refused_adoption) {
        // The warnings before it give the reasons.
        let message = format!(
            "{refused} of {} tasks have not begun their adoption, and their projects run as before; see `longshore status`",
            instance.tasks.len()
        );
        return Err(CliError::new(Exit::Failed, message).into());
    }
    let message = format!(
        "{} of {} tasks have failed: {}; see `longshore task logs {}`",
        failed.count,
        instance.tasks.len(),
        describe(instance, &failed),
        display_text(&failed.task)
    );
    Err(CliError::new(Exit::Failed, message).into())
}
