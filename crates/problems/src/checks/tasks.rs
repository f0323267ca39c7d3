//! Checks each task: whether it works, and whether changes and secrets have reached it.

use crate::blockage;
use crate::finding::Finding;
use crate::scan::Inputs;
use longshore_api::status::ProblemKind as Kind;
use longshore_state::{DesiredInstanceState, Instance, RolloutState, State, Task, TaskView};
use longshore_wire::adoption::AdoptionStage;
use longshore_wire::condition::{Condition, Outage, OutageCause, StartObstacle};
use longshore_wire::deployment::{LOCAL_TIME_ZONE, Phase, UNKNOWN_TIME_ZONE_REASON};
use longshore_wire::task::TaskState;
use longshore_wire::verdict::Cause;
use std::collections::HashMap;

/// Also returns the displayed state of each task, which saves a second pass.
pub(super) fn check(inputs: &Inputs, findings: &mut Vec<Finding>) -> Vec<String> {
    let state = &*inputs.state;
    let skews: HashMap<_, _> = inputs.reports().flat_map(|(_, report)| report.clocks.iter().copied()).collect();
    let mut states = Vec::new();
    for task in state.flows().tasks().iter() {
        let worker = inputs.worker_state(task.node);
        let skew_ms = skews.get(&task.node).copied().unwrap_or(0);
        let (view, condition) = state.flows().condition(task, worker, (inputs.now_ms, skew_ms));
        let blockage = blockage::of_task(state, task, worker, inputs.now_ms);
        states.push(if blockage.is_some() { "blocked".to_owned() } else { view.state.to_string() });
        let Some(instance) = state.flows().instances().get(&task.instance) else { continue };
        if !task.assigned || instance.desired_state == DesiredInstanceState::Stopped {
            continue;
        }
        if let Some(blockage) = blockage {
            let finding = Finding::for_task(Kind::TaskBlocked, task, "blocked", blockage.advice).critical();
            findings.push(finding.listed_as("blocked").detail(blockage.cause).since(blockage.since));
        }
        let of_outage = condition.outage().and_then(|outage| describe_outage(state, task, &view, outage));
        let of_process = of_outage.or_else(|| check_stability(inputs, task, &view));
        // A service that was down before a change does not count against it, but is down all the same.
        let has_unreported_service =
            !of_process.as_ref().is_some_and(Finding::is_critical) && !task.down_services().is_empty();
        findings.extend(check_runtime(task, &condition).filter(|_| of_process.is_none()));
        findings.extend(of_process.map(|finding| with_services(finding, task)));
        if state.flows().catch_ups().is_kept(instance, task) {
            findings.extend(check_kept(instance, task));
        } else {
            findings.extend(check_change(state, task, &view));
        }
        findings.extend(check_duplicate(task));
        findings.extend(check_windows(state, instance, task));
        findings.extend(
            check_impairment(instance, task)
                .map(|finding| if has_unreported_service { with_services(finding.critical(), task) } else { finding }),
        );
        check_secrets(state, instance, task, findings);
    }
    states
}

/// Adds the services that are down. The worker's message explains only the worst of them.
fn with_services(mut finding: Finding, task: &Task) -> Finding {
    finding.services = task.down_services().to_vec();
    if finding.services.len() > 1 {
        let names = Vec::from_iter(finding.services.iter().map(|service| format!("'{service}'"))).join(", ");
        let list = format!("the services {names} are down");
        finding.detail = Some(finding.detail.map_or_else(|| list.clone(), |detail| format!("{list}: {detail}")));
    }
    finding
}

/// Returns `None` for an outage that another check reports with better advice.
fn describe_outage(state: &State, task: &Task, view: &TaskView, outage: &Outage) -> Option<Finding> {
    use OutageCause as Is;
    let (kind, action, command) = match outage.cause {
        Is::ServiceDown => return None,
        Is::Waiting if state.flows().resolver().secret_error(task).is_some() => return None,
        Is::OutOfContact => (Kind::TaskUnknown, "Check its worker", "show"),
        Is::Lost => (Kind::TaskLost, "Reconnect or replace its worker", "show"),
        Is::Unknown => (Kind::TaskUnknown, "See why", "show"),
        Is::Stopped | Is::Exited => (Kind::TaskStopped, "Start it again", "restart"),
        Is::Restarting => (Kind::TaskPending, "Read its log", "logs"),
        Is::Failed | Is::RunFailed => (Kind::TaskFailed, "Read its log", "logs"),
        Is::Crashing => (Kind::TaskCrashing, "Read its log", "logs"),
        Is::Unhealthy => (Kind::TaskUnhealthy, "Read its log", "logs"),
        Is::Unprepared | Is::NewerData | Is::Waiting => (Kind::TaskPending, "See why", "show"),
        Is::NotReady => {
            (Kind::TaskPending, "If it needs longer, raise its rollout's `deadline`. Otherwise read its log", "logs")
        }
    };
    let advice = format!("{action}: `longshore task {command} {}`", task.id);
    let finding = |advice| {
        let finding = Finding::for_task(kind, task, outage.cause.predicate(), advice).critical_if(outage.is_critical);
        finding.detail(outage.detail.clone().or_else(|| view.reason.clone()))
    };
    Some(match outage.cause {
        Is::RunFailed => finding(format!("{advice}. After a fix: `longshore flow run {}`", task.instance)),
        Is::Unhealthy => finding(advice).listed_as("unhealthy"),
        Is::Crashing if view.reason.is_none() => {
            let message = state.flows().verdicts().of(task).fault().and_then(|fault| fault.message.clone());
            finding(advice).detail(message.map(|message| format!("its last run failed: {message}")))
        }
        Is::Crashing => finding(advice),
        _ => finding(advice).listed_as(view.state).since(view.since_ms),
    })
}

/// Checks a task that works now.
fn check_stability(inputs: &Inputs, task: &Task, view: &TaskView) -> Option<Finding> {
    let advice = || format!("Read its log: `longshore task logs {}`", task.id);
    let is_unstable = view.state == TaskState::Running && task.is_in_slow_crash_loop(inputs.now_ms);
    is_unstable.then(|| Finding::for_task(Kind::TaskCrashing, task, "crashing every few minutes", advice()))
}

/// A missing secret has a check of its own, and damaged files are sent again.
fn check_runtime(task: &Task, condition: &Condition) -> Option<Finding> {
    let Some(StartObstacle::MissingRuntime(reason)) = &condition.start_obstacle else { return None };
    let advice = "Install it again; `longshore doctor` on that machine says what is missing";
    Some(Finding::for_task(Kind::TaskImpaired, task, "that could not start again", advice).detail(reason.clone()))
}

fn check_kept(instance: &Instance, task: &Task) -> Option<Finding> {
    task.change()?;
    let advice = format!(
        "Apply your file again. To go back to the snapshot's: `longshore flow upgrade {} --to {}`",
        instance.name, instance.version
    );
    let detail = match task.running_version() {
        version if version == task.version => "it has other arguments".to_owned(),
        version => format!("it runs version {version}, and the snapshot has version {}", task.version),
    };
    Some(Finding::for_task(Kind::RolloutStalled, task, "changed since the restored snapshot", advice).detail(detail))
}

fn check_change(state: &State, task: &Task, view: &TaskView) -> Option<Finding> {
    let advice = || {
        let instance = state.flows().instances().get(&task.instance);
        let is_frozen = instance.zip(state.nodes().node(task.node)).is_some_and(|(it, node)| it.freeze().matches(node));
        let remedy = match (is_frozen, task.is_hand_run()) {
            (true, _) => "or end the worker's freeze",
            (false, true) => "and apply again",
            (false, false) => "or roll back",
        };
        format!("Remove the cause, {remedy}; see `longshore task show {}`", task.id)
    };
    if let Some(reason) = state.flows().verdicts().change_failure(task) {
        let is_left_down = state.flows().verdicts().of(task).fault().is_some_and(|fault| fault.cause == Cause::Crashed);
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
    let too_old = state.flows().task_views().worker_too_old_reason(task);
    let error = too_old.or_else(|| task.start_error.as_ref().map(ToString::to_string))?;
    let finding = Finding::for_task(Kind::RolloutStalled, task, "cannot receive the last change", advice());
    matches!(view.state, TaskState::Running | TaskState::Scheduled).then(|| finding.detail(error))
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
    let advice = match task.down_services().first() {
        Some(service) => format!("Remove the cause, and run `longshore task restart {} --service {service}`", task.id),
        None => format!("Remove the cause; see `longshore task show {}`", task.id),
    };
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
    check_labels(state, task, running.is_some(), findings);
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

fn check_labels(state: &State, task: &Task, is_rolling_out: bool, findings: &mut Vec<Finding>) {
    let edits = Vec::from_iter(task.lost_label_edits().iter().map(|edit| longshore_wire::shell_word(edit)));
    if !edits.is_empty() {
        let worker = longshore_wire::shell_word(&state.nodes().node_name(task.node));
        let advice = format!("Set them again: `longshore node label {worker} {}`", edits.join(" "));
        findings.push(Finding::for_task(
            Kind::TaskImpaired,
            task,
            "with newer labels than the restored cluster",
            advice,
        ));
    }
    let change = task.deployment_status().and_then(|reported| reported.secrets_change.as_ref());
    let failure = change.filter(|change| change.phase.is_failure()).and_then(|change| change.reason.as_ref());
    if is_rolling_out || !task.should_run() {
        return;
    }
    let advice = format!("See what it waits for: `longshore task show {}`", task.id);
    for name in task.outdated_labels() {
        findings.push(Finding::for_task(
            Kind::TaskImpaired,
            task,
            &format!("with an older value of label {name}"),
            &advice,
        ));
    }
    if let Some(reason) = failure.filter(|_| state.flows().resolver().has_rejected_labels(task)) {
        let advice = "Correct the label with `longshore node label`";
        let finding = Finding::for_task(Kind::TaskImpaired, task, "unable to use its new labels", advice);
        findings.push(finding.detail(reason.to_string()));
    }
}
