//! `longshore task`: lists, inspects, restarts and stops tasks.

pub(crate) mod logs;

use super::{Remote, node};
use crate::args::task::Task as Args;
use crate::output::{self, Table, cell};
use longshore_api::instances::Instance;
use longshore_api::tasks::{self, Task, TaskChanged, TaskQuery, TaskState};
use longshore_api::{Json, Route};
use std::collections::BTreeMap;

/// Runs a `longshore task` subcommand.
pub(crate) async fn task(remote: &Remote, args: Args) -> anyhow::Result<()> {
    match args {
        Args::List { instance, node, read_options: reading } => {
            let query = TaskQuery { instance, node, consistency: reading.into(), ..TaskQuery::default() };
            let tasks = remote.fetch(remote.api.call(tasks::LIST, []).query(&query), reading).await?;
            remote.print(&tasks, |tasks| print_table(remote, tasks))
        }
        Args::Show { task, read_options: reading } => {
            let task = remote.fetch(remote.api.call(tasks::SHOW, [&task]).query(&reading.into()), reading).await?;
            remote.print(&task, node::print_fields)
        }
        Args::Restart { task } => restart_or_stop(remote, &task, tasks::RESTART, "restarting").await,
        Args::Stop { task } => restart_or_stop(remote, &task, tasks::STOP, "stopping").await,
        Args::Logs(args) => logs::logs(remote, &args).await,
    }
}

/// Restarts or stops a task through `route`. `progressive` is the verb to print, such as `stopping`.
async fn restart_or_stop(
    remote: &Remote,
    task: &str,
    route: Route<1, (), (), Json<TaskChanged>>,
    progressive: &str,
) -> anyhow::Result<()> {
    let changed = remote.api.call(route, [task]).await?;
    remote.print(&changed, |_| {
        output::message(&format!("{progressive} task {}", output::sanitize(task)));
        Ok(())
    })
}

/// Formats a task's partitions as ranges: `0-3,9 (5 total)`.
pub(super) fn format_partitions(task: &Task) -> String {
    let numbers = &task.partitions;
    let ranges = numbers.chunk_by(|a, b| a + 1 == *b).map(|range| match range {
        [first, .., last] => format!("{first}-{last}"),
        single => single[0].to_string(),
    });
    if numbers.is_empty() {
        "-".to_owned()
    } else {
        format!("{} ({} total)", ranges.collect::<Vec<_>>().join(","), numbers.len())
    }
}

/// Prints a table of tasks. The REASON column appears if any task has one, because it explains why a task is not
/// running.
pub(super) fn print_table(remote: &Remote, tasks: &[Task]) -> anyhow::Result<()> {
    let reason = if tasks.iter().any(|task| !reasons(task).is_empty()) { "REASON" } else { "(REASON)" };
    let partitions_column =
        if tasks.iter().all(|task| task.partitions.is_empty()) { "(PARTITIONS)" } else { "PARTITIONS" };
    let health = if tasks.iter().any(|task| task.health.is_some()) { "HEALTH" } else { "(HEALTH)" };
    let names = ["TASK", "NODE", "STATE", health, "RESTARTS", "EXIT", "AGE", "VERSION", partitions_column, reason];
    let mut table = Table::new(&names, remote.wide());
    for task in tasks {
        table.add_row(vec![
            cell(&task.task),
            cell(task.node_name.as_ref().unwrap_or(&task.node)),
            format_state(task),
            cell(&task.health),
            cell(&task.restarts),
            cell(&task.exit_code),
            cell(&task.since.map(output::format_age)),
            cell(&task.version),
            format_partitions(task),
            cell(&reasons(task).join("; ")),
        ]);
    }
    table.print()
}

/// Returns the texts of the REASON column: the reason for the task's state, and any note about its data.
fn reasons(task: &Task) -> Vec<&str> {
    task.reason.iter().chain(&task.data_note).map(String::as_str).collect()
}

/// Formats a task's state. For the state `unknown`, adds the time at which it began.
fn format_state(task: &Task) -> String {
    match task.since {
        Some(since) if task.state == TaskState::Unknown => {
            format!("unknown since {}", output::format_time_of_day(since))
        }
        _ => cell(&task.state),
    }
}

/// Summarizes the task states of an instance: `3/5 running, 1 lost, 1 pending`.
pub(super) fn summarize(instance: &Instance) -> String {
    let tasks = &instance.tasks;
    let mut others: BTreeMap<String, usize> = BTreeMap::new();
    for task in tasks.iter().filter(|task| task.state != TaskState::Running) {
        *others.entry(cell(&task.state)).or_default() += 1;
    }
    let running = tasks.len() - others.values().sum::<usize>();
    let mut total = tasks.len();
    *others.entry("complete".to_owned()).or_default() += instance.completed;
    total += instance.completed;
    if instance.is_partitioned() {
        others.insert("partitions without a worker".to_owned(), instance.pending);
    } else {
        others.insert("without a worker".to_owned(), instance.pending);
        total += instance.pending;
    }
    others.retain(|_, count| *count > 0);
    let others: String = others.iter().map(|(state, count)| format!(", {count} {state}")).collect();
    format!("{running}/{total} running{others}")
}
