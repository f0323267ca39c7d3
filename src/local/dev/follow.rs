//! Follows the task output of the instances under `longshore dev`, prefixing each line with its node or task name.

use futures_util::future::try_join_all;
use longshore_api::Client;
use longshore_api::instances::{self, Instance};
use longshore_api::logs::{self, LogFollow, LogQuery};
use longshore_api::tasks::{Task, TaskState};
use longshore_cli::args::local::Dev;
use longshore_cli::commands::task::logs::{Layout, print};
use longshore_cli::common::instance::has_no_eligible_worker;
use longshore_cli::common::task::worker_name;
use longshore_cli::error::CliError;
use longshore_cli::output;
use std::collections::BTreeMap;
use std::time::Duration;

/// Interval between checks of the task states.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Prints task output indefinitely or, with `--once`, until all tasks have exited.
pub(super) async fn follow(client: &Client, instances: &[String], args: &Dev) -> anyhow::Result<()> {
    if instances.is_empty() && !args.once {
        return std::future::pending().await;
    }
    let layout = if instances.len() > 1 { Layout::TaskPrefix } else { Layout::WorkerPrefix };
    let codes = try_join_all(instances.iter().map(|instance| follow_instance(client, instance, layout, args))).await?;
    match codes.into_iter().find(|code| *code != 0) {
        Some(code) => Err(CliError::with_code(code).into()),
        None => Ok(()),
    }
}

/// Prints the task output of one instance, and returns the combined exit code of its tasks.
async fn follow_instance(client: &Client, instance: &str, layout: Layout, args: &Dev) -> anyhow::Result<u8> {
    let follow = Some(if args.once { LogFollow::ToEnd } else { LogFollow::Forever });
    let logs =
        client.call(logs::INSTANCE, [instance]).query(&LogQuery { follow, ..LogQuery::default() }).send().await?;
    let (_, code) = tokio::try_join!(print(logs, layout), watch_tasks(client, instance, layout, args))?;
    Ok(code)
}

/// Reports why tasks are pending or have failed. With `--once`, returns their exit code when they have exited.
async fn watch_tasks(client: &Client, instance: &str, layout: Layout, args: &Dev) -> anyhow::Result<u8> {
    let mut last_messages = BTreeMap::new();
    let mut reported_unplaced = false;
    loop {
        let current = client.call(instances::SHOW, [instance]).await?;
        let lacks_workers = has_no_eligible_worker(&current);
        let Instance { tasks, pending, reason, .. } = current;
        let unplaced = if lacks_workers { reason } else { None };
        if let Some(reason) = &unplaced
            && !reported_unplaced
        {
            reported_unplaced = true;
            output::message(&format!(
                "{instance} has too few eligible workers: {}; start more with --workers",
                output::sanitize(reason)
            ));
        }
        for task in &tasks {
            let message = match task.state {
                _ if let Some(failure) = &task.change_failure => failure,
                TaskState::Pending | TaskState::Failed => task.message.as_deref().unwrap_or_default(),
                _ => "",
            };
            let previous = last_messages.insert(worker_name(task), message.to_owned()).unwrap_or_default();
            if previous != message && !message.is_empty() {
                let name = if layout == Layout::TaskPrefix { output::sanitize(&task.task) } else { worker_name(task) };
                output::message(&format!("{name}: {}", output::sanitize(message)));
            }
        }
        if !args.once && output::is_closed() {
            return Ok(0);
        }
        // Do not wait for tasks that no worker is eligible for, but count them as a failure.
        if args.once
            && let Some(code) = combined_exit_code(&tasks, tasks.len() + if unplaced.is_some() { 0 } else { pending })
        {
            return Ok(if code == 0 { u8::from(pending > 0 && args.workers > 0) } else { code });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the first non-zero exit code, or 0, once at least `expected_count` tasks exist and all have exited.
fn combined_exit_code(tasks: &[Task], expected_count: usize) -> Option<u8> {
    if tasks.len() < expected_count || !tasks.iter().all(|task| task.state.is_final()) {
        return None;
    }
    Some(tasks.iter().map(exit_code).find(|code| *code != 0).unwrap_or_default())
}

/// Returns the task's exit code. A task that failed to start has none, and counts as 1.
fn exit_code(task: &Task) -> u8 {
    match task.exit_code {
        Some(code) => u8::try_from(code).unwrap_or(u8::MAX),
        None => u8::from(task.state != TaskState::Stopped),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use TaskState::{Failed, Running, Stopped};

    #[test]
    fn combined_exit_code_is_the_first_failure_once_all_tasks_exit() {
        let task = |state, exit_code| Task { state, exit_code, ..Task::default() };
        assert_eq!(combined_exit_code(&[task(Stopped, Some(0))], 2), None);
        assert_eq!(combined_exit_code(&[task(Stopped, Some(0)), task(Running, None)], 2), None);
        assert_eq!(combined_exit_code(&[task(Stopped, Some(0)), task(Failed, Some(3))], 2), Some(3));
        assert_eq!(combined_exit_code(&[task(Failed, None)], 1), Some(1));
        assert_eq!(combined_exit_code(&[task(Stopped, None)], 1), Some(0));
    }
}
