//! Checks the placement, the rollouts, the overdue runs and the lost events of instances that are not stopped.

use crate::finding::{Finding, Scope};
use crate::scan::Inputs;
use longshore_api::status::{ProblemKind as Kind, ProblemSubject as Subject};
use longshore_state::Headline;
use longshore_state::placement::UnplacedCause;
use longshore_state::{
    DesiredInstanceState, Distribution, IncidentKey, IncidentKind, Instance, LossHistory, Node, OverdueRun, Rollout,
    RolloutState, SecretRollout, SecretRolloutKind, Selector, SkipReason, State, Task,
};
use longshore_wire::NodeId;
use longshore_wire::task::DesiredNodeState;
use longshore_wire::verdict::Verdict;
use std::collections::{BTreeSet, HashMap, HashSet};

/// How long a new instance may wait for the placer.
const START_GRACE_MS: u64 = 5000;

pub(super) fn check(inputs: &Inputs, findings: &mut Vec<Finding>) {
    let state = &*inputs.state;
    for instance in
        state.flows().instances().iter().filter(|instance| instance.desired_state != DesiredInstanceState::Stopped)
    {
        let mut found = check_placement(inputs, &instance.for_placement());
        if let Some(rollout) = &instance.rollout {
            let action = if rollout.is_rollback() { "rollback to" } else { "rollout of" };
            found.extend(check_rollout(state, instance, rollout, &format!("the {action} version {}", rollout.to)));
        }
        found.extend(check_stall(inputs, instance));
        found.extend(check_pins(state, instance));
        if let Some(secrets) = instance.secret_rollout.as_ref().filter(|it| !is_repaired(state, instance, &it.rollout))
        {
            found.extend(check_rollout(state, instance, &secrets.rollout, &describe_secret_rollout(secrets)));
        }
        found.extend(
            state.flows().overdue().runs(instance, inputs.now_ms).iter().map(|run| overdue(state, instance, run)),
        );
        for task in state.flows().tasks().of_instance(&instance.name).filter(|task| task.has_delivery_data()) {
            found.extend(check_losses(instance, Some(task.node), &task.losses()).map(|finding| finding.on_task(task)));
        }
        // Removed tasks belong to no worker, so a filtered report omits their losses.
        let removed = instance.losses_of_removed_tasks();
        let is_dismissed =
            |time_ms| state.incidents().is_dismissed_anywhere(IncidentKind::EventsDropped, &instance.name, time_ms);
        if !removed.last_dropped_ms.is_some_and(is_dismissed) {
            found.extend(check_losses(instance, None, removed).map(|finding| finding.scope(Scope::Placed(Vec::new()))));
        }
        findings.extend(found.into_iter().map(|finding| finding.about(Subject::Instance, &instance.name)));
    }
}

/// Compares the workers that should have a task with those that do.
fn check_placement(inputs: &Inputs, instance: &Instance) -> Vec<Finding> {
    let state = &*inputs.state;
    let name = &instance.name;
    let advice = format!("See which workers are excluded, and why: `longshore flow show {name}`");
    let is_on_all = instance.on == Distribution::All;
    let has_tasks = state.flows().tasks().of_instance(name).any(|task| task.assigned);
    if !is_on_all && (!has_tasks || instance.per.is_none()) {
        return check_unplaced(inputs, instance, &advice);
    }
    let mut findings = if is_on_all && has_tasks { Vec::new() } else { check_unplaced(inputs, instance, &advice) };
    for (reason, workers) in state.skipped_workers(instance) {
        let predicate = match (reason, state.runtime_of(instance), &instance.per) {
            (SkipReason::NoRuntime, Some(runtime), None) => format!("without the runtime '{runtime}'"),
            (SkipReason::InsufficientResources, ..) => "without enough memory or CPU for its reservation".to_owned(),
            (SkipReason::MissingLabel, _, Some(label)) => format!("whose label `{label}` the cluster has not set"),
            // An operator has asked for the others, or they are listed as a worker's or a group's problem.
            _ => continue,
        };
        for node in workers.into_iter().filter(|node| node.desired_state == DesiredNodeState::Ready) {
            let finding = Finding::new(Kind::TaskUnplaced, Headline::counted(name, "worker", &predicate), &advice);
            // The operator has allowed the runtime there, and so expects a task.
            let is_down = instance.desired_state == DesiredInstanceState::Running
                && reason == SkipReason::NoRuntime
                && state.runtime_of(instance).is_some_and(|runtime| node.missing_runtimes.contains(runtime));
            if has_tasks || is_down {
                findings.push(finding.critical_if(is_down).scope(Scope::Worker(node.id)));
            }
        }
    }
    findings
}

fn check_unplaced(inputs: &Inputs, instance: &Instance, advice: &str) -> Vec<Finding> {
    let state = &*inputs.state;
    let name = &instance.name;
    let Some(unplaced) = state.unplaced(instance, inputs.now_ms) else { return Vec::new() };
    let selector = Selector::parse_for_flow(&instance.selector).unwrap_or_default();
    let mut holders = HashSet::new();
    // A relabelled worker's task still holds up its old group.
    let mut tasks = HashMap::<_, Vec<&Task>>::new();
    for task in state.flows().tasks().of_instance(name) {
        holders.insert(task.node);
        tasks.entry(state.flows().grouping().task_group(instance, task)).or_default().push(task);
    }
    let candidates =
        state.nodes().workers().filter(|node| holders.contains(&node.id) || selector.matches(node, node.state));
    let describe = |value: Option<_>, workers: Vec<NodeId>, count: usize, cause, reason: &str| {
        let present = || tasks.get(&value).into_iter().flatten();
        let is_down = instance.desired_state == DesiredInstanceState::Running && !present().any(|task| task.assigned);
        // A start, and a handover between connected workers, end by themselves. A failover may wait for the worker
        // that has the data.
        let is_transient = match cause {
            UnplacedCause::PreviousTask => present().all(|task| inputs.is_worker_connected(task.node)),
            UnplacedCause::Placing => {
                !is_down
                    || inputs.age_ms(instance.started_ms) < START_GRACE_MS
                    || workers.iter().all(|worker| inputs.is_worker_connected(*worker))
            }
            _ => false,
        };
        if count == 0 || is_transient {
            return None;
        }
        let noun = if matches!(instance.on, Distribution::Partitions(_)) { "partition" } else { "task" };
        let prefix = match &instance.per {
            _ if !is_down => name.clone(),
            Some(label) if !unplaced.groups.is_empty() => format!("{name} does not run for every {label}"),
            _ => format!("{name} runs nowhere"),
        };
        let kind = if is_down { Kind::InstanceDown } else { Kind::TaskUnplaced };
        let finding = Finding::new(kind, Headline::counted(&prefix, noun, "without a worker"), advice);
        let is_drained =
            |id: &NodeId| state.nodes().node(*id).is_some_and(|it| it.desired_state == DesiredNodeState::Drained);
        let is_intended = !workers.is_empty() && workers.iter().all(is_drained);
        let finding = finding.critical_if(is_down && !is_intended).detail(reason.to_owned());
        let awaits_worker = awaits_worker(inputs, instance, cause, &workers);
        let scope = if value.is_some() { Scope::Site(workers) } else { Scope::Candidates(workers) };
        Some(Finding { amount: count, scope, awaits_worker, ..finding })
    };
    let Some(label) = instance.per.as_ref().filter(|_| !unplaced.groups.is_empty()) else {
        let workers = candidates.map(|node| node.id).collect();
        return Vec::from_iter(describe(None, workers, unplaced.count, unplaced.cause, &unplaced.reason));
    };
    let mut by_value = HashMap::<_, Vec<_>>::new();
    for node in candidates {
        by_value.entry(node.group(label)).or_default().push(node.id);
    }
    // A site whose worker has lost its label would otherwise have no case of its own.
    for (worker, value) in state.flows().former_workers(name) {
        let workers = by_value.entry(value).or_default();
        if !workers.contains(&worker) {
            workers.push(worker);
        }
    }
    let groups = unplaced.groups.iter().filter_map(|group| {
        let value = Some(group.value.as_str());
        let workers = by_value.remove(&value).unwrap_or_default();
        describe(value, workers, group.count, group.cause, &format!("{label}={}: {}", group.value, group.reason))
    });
    groups.collect()
}

/// Finds data that an instance of an earlier release would leave behind.
fn check_pins(state: &State, instance: &Instance) -> Option<Finding> {
    let (data, name) = (state.flows().data(), &instance.name);
    if !data.awaits_choice(instance) {
        return None;
    }
    let with_data = state.flows().tasks().of_instance(name).filter(|task| task.should_run() && data.has_data(task));
    let workers = Vec::from_iter(with_data.map(|task| task.node));
    let detail = format!("its data is on '{}'", state.nodes().node_name(*workers.first()?));
    let advice = format!(
        "Pin it with `longshore flow update {name} --when-lost auto`, or allow that with `--when-lost replace`; neither restarts a task"
    );
    let message = format!("{name} would start empty on another worker after a failover");
    Some(Finding::fixed(Kind::DataUnpinned, message, advice).detail(detail).scope(Scope::Placed(workers)))
}

/// Whether unplaced work only waits for one of these workers to return.
fn awaits_worker(inputs: &Inputs, instance: &Instance, cause: UnplacedCause, workers: &[NodeId]) -> bool {
    let state = &inputs.state;
    let could_return = |node: &Node| {
        !inputs.is_worker_connected(node.id) && state.runtime_of(instance).is_some_and(|it| node.has_runtime(it))
    };
    match cause {
        UnplacedCause::NoWorker => workers.iter().filter_map(|id| state.nodes().node(*id)).any(could_return),
        UnplacedCause::InsufficientResources | UnplacedCause::MissingLabel | UnplacedCause::WorkerTooOld => false,
        _ => true,
    }
}

/// Whether a failed rollout of secrets has left nothing to repeat: every task has the values, and the one that failed has
/// recovered.
fn is_repaired(state: &State, instance: &Instance, secrets: &Rollout) -> bool {
    let flows = state.flows();
    // A pending task may never have become ready, unless a later rollout is what starts it.
    let has_later_rollout = instance.rollout.as_ref().is_some_and(|later| later.revision > secrets.revision);
    let has_recovered = |task: &Task| {
        flows.verdicts().has_worked_with_secrets(task)
            || (has_later_rollout && flows.verdicts().of(task) == Verdict::Pending)
    };
    secrets.state == RolloutState::Failed
        && secrets.failed_task.as_ref().and_then(|id| flows.task(id)).is_none_or(has_recovered)
        && !flows.placed_tasks(instance).any(|(task, _)| task.has_pending_secrets())
}

/// `subject` names the rollout, such as `the rollout of version 2`.
fn check_rollout(state: &State, instance: &Instance, rollout: &Rollout, subject: &str) -> Option<Finding> {
    let name = &instance.name;
    let title = format!("{name}: {subject}");
    let is_latest = instance.latest_rollout().is_some_and(|latest| latest.revision == rollout.revision);
    let finding = if rollout.state == RolloutState::Failed {
        let advice = if is_latest && state.flows().has_unfinished_labels(instance) {
            "Correct the label with `longshore node label`, or fix the cause and set it again".to_owned()
        } else if is_latest {
            let undo = if instance.rolls_back_secrets() { " --undo secret" } else { "" };
            format!("Fix the cause and repeat the change, or run `longshore flow rollback {name}{undo}`")
        } else {
            // A rollback would undo the later change.
            "Fix the cause and repeat the change".to_owned()
        };
        // After a refused adoption, the site serves as before.
        let finding = Finding::fixed(Kind::RolloutFailed, format!("{title} failed"), advice);
        finding
            .critical_if(state.flows().refusing_task(rollout).is_none())
            .detail(state.flows().failure_reason(rollout))
    } else if rollout.state == RolloutState::Running && rollout.awaits_promotion() {
        let problem = state.rollouts().canary_problem(instance, rollout);
        let first = if problem.is_some() { "show" } else { "promote" };
        let advice = format!("Run `longshore flow {first} {name}` or `longshore flow rollback {name}`");
        let finding = Finding::fixed(Kind::RolloutHeld, format!("{title} is waiting for promotion"), advice);
        finding.detail(problem)
    } else if let Some(reason) = state.flows().rollout_wait_reason(instance, rollout) {
        let advice = format!("It continues once the cause is removed; see `longshore flow show {name}`");
        Finding::fixed(Kind::RolloutStalled, format!("{title} cannot proceed"), advice).detail(reason.to_owned())
    } else if is_latest && let Some(failed) = &rollout.undoes {
        let is_of_spec = instance.rollout.as_ref().is_some_and(|it| it.revision == rollout.revision);
        let target = if is_of_spec { format!("version {}", failed.to) } else { "new secret values".to_owned() };
        let progress = if rollout.state == RolloutState::Complete { "complete" } else { "running" };
        let message = format!("{name}: the rollout of {target} failed; automatic rollback: {progress}");
        let advice = format!("Fix the cause and repeat the change; see `longshore task logs {name}`");
        let finding = Finding::fixed(Kind::RolloutFailed, message, advice).detail(failed.reason.clone());
        let key = IncidentKey::new(IncidentKind::RolloutFailed, name, None);
        let time_ms = state.incidents().get(&key)?.time_ms;
        finding.past(key, time_ms)
    } else {
        return None;
    };
    let task = rollout.failed_task.clone().or_else(|| rollout.undoes.as_ref()?.failed_task.clone());
    let workers = state.flows().tasks().of_instance(name).map(|task| task.node).collect();
    Some(Finding { task, scope: Scope::Placed(workers), ..finding })
}

fn check_stall(inputs: &Inputs, instance: &Instance) -> Option<Finding> {
    let (state, name) = (&*inputs.state, &instance.name);
    let reason = state.rollouts().stall_reason(instance, inputs.now_ms)?;
    let is_catch_up = state.rollouts().halted_catch_up(instance, inputs.now_ms).is_some();
    let is_adopting = state.flows().tasks().of_instance(name).any(Task::has_failed_adoption);
    let message = if is_catch_up && is_adopting {
        format!("{name}: the adoptions are halted")
    } else if is_catch_up {
        format!("{name}: the workers that have missed version {} do not catch up", instance.version)
    } else {
        format!("{name}: the rollout of version {} cannot proceed", instance.rollout.as_ref()?.to)
    };
    let advice = if is_catch_up && state.flows().catch_ups().is_halted(instance) {
        if is_adopting { "Fix the cause and apply again" } else { "Fix the cause and repeat the change, or roll back" }
    } else {
        "It continues when the lost workers reconnect, or are removed"
    };
    let workers = state.flows().tasks().of_instance(name).map(|task| task.node).collect();
    let finding = Finding::fixed(Kind::RolloutStalled, message, format!("{advice}; see `longshore flow show {name}`"));
    Some(finding.detail(reason).scope(Scope::Placed(workers)))
}

fn overdue(state: &State, instance: &Instance, run: &OverdueRun) -> Finding {
    let name = &instance.name;
    let predicate = overdue_predicate(run.limit_ms);
    let advice = format!("See the last results in `longshore flow show {name}`, and then `longshore flow run {name}`");
    let finding = match run.task {
        Some(task) => Finding::for_task(Kind::RunOverdue, task, &predicate, advice),
        None => {
            let place = run.group.map(|group| format!(" in {group}, where it has no task,")).unwrap_or_default();
            let scope = run.group.zip(instance.per.as_deref()).map_or(Scope::Placed(Vec::new()), |(value, label)| {
                let workers = state.nodes().workers().filter(|node| node.group(label) == Some(value));
                Scope::Site(workers.map(|node| node.id).collect())
            });
            Finding::fixed(Kind::RunOverdue, format!("{name}{place} is {predicate}"), advice).scope(scope)
        }
    };
    let is_paused = instance.desired_state == DesiredInstanceState::Paused;
    finding.critical().detail(is_paused.then(|| "the instance is paused".to_owned())).since(run.since_ms)
}

pub(super) fn overdue_predicate(limit_ms: u64) -> String {
    format!("overdue: no successful run for more than {}", longshore_input::format_millis(limit_ms))
}

fn describe_secret_rollout(rollout: &SecretRollout) -> String {
    let list = |noun: &str, names: &BTreeSet<String>| {
        let plural = if names.len() == 1 { "" } else { "s" };
        (!names.is_empty()).then(|| format!("{noun}{plural} {}", Vec::from_iter(names.iter().cloned()).join(", ")))
    };
    let values = Vec::from_iter(list("secret", &rollout.secrets).into_iter().chain(list("label", &rollout.labels)));
    let operation = match rollout.kind {
        SecretRolloutKind::Rollback => "an older value of ",
        SecretRolloutKind::Remove => "the removal of ",
        SecretRolloutKind::Put | SecretRolloutKind::Revoke | SecretRolloutKind::Label => "",
    };
    format!("the rollout of {operation}{}", values.join(" and "))
}

fn check_losses(instance: &Instance, worker: Option<NodeId>, losses: &LossHistory) -> Option<Finding> {
    let last_ms = losses.last_dropped_ms?;
    let key = IncidentKey::new(IncidentKind::EventsDropped, &instance.name, worker);
    let advice = format!("See which, and why: `longshore task logs {}`", instance.name);
    let finding = Finding::new(Kind::EventsDropped, Headline::counted(&instance.name, "event", "dropped"), advice);
    let finding = finding.critical().detail(losses.cause.as_ref().map(ToString::to_string)).past(key, last_ms);
    Some(Finding { amount: usize::try_from(losses.counts.dropped).unwrap_or(usize::MAX), ..finding })
}
