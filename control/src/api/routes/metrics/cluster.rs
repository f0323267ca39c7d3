//! Metrics derived from the replicated state. They are the same on every control node.

use crate::api::views::delivery::Totals;
use crate::api::views::instances::progress::rollout_state;
use crate::api::views::tasks::health as health_of;
use crate::metrics::{write_family, write_gauges};
use longshore_api::instances::RolloutState;
use longshore_api::tasks::TaskHealth;
use longshore_state::queue::{Queue, TargetState};
use longshore_state::{Instance, OpenCase, State, Task};
use longshore_wire::schedule::ScheduleStatus;
use longshore_wire::service::SITE_LABEL;
use longshore_wire::task::{NodeState, TaskState};
use prometheus_client::encoding::DescriptorEncoder;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The label for a flow instance. Prometheus reserves `instance` for the scrape target.
const INSTANCE_LABEL: &str = "flow_instance";

/// All task states. Each gets a metric series, even if its count is 0.
const TASK_STATES: [TaskState; 12] = [
    TaskState::Pending,
    TaskState::Fetching,
    TaskState::Starting,
    TaskState::Running,
    TaskState::Paused,
    TaskState::Stopping,
    TaskState::Complete,
    TaskState::Stopped,
    TaskState::Failed,
    TaskState::Unknown,
    TaskState::Lost,
    TaskState::Scheduled,
];

/// Writes all metrics that are derived from the replicated state.
pub(super) fn write(encoder: &mut DescriptorEncoder<'_>, state: &State, now_ms: u64) -> fmt::Result {
    write_problems(encoder, state)?;
    write_problem_cases(encoder, state)?;
    write_workers(encoder, state)?;
    write_tasks(encoder, state, now_ms)?;
    write_health(encoder, state, now_ms)?;
    write_schedules(encoder, state, now_ms)?;
    write_changes(encoder, state)?;
    write_queue(encoder, state.queue(), now_ms)?;
    write_delivery(encoder, state, now_ms)?;
    super::outbox::write(encoder, state, now_ms)?;
    let failing =
        state.webhooks().iter().map(|webhook| ([webhook.name.clone()], u64::from(webhook.progress.error.is_some())));
    write_family(
        encoder,
        ("longshore_webhook_failing", "Whether the last attempt to send to the webhook failed."),
        ["webhook"],
        failing,
    )?;
    write_topics(encoder, state)
}

/// Writes the problems that have been announced as events, so that Prometheus agrees with the webhooks.
fn write_problems(encoder: &mut DescriptorEncoder<'_>, state: &State) -> fmt::Result {
    let mut counts = BTreeMap::<_, u64>::new();
    for ((problem, _), _) in state.open_problems().iter() {
        let severity = if problem.is_critical { "critical" } else { "warning" };
        *counts.entry([problem.kind.as_str(), severity, problem.name.as_deref().unwrap_or_default()]).or_default() += 1;
    }
    let series = counts.into_iter().map(|(labels, count)| (labels.map(str::to_owned), count));
    let help = "Announced problems that have not ended, counted once for each affected worker.";
    write_family(encoder, ("longshore_problems", help), ["kind", "severity", "name"], series)
}

/// Gives each worker and service a series of its own, because Alertmanager tells alerts apart only by their labels.
fn write_problem_cases(encoder: &mut DescriptorEncoder<'_>, state: &State) -> fmt::Result {
    // Two workers may have the same name, and a series must not occur twice.
    let mut cases = BTreeSet::new();
    for ((problem, worker), OpenCase { facts, .. }) in state.open_problems().iter() {
        let severity = if problem.is_critical { "critical" } else { "warning" };
        let name = problem.name.as_deref().unwrap_or_default();
        let site = worker.and_then(|worker| state.nodes().node(worker)?.label(SITE_LABEL)?).unwrap_or_default();
        let worker = facts.worker_name.as_deref().unwrap_or_default();
        for service in facts.services.iter().map(String::as_str).chain(facts.services.is_empty().then_some("")) {
            cases.insert([problem.kind.as_str(), severity, name, worker, site, service]);
        }
    }
    let series = cases.into_iter().map(|labels| (labels.map(str::to_owned), 1));
    let help = "An announced problem that has not ended, for each affected worker and Compose service.";
    write_family(
        encoder,
        ("longshore_problem_open", help),
        ["kind", "severity", "name", "worker", "site", "service"],
        series,
    )
}

/// Writes the metric that shows whether each worker is connected.
fn write_workers(encoder: &mut DescriptorEncoder<'_>, state: &State) -> fmt::Result {
    let up = state.nodes().workers().map(|worker| {
        let is_up = !worker.is_disconnected() && state.nodes().node_state(worker) != NodeState::Connecting;
        ([worker.name.clone(), worker.short_id.to_string()], u64::from(is_up))
    });
    write_family(encoder, ("longshore_worker_up", "Whether the worker is connected."), ["worker", "short_id"], up)
}

fn write_queue(encoder: &mut DescriptorEncoder<'_>, queue: &Queue, now_ms: u64) -> fmt::Result {
    let count = |state| queue.entries().map(|entry| entry.counts[state] as u64).sum::<u64>();
    let targets = TargetState::ALL.into_iter().map(|state| ([state.to_string()], count(state)));
    write_family(
        encoder,
        ("longshore_queue_targets", "Targets of the queue's entries, by state."),
        ["state"],
        targets,
    )?;
    let pending = || queue.entries().filter(|entry| entry.finished_ms.is_none());
    let oldest_ms = pending().next().map_or(0, |entry| now_ms.saturating_sub(entry.created_ms));
    let usage = queue.usage();
    let gauges = [
        ("longshore_queue_pending", "Number of unfinished entries in the queue.", Some(pending().count() as u64)),
        ("longshore_queue_oldest_seconds", "Age of the oldest unfinished entry.", Some(oldest_ms / 1000)),
        ("longshore_queue_record_bytes", "Size of the queue's records and output.", Some(usage.record_bytes)),
        ("longshore_queue_file_bytes", "Size of the files of unfinished entries.", Some(usage.file_bytes)),
    ];
    write_gauges(encoder, gauges)
}

fn write_tasks(encoder: &mut DescriptorEncoder<'_>, state: &State, now_ms: u64) -> fmt::Result {
    let counts = state.flows().instances().iter().flat_map(|instance| {
        let states = task_states(state, instance, now_ms);
        let count = |counted_state| states.iter().filter(|state| **state == counted_state).count() as u64;
        TASK_STATES.map(|state| ([instance.name.clone(), state.to_string()], count(state)))
    });
    write_family(encoder, ("longshore_tasks", "Tasks by instance and state."), [INSTANCE_LABEL, "state"], counts)?;

    let unplaced = state.flows().instances().iter().map(|instance| {
        ([instance.name.clone()], state.unplaced(instance, now_ms).map_or(0, |unplaced| unplaced.count as u64))
    });
    write_family(
        encoder,
        ("longshore_tasks_unplaced", "Number of tasks or partitions that are not assigned to a worker."),
        [INSTANCE_LABEL],
        unplaced,
    )?;

    // This is a gauge because the sum decreases when a task is replaced.
    let restarts = state.flows().instances().iter().map(|instance| {
        let reports = state.flows().tasks().of_instance(&instance.name).filter_map(|task| task.current_status());
        ([instance.name.clone()], reports.map(|report| u64::from(report.restarts)).sum::<u64>())
    });
    write_family(
        encoder,
        ("longshore_task_restarts", "Total restarts of the instance's tasks."),
        [INSTANCE_LABEL],
        restarts,
    )
}

/// Writes the metrics of the tasks' health checks.
fn write_health(encoder: &mut DescriptorEncoder<'_>, state: &State, now_ms: u64) -> fmt::Result {
    let mut unhealthy = Vec::new();
    let mut failures = Vec::new();
    for instance in state.flows().instances().iter() {
        let tasks = || state.flows().tasks().of_instance(&instance.name);
        let counts = tasks().filter_map(|task| Some(u64::from(task.current_status()?.health.as_ref()?.failures)));
        let Some(sum) = counts.reduce(u64::saturating_add) else { continue };
        let states = tasks().zip(task_states(state, instance, now_ms));
        let count = states.filter(|(task, state)| health_of(task, *state) == Some(TaskHealth::Unhealthy)).count();
        unhealthy.push(([instance.name.clone()], count as u64));
        failures.push(([instance.name.clone()], sum));
    }
    let help = "Number of tasks whose health check is failing.";
    write_family(encoder, ("longshore_tasks_unhealthy", help), [INSTANCE_LABEL], unhealthy.into_iter())?;
    let help = "Number of times that the current tasks have become unhealthy.";
    write_family(encoder, ("longshore_task_health_failures", help), [INSTANCE_LABEL], failures.into_iter())
}

/// Writes the counts of overdue, finished and failed runs of scheduled tasks.
fn write_schedules(encoder: &mut DescriptorEncoder<'_>, state: &State, now_ms: u64) -> fmt::Result {
    let flows = state.flows();
    let watched = flows.instances().iter().filter(|instance| flows.apps().overdue_limit_ms(instance).is_some());
    let overdue =
        watched.map(|instance| ([instance.name.clone()], flows.overdue().runs(instance, now_ms).len() as u64));
    let help = "Number of tasks without a successful run within their `schedule.overdue`.";
    write_family(encoder, ("longshore_scheduled_runs_overdue", help), [INSTANCE_LABEL], overdue)?;
    let sums = |count: fn(&ScheduleStatus) -> u64| {
        state.flows().instances().iter().filter_map(move |instance| {
            let counts =
                state.flows().tasks().of_instance(&instance.name).filter_map(|task| task.schedule_status().map(count));
            Some(([instance.name.clone()], counts.reduce(u64::saturating_add)?))
        })
    };
    let help = "Finished runs of the current scheduled tasks.";
    write_family(encoder, ("longshore_scheduled_runs", help), [INSTANCE_LABEL], sums(|status| status.runs))?;
    let help = "Failed runs of the current scheduled tasks.";
    write_family(encoder, ("longshore_scheduled_run_failures", help), [INSTANCE_LABEL], sums(|status| status.failures))
}

/// Writes the metrics of rollouts that need an operator, and of the tasks that changes have not reached.
fn write_changes(encoder: &mut DescriptorEncoder<'_>, state: &State) -> fmt::Result {
    let has_rollout = |wanted: RolloutState| {
        state.flows().instances().iter().map(move |instance| {
            let secret_rollout = instance.secret_rollout.as_ref().map(|secrets| &secrets.rollout);
            let mut states = instance.rollout.iter().chain(secret_rollout).map(rollout_state);
            ([instance.name.clone()], u64::from(!instance.is_stopped() && states.any(|state| state == wanted)))
        })
    };
    let help = "Whether a rollout is waiting to be promoted.";
    write_family(encoder, ("longshore_rollout_held", help), [INSTANCE_LABEL], has_rollout(RolloutState::Held))?;
    let help = "Whether a rollout has failed and is waiting for an operator.";
    write_family(encoder, ("longshore_rollout_failed", help), [INSTANCE_LABEL], has_rollout(RolloutState::Failed))?;

    let count_tasks = |is_counted: fn(&State, &Task) -> bool| {
        state.flows().instances().iter().map(move |instance| {
            let tasks = state.flows().tasks().of_instance(&instance.name).filter(|task| is_counted(state, task));
            ([instance.name.clone()], tasks.count() as u64)
        })
    };
    let help = "Number of tasks on which the latest change failed.";
    let failed = count_tasks(|state, task| state.flows().verdicts().change_failure(task).is_some());
    write_family(encoder, ("longshore_tasks_change_failed", help), [INSTANCE_LABEL], failed)?;
    let help = "Number of tasks that lack the newest value of a secret.";
    let outdated = count_tasks(|state, task| !state.flows().resolver().outdated_secrets(task).is_empty());
    write_family(encoder, ("longshore_tasks_outdated_secrets", help), [INSTANCE_LABEL], outdated)
}

/// Writes the metrics of blocked tasks, their backlog and their losses. Every instance has the series from its start,
/// because Prometheus cannot see an increase in a series that has just appeared.
fn write_delivery(encoder: &mut DescriptorEncoder<'_>, state: &State, now_ms: u64) -> fmt::Result {
    let all: Vec<_> = state
        .flows()
        .instances()
        .iter()
        .map(|instance| (&instance.name, Totals::new(state, instance, now_ms)))
        .collect();
    let mut write = |name, help, value: fn(&Totals) -> u64| {
        // Workers report these values, and a gauge above `i64::MAX` would fail the whole scrape.
        let series =
            all.iter().map(|(name, totals)| ([(*name).clone()], i64::try_from(value(totals)).unwrap_or(i64::MAX)));
        write_family(encoder, (name, help), [INSTANCE_LABEL], series)
    };
    write("longshore_tasks_blocked", "Number of running tasks that make no progress.", |totals| totals.blocked as u64)?;
    let help = "Bytes of undelivered events that the tasks store on their workers.";
    write("longshore_flow_backlog_bytes", help, |totals| totals.backlog.bytes)?;
    let help = "Records that the tasks have yet to process from topics and streams.";
    write("longshore_flow_lag", help, |totals| totals.backlog.lag)?;
    let help = "Events dropped since the instance was started.";
    write("longshore_flow_dropped_events", help, |totals| totals.losses.counts.dropped)?;
    let help = "Events that could not be decoded or processed since the instance was started.";
    write("longshore_flow_invalid_events", help, |totals| totals.losses.counts.invalid)
}

/// Returns the effective state of each task of an instance.
fn task_states(state: &State, instance: &Instance, now_ms: u64) -> Vec<TaskState> {
    let worker = |id| state.nodes().node(id).map(|node| state.nodes().node_state(node));
    state
        .flows()
        .tasks()
        .of_instance(&instance.name)
        .map(|task| state.flows().task_views().of(task, worker(task.node), now_ms).state)
        .collect()
}

fn write_topics(encoder: &mut DescriptorEncoder<'_>, state: &State) -> fmt::Result {
    let topics = state.topics();
    let (bytes, quota) = topics.usage();
    let usage = [
        ("longshore_topics_bytes", "Bytes of all topics that count towards their quota.", Some(bytes)),
        ("longshore_topics_quota_bytes", "Storage quota for all topics together, in bytes.", Some(quota)),
    ];
    write_gauges(encoder, usage)?;
    let records = topics.iter().map(|topic| ([topic.name().to_owned()], topic.records()));
    write_family(encoder, ("longshore_topic_records", "Records stored in the topic."), ["topic"], records)?;
    let bytes = topics.iter().map(|topic| ([topic.name().to_owned()], topic.bytes()));
    write_family(encoder, ("longshore_topic_bytes", "Bytes stored in the topic."), ["topic"], bytes)?;
    let lags = topics.iter().flat_map(|topic| {
        topic.info().groups.into_iter().map(move |group| {
            ([topic.name().to_owned(), group.name], group.offsets.iter().map(|(_, lag)| lag).sum::<u64>())
        })
    });
    let help = "Stored records that the consumer group has not committed.";
    write_family(encoder, ("longshore_topic_group_lag", help), ["topic", "group"], lags)
}
