//! Checks each task: whether it works, and whether changes and secrets have reached it.

use crate::blockage;
use crate::finding::Finding;
use crate::scan::Inputs;
use longshore_api::status::ProblemKind as Kind;
use longshore_state::{DesiredInstanceState, Instance, RolloutState, State, Task, TaskView};
use longshore_wire::adoption::AdoptionStage;
use longshore_wire::deployment::{LOCAL_TIME_ZONE, MIN_READY_TIME_MS, Phase, UNKNOWN_TIME_ZONE_REASON, Waiting};
use longshore_wire::task::TaskState;
use longshore_wire::verdict::{Cause, PENDING_GRACE_MS, STARTING_GRACE_MS};
use std::collections::HashMap;

/// Also returns the displayed state of each task, which saves a second pass.
pub(super) fn check(inputs: &Inputs, findings: &mut Vec<Finding>) -> Vec<String> {
    let state = &*inputs.state;
    let skews: HashMap<_, _> = inputs.reports().flat_map(|(_, report)| report.clocks.iter().copied()).collect();
    let mut states = Vec::new();
    for task in state.flows().tasks() {
        let worker = inputs.worker_state(task.node);
        let view = state.flows().task_view(task, worker, inputs.now_ms);
        let blockage = blockage::of_task(state, task, worker, inputs.now_ms);
        states.push(if blockage.is_some() { "blocked".to_owned() } else { view.state.to_string() });
        let Some(instance) = state.flows().instance(&task.instance) else { continue };
        if !task.assigned || instance.desired_state == DesiredInstanceState::Stopped {
            continue;
        }
        if let Some(blockage) = blockage {
            let finding = Finding::for_task(Kind::TaskBlocked, task, "blocked", blockage.advice).critical();
            findings.push(finding.listed_as("blocked").detail(blockage.cause).since(blockage.since));
        }
        let worker_now_ms = inputs.now_ms.saturating_add_signed(skews.get(&task.node).copied().unwrap_or(0));
        // A time in the future means that the clock was set back since.
        let age_ms = view.since_ms.map_or(0, |since_ms| worker_now_ms.abs_diff(since_ms));
        let of_process = check_process(inputs, task, &view, age_ms).or_else(|| check_history(inputs, task, &view));
        // A service that was down before a change does not count against it, but is down all the same.
        let has_unreported_service =
            !of_process.as_ref().is_some_and(Finding::is_critical) && !task.down_services().is_empty();
        findings.extend(of_process);
        findings.extend(check_change(state, task, &view));
        findings.extend(check_duplicate(task));
        findings.extend(check_windows(state, instance, task));
        findings.extend(check_impairment(instance, task).map(|finding| finding.critical_if(has_unreported_service)));
        check_secrets(state, instance, task, findings);
    }
    states
}

/// `age_ms` is the time for which the task has been in its state.
pub(crate) fn check_process(inputs: &Inputs, task: &Task, view: &TaskView, age_ms: u64) -> Option<Finding> {
    let state = &*inputs.state;
    let verdict = state.flows().verdict_after(task, age_ms);
    let down_ms = task.down_since_ms().map_or(0, |since_ms| inputs.age_ms(since_ms)).max(age_ms);
    let fault = verdict.fault().filter(|_| verdict.is_failing());
    let cause = fault.map(|fault| fault.cause);
    let message = || Some(fault?.message.as_ref()?.to_string());
    let finding = |kind, predicate, action: &str, command: &str| {
        let advice = format!("{action}: `longshore task {command} {}`", task.id);
        Finding::for_task(kind, task, predicate, advice).detail(view.reason.clone())
    };
    let broken = |kind, predicate| finding(kind, predicate, "Read its log", "logs").critical();
    let stopped =
        |predicate| finding(Kind::TaskStopped, predicate, "Start it again", "restart").critical_if(task.exclusive);
    let found = match view.state {
        // The hand-run project serves. `check_change` reports an adoption that has failed.
        TaskState::Pending | TaskState::Failed if task.is_hand_run() => return None,
        TaskState::Failed => broken(Kind::TaskFailed, "failed"),
        TaskState::Lost => finding(Kind::TaskLost, "lost", "Reconnect or replace its worker", "show").critical(),
        TaskState::Unknown if inputs.is_worker_connected(task.node) => {
            finding(Kind::TaskUnknown, "in an unknown state", "See why", "show").critical()
        }
        TaskState::Unknown => finding(Kind::TaskUnknown, "out of contact", "Check its worker", "show"),
        TaskState::Stopped => stopped("stopped"),
        TaskState::Complete if fault.is_some() => stopped("exited").critical(),
        TaskState::Complete if state.flows().has_finished_unexpectedly(task) => stopped("exited")
            .critical()
            .detail("it used to keep running; if it is a job, declare restart.policy = \"never\"".to_owned()),
        TaskState::Complete | TaskState::Paused => return None,
        _ if cause == Some(Cause::Unhealthy) => {
            return Some(broken(Kind::TaskUnhealthy, "unhealthy").listed_as("unhealthy").detail(message()));
        }
        // A failed run stays a problem while the next one is in progress.
        _ if cause == Some(Cause::RunFailed) => {
            let reason = message().map(|error| format!("its last run failed: {error}"));
            return Some(broken(Kind::TaskFailed, "failed").detail(reason));
        }
        _ if cause == Some(Cause::Crashed) || (cause == Some(Cause::Interrupted) && verdict.is_persistent()) => {
            let last_run = message().map(|message| format!("its last run failed: {message}"));
            return Some(broken(Kind::TaskCrashing, "crashing").detail(view.reason.clone().or(last_run)));
        }
        _ if cause == Some(Cause::Unprepared)
            && task.deployment_status().is_some_and(|it| matches!(it.waiting, None | Some(Waiting::Backoff)))
            && view.state != TaskState::Running =>
        {
            finding(Kind::TaskPending, "unable to start", "See why", "show").critical()
        }
        _ if cause == Some(Cause::NewerData) => {
            finding(Kind::TaskPending, "waiting, because a newer version has run on the data", "See why", "show")
                .critical()
        }
        TaskState::Pending | TaskState::Fetching if is_stuck(inputs, task, view.state, down_ms) => {
            // A disconnected worker is a problem of its own, and a process that has ended once is about to start again.
            let is_down = inputs.is_worker_connected(task.node)
                && (down_ms >= PENDING_GRACE_MS || task.current_status().is_none() || verdict.is_persistent());
            finding(Kind::TaskPending, "waiting to start or restart", "See why", "show")
                .critical_if(is_down || task.exclusive)
        }
        TaskState::Starting if is_overdue(state, task, down_ms) => {
            let action = "If it needs longer, raise its rollout's `deadline`. Otherwise read its log";
            finding(Kind::TaskPending, "still not ready", action, "logs").critical()
        }
        _ if cause == Some(Cause::Exited) => {
            finding(Kind::TaskPending, "restarting repeatedly", "Read its log", "logs")
                .critical_if(task.exclusive || verdict.is_persistent())
        }
        _ => return None,
    };
    Some(found.listed_as(view.state).since(view.since_ms))
}

/// Checks a task that looks fine now.
fn check_history(inputs: &Inputs, task: &Task, view: &TaskView) -> Option<Finding> {
    let read_log = format!("Read its log: `longshore task logs {}`", task.id);
    // A change or a restart clears the worker's verdict, but only a run can show that the job works again.
    let last_run = inputs.state.flows().schedule_of(task).and(task.schedule_status()).and_then(|it| it.results.last());
    if let Some(error) = last_run.and_then(|run| run.failure.as_ref()).filter(|_| view.state != TaskState::Paused) {
        let advice = format!("{read_log}. After a fix: `longshore flow run {}`", task.instance);
        let finding = Finding::for_task(Kind::TaskFailed, task, "failed", advice).critical();
        return Some(finding.detail(format!("its last run failed: {error}")));
    }
    let is_unstable = view.state == TaskState::Running && task.is_in_slow_crash_loop(inputs.now_ms);
    is_unstable.then(|| Finding::for_task(Kind::TaskCrashing, task, "crashing every few minutes", read_log))
}

/// Whether a task has been starting for longer than it may. An adoption takes as long as its copy makes progress.
fn is_overdue(state: &State, task: &Task, down_ms: u64) -> bool {
    let flows = state.flows();
    let Some(instance) = flows.instance(&task.instance) else { return false };
    let running = instance.rollout.as_ref().filter(|it| it.state == RolloutState::Running && !it.awaits_promotion());
    let deadline_ms = running.map(|rollout| rollout.options.deadline_ms).or(instance.rollout_defaults.deadline_ms);
    let allowed_ms = deadline_ms
        .unwrap_or(0)
        .max(STARTING_GRACE_MS)
        .saturating_add(flows.running_settings(task).map_or(0, |settings| settings.start_allowance_ms()));
    let is_copying = task.change().is_some_and(|change| change.phase == Phase::Preparing && change.pull_progress > 0);
    let trial_ms = if task.is_adopting() { flows.min_ready_ms(task).unwrap_or(MIN_READY_TIME_MS) } else { 0 };
    down_ms >= allowed_ms.saturating_add(trial_ms) && !is_copying
}

/// Whether a pending or fetching task is held up by more than the normal steps of a start.
fn is_stuck(inputs: &Inputs, task: &Task, displayed_state: TaskState, down_ms: u64) -> bool {
    let state = &inputs.state;
    if state.flows().resolver().secret_error(task).is_some() {
        // `check_secrets` reports this.
        return false;
    }
    let has_obstacle = task.start_error.is_some()
        || !inputs.is_worker_connected(task.node)
        || state.flows().worker_too_old_reason(task).is_some()
        || state.flows().restore_wait_reason(task).is_some();
    let Some(status) = task.current_status() else { return has_obstacle };
    let is_slow = down_ms >= PENDING_GRACE_MS;
    // A download over a thin link, and the wait for a window, may take hours.
    let is_waiting = match status.deployment.as_ref().and_then(|reported| reported.waiting) {
        _ if displayed_state == TaskState::Fetching => is_slow && status.message.is_some(),
        Some(Waiting::Preparation) => false,
        Some(_) => status.restarts > 1 || is_slow,
        // Workers before 0.7.0 give no reason.
        None => status.restarts > 1 || (is_slow && task.change().is_none()),
    };
    has_obstacle || is_waiting
}

fn check_change(state: &State, task: &Task, view: &TaskView) -> Option<Finding> {
    let advice = || {
        let instance = state.flows().instance(&task.instance);
        let is_frozen = instance.zip(state.nodes().node(task.node)).is_some_and(|(it, node)| it.freeze().matches(node));
        let remedy = match (is_frozen, task.is_hand_run()) {
            (true, _) => "or end the worker's freeze",
            (false, true) => "and apply again",
            (false, false) => "or roll back",
        };
        format!("Remove the cause, {remedy}; see `longshore task show {}`", task.id)
    };
    if let Some(reason) = state.flows().change_failure(task) {
        let is_left_down = state.flows().verdict(task).fault().is_some_and(|fault| fault.cause == Cause::Crashed);
        let predicate = match task.change() {
            _ if task.has_refused_adoption() && !is_left_down => {
                // The site serves as it always has, and each site may need another remedy.
                let predicate = "whose adoption has failed before it stopped the old project";
                let finding = Finding::for_task(Kind::ChangeFailed, task, predicate, advice()).detail(reason);
                return Some(Finding { is_told_by_detail: true, ..finding });
            }
            _ if task.is_hand_run() => "whose adoption has failed".to_owned(),
            Some(change) if change.phase == Phase::RolledBack => {
                format!("went back to version {}", task.running_version())
            }
            _ => "on which the last change failed".to_owned(),
        };
        return Some(Finding::for_task(Kind::ChangeFailed, task, &predicate, advice()).critical().detail(reason));
    }
    let error = task.start_error.as_ref()?;
    let finding = Finding::for_task(Kind::RolloutStalled, task, "cannot receive the last change", advice());
    matches!(view.state, TaskState::Running | TaskState::Scheduled).then(|| finding.detail(error.to_string()))
}

fn check_duplicate(task: &Task) -> Option<Finding> {
    let predicate = "whose old Compose project runs again on outdated data";
    let advice = "Run `docker compose down` in the old directory on that machine, and remove whatever starts it";
    (task.adoption() == Some(AdoptionStage::Duplicated))
        .then(|| Finding::for_task(Kind::ProjectDuplicated, task, predicate, advice).critical())
}

fn check_windows(state: &State, instance: &Instance, task: &Task) -> Option<Finding> {
    task.change().filter(|change| change.has_missed_windows)?;
    let name = &instance.name;
    let advice = format!(
        "Choose a window in which the machine is on and connected, or switch now with `longshore flow upgrade {name} --to {} --now`",
        task.version
    );
    let is_frozen = instance.freeze().matches(state.nodes().node(task.node)?);
    (!is_frozen).then(|| Finding::for_task(Kind::RolloutStalled, task, "missed the last two windows", advice))
}

fn check_impairment(instance: &Instance, task: &Task) -> Option<Finding> {
    let status = task.deployment_status().filter(|_| !task.is_done())?;
    // A leased task ignores the window.
    let needs_time_zone = !task.leased && instance.window.as_ref().is_some_and(|it| it.time_zone == LOCAL_TIME_ZONE);
    let reason = match &status.impairment {
        Some(reason) => reason.to_string(),
        None if needs_time_zone && status.lacks_time_zone => UNKNOWN_TIME_ZONE_REASON.to_owned(),
        None => return None,
    };
    let advice = format!("Remove the cause; see `longshore task show {}`", task.id);
    Some(Finding::for_task(Kind::TaskImpaired, task, "impaired", advice).detail(reason))
}

fn check_secrets(state: &State, instance: &Instance, task: &Task, findings: &mut Vec<Finding>) {
    if task.is_done() {
        return;
    }
    if let Some(reason) = task.lost_secret_reason().or_else(|| state.flows().resolver().secret_error(task)) {
        let advice = "Store a value for this worker with `longshore secret put`";
        let finding = Finding::for_task(Kind::SecretMissing, task, "with a missing secret", advice);
        findings.push(finding.critical_if(task.state() != TaskState::Running).detail(reason));
    }
    let running = instance.secret_rollout.as_ref().filter(|secrets| secrets.rollout.state == RolloutState::Running);
    for outdated in state.flows().resolver().outdated_secrets(task) {
        let secret = outdated.newest.qualified();
        let advice = if outdated.is_withdrawn {
            format!("A rollback withdrew the newest value. To replace the older one: `longshore secret put {secret}`")
        } else if running.is_some_and(|rollout| rollout.secrets.contains(&secret)) {
            continue;
        } else {
            format!("See what it waits for: `longshore task show {}`", task.id)
        };
        let predicate = format!("with an older value of secret {secret}");
        findings.push(Finding::for_task(Kind::SecretOutdated, task, &predicate, advice).listed_as("outdated"));
    }
}
