//! Describes blocked tasks, backlogs and losses.

use crate::common::task::worker_name;
use crate::common::task::{format_backlog, format_total};
use crate::output::display_text;
use crate::output::warn;
use crate::output::{self, format_count};
use longshore_api::instances::{self, Instance, InstanceStopped};
use longshore_api::tasks::{self, Task, TaskQuery};
use longshore_api::{Client, Consistency, Empty};
use longshore_wire::Runtime;
use longshore_wire::deployment::MIN_READY_TIME_MS;
use std::time::Duration;

/// A Troy task that is blocked from its start reports that up to this long after the default `min_ready`. A rollout
/// that ends sooner does not wait for the report.
const BLOCKAGE_REPORT_DELAY: Duration = Duration::from_secs(2);

/// How long the lookup of backlogs may delay a stop.
const BACKLOG_LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the entries of the NOTES column of `flow list`.
pub(crate) fn notes(instance: &Instance) -> Vec<String> {
    let Some(delivery) = &instance.delivery else { return Vec::new() };
    let mut notes = Vec::new();
    notes.extend(format_backlog(delivery.backlog_bytes, delivery.lag).map(|backlog| format!("backlog {backlog}")));
    if delivery.dropped > 0 {
        notes.push(format!("{} dropped", format_total(delivery.dropped, "event")));
    }
    notes.extend(delivery.longest_blocked.as_ref().map(|task| format!("blocked: {}", task.blocked.cause)));
    notes
}

/// Returns the rows of `flow show`.
pub(crate) fn rows(instance: &Instance) -> Vec<(&'static str, String)> {
    let Some(delivery) = &instance.delivery else { return Vec::new() };
    let mut rows = Vec::new();
    if let Some(task) = &delivery.longest_blocked {
        let tasks = format_count(delivery.blocked, "task");
        let age = output::format_age(task.blocked.since);
        rows.push(("blocked", format!("{tasks}; on '{}' for {age}: {}", task.node, task.blocked.cause)));
        rows.push(("next", task.blocked.advice.clone()));
    }
    rows.extend(format_backlog(delivery.backlog_bytes, delivery.lag).map(|backlog| ("backlog", backlog)));
    if delivery.dropped > 0 {
        let time = delivery.last_dropped.map(|time| format!(", the last {} ago", output::format_age(time)));
        let cause = delivery.drop_cause.as_ref().map(|cause| format!(": {cause}"));
        let events = format_total(delivery.dropped, "event");
        rows.push(("dropped", format!("{events}{}{}", time.unwrap_or_default(), cause.unwrap_or_default())));
    }
    if delivery.invalid > 0 {
        rows.push(("invalid", format_total(delivery.invalid, "event")));
    }
    rows.into_iter().map(|(name, text)| (name, output::sanitize(&text))).collect()
}

/// Returns the warning about blocked tasks at the end of a rollout that was followed for `elapsed`. They do not fail
/// the rollout, because the cause is usually their peer.
pub(crate) async fn rollout_warning(client: &Client, instance: &Instance, elapsed: Duration) -> Option<String> {
    let may_be_blocked = elapsed >= Duration::from_millis(MIN_READY_TIME_MS);
    if may_be_blocked && instance.runtime.as_deref().map(Runtime::from) == Some(Runtime::Troy) {
        tokio::time::sleep(BLOCKAGE_REPORT_DELAY).await;
        // The rollout has ended, so a failed lookup must not fail the command.
        if let Ok(latest) = client.call(instances::SHOW, [&instance.instance]).await {
            return describe_blocked_tasks(&latest);
        }
    }
    describe_blocked_tasks(instance)
}

fn describe_blocked_tasks(instance: &Instance) -> Option<String> {
    let delivery = instance.delivery.as_ref()?;
    let task = delivery.longest_blocked.as_ref()?;
    let name = display_text(&instance.instance);
    Some(format!(
        "{name} has {}, which a rollout does not count as failed; on '{}': {}; see `longshore flow show {name}`",
        format_count(delivery.blocked, "blocked task"),
        task.node,
        task.blocked.cause
    ))
}

/// Stops an instance, and warns about its data and the undelivered events that it leaves on workers.
pub(crate) async fn stop_with_warnings(client: &Client, name: &str) -> anyhow::Result<InstanceStopped> {
    let tasks = tasks_before_stop(client, TaskQuery { instance: Some(name.to_owned()), ..TaskQuery::default() }).await;
    let stopped = client.call(instances::STOP, [name]).body(&Empty {}).await?;
    warn(stopped.data_warning.as_deref());
    warn(describe_left_behind(&tasks).as_deref());
    Ok(stopped)
}

/// Lists tasks while they still show their backlog, which a stop clears. A failed lookup must not prevent the stop, so
/// it returns no tasks.
pub(crate) async fn tasks_before_stop(client: &Client, query: TaskQuery) -> Vec<Task> {
    let query = TaskQuery { consistency: Consistency::Local, ..query };
    let lookup = async { client.call(tasks::LIST, []).query(&query).await.ok() };
    tokio::time::timeout(BACKLOG_LOOKUP_TIMEOUT, lookup).await.ok().flatten().unwrap_or_default()
}

/// Like [`tasks_before_stop`], for one task.
pub(crate) async fn task_before_stop(client: &Client, task: &str) -> Option<Task> {
    let lookup = async { client.call(tasks::SHOW, [task]).await.ok() };
    tokio::time::timeout(BACKLOG_LOOKUP_TIMEOUT, lookup).await.ok().flatten()
}

/// Describes the undelivered events that stay on the workers when `tasks` stop. Records in topics are not included,
/// because any task can read them.
pub(crate) fn describe_left_behind(tasks: &[Task]) -> Option<String> {
    let tasks = tasks.iter().filter_map(|task| Some((task, task.backlog_bytes?)));
    let (names, sizes): (Vec<_>, Vec<_>) =
        tasks.map(|(task, bytes)| (format!("{} on {}", task.task, worker_name(task)), bytes)).unzip();
    (!names.is_empty()).then(|| {
        format!(
            "about {} of events are undelivered ({}). They stay on the worker until the instance runs there again, and are lost if its data is removed",
            output::format_size(sizes.into_iter().fold(0, u64::saturating_add)),
            output::format_names(&names)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stop_warns_about_bytes_on_workers_but_not_about_records_in_topics() {
        let task = |id: u32, backlog_bytes, lag| Task {
            task: format!("collect-{id}"),
            node_name: Some(format!("shop-{id}")),
            backlog_bytes,
            lag,
            ..Task::default()
        };
        let tasks = [task(1, None, Some(500)), task(2, Some(1 << 20), None), task(3, Some(2 << 20), None)];
        assert_eq!(describe_left_behind(&tasks[..1]), None);
        let warning = describe_left_behind(&tasks).unwrap();
        let expected = "about 3.0 MiB of events are undelivered (collect-2 on shop-2, collect-3 on shop-3).";
        assert!(warning.starts_with(expected), "{warning}");
    }
}
