//! Scheduled flows: `flow run`, and the schedule sections of `flow show`.

use crate::args::flow::Run;
use crate::common::Remote;
use crate::common::task;
use crate::common::wait;
use crate::error::{CliError, Exit};
use crate::output::display_text;
use crate::output::{self, Table, cell};
use longshore_api::Client;
use longshore_api::instances::{self, Instance, RunFlow};
use longshore_api::tasks::{Task, TaskRun, TaskSchedule};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// The maximum number of runs that `flow show` lists, across all tasks.
const MAX_LISTED_RUNS: usize = 10;

/// Runs `longshore flow run`: triggers a run of a scheduled instance, and with `--wait` waits for the result.
pub(super) async fn run(remote: &Remote, args: Run) -> anyhow::Result<()> {
    let request = RunFlow { node: args.node };
    let before = remote.api.call(instances::SHOW, [&args.instance.instance]).await?;
    let mut instance = remote.api.call(instances::RUN, [&args.instance.instance]).body(&request).await?;
    let name = display_text(&instance.instance);
    if args.wait {
        let is_targeted = |task: &Task| {
            request.node.as_ref().is_none_or(|node| *node == task.node || Some(node) == task.node_name.as_ref())
        };
        // A short run may have finished before the response was built.
        let has_run = |task: &Task, runs| {
            scheduled_tasks(&before)
                .any(|(old_task, old_schedule)| old_task.task == task.task && old_schedule.runs < runs)
        };
        let requested_tasks = scheduled_tasks(&instance)
            .filter(|(task, schedule)| is_targeted(task) && (schedule.requested || has_run(task, schedule.runs)));
        let requested_tasks = requested_tasks.map(|(task, _)| task.task.clone()).collect();
        instance = wait_for_runs(&remote.api, instance, &requested_tasks).await?;
    }
    remote.print(&instance, |_| {
        if args.wait {
            output::message(&format!("the run of {name} has succeeded"));
        } else {
            output::message(&format!("requested a run of {name}; `longshore flow show {name}` will show the result"));
        }
        Ok(())
    })
}

/// Waits for the requested runs of these tasks. Fails unless all succeed.
async fn wait_for_runs(
    client: &Client,
    mut instance: Instance,
    requested_tasks: &BTreeSet<String>,
) -> anyhow::Result<Instance> {
    let name = display_text(&instance.instance);
    let start = Instant::now();
    loop {
        let tasks: Vec<_> =
            scheduled_tasks(&instance).filter(|(task, _)| requested_tasks.contains(&task.task)).collect();
        if tasks.len() < requested_tasks.len() {
            let message = format!("a task of {name} was stopped or moved, so the result of its run is unknown");
            return Err(CliError::new(Exit::Conflict, message).into());
        }
        let Some((unfinished, _)) = tasks.iter().find(|(_, schedule)| schedule.requested) else {
            let failures = tasks.iter().filter_map(|(task, schedule)| {
                Some((task, schedule.last_runs.iter().rfind(|run| run.requested)?.failure.as_ref()?))
            });
            let failures: Vec<_> = failures.collect();
            let Some((task, reason)) = failures.first() else { return Ok(instance) };
            let task = display_text(&task.task);
            let message = format!(
                "{} of {} runs have failed: task {task}: {}; see `longshore task logs {task}`",
                failures.len(),
                requested_tasks.len(),
                display_text(reason)
            );
            return Err(CliError::new(Exit::Failed, message).into());
        };
        if start.elapsed() > client.timeout() {
            let message = format!(
                "the run has not finished yet: {}; see `longshore flow show {name}`",
                task::describe_task(unfinished)
            );
            return Err(CliError::new(Exit::TimedOut, message).into());
        }
        instance = wait::poll(client, &instance).await?;
    }
}

fn scheduled_tasks(instance: &Instance) -> impl Iterator<Item = (&Task, &TaskSchedule)> {
    instance.tasks.iter().filter(|task| task.assigned).filter_map(|task| Some((task, task.schedule.as_ref()?)))
}

/// Returns the `schedule` and `next run` rows of `flow show`.
pub(super) fn schedule_rows(instance: &Instance) -> impl Iterator<Item = (&'static str, String)> {
    let schedule = scheduled_tasks(instance)
        .next()
        .map(|(_, each)| format!("{} ({})", display_text(&each.cron), display_text(&each.time_zone)));
    let next =
        scheduled_tasks(instance).filter_map(|(_, schedule)| schedule.next_run).min().map(output::format_timestamp);
    [("schedule", schedule), ("next run", next)].into_iter().filter_map(|(name, value)| Some((name, value?)))
}

/// Prints the most recent runs, if there are any.
pub(super) fn print_runs(instance: &Instance) -> anyhow::Result<()> {
    let runs =
        scheduled_tasks(instance).flat_map(|(task, schedule)| schedule.last_runs.iter().map(move |run| (task, run)));
    let mut runs: Vec<_> = runs.collect();
    if runs.is_empty() {
        return Ok(());
    }
    runs.sort_by_key(|(_, run)| Reverse(run.started));
    let mut table = Table::new(&["STARTED", "TASK", "TOOK", "RESULT"], false);
    for (task, run) in runs.into_iter().take(MAX_LISTED_RUNS) {
        let duration =
            longshore_input::format_duration(Duration::from_secs(run.duration_ms.saturating_add(500) / 1000));
        table.add_row(vec![output::format_timestamp(run.started), cell(&task.task), duration, format_result(run)]);
    }
    output::line("")?;
    table.print()
}

fn format_result(run: &TaskRun) -> String {
    let result = run
        .failure
        .as_ref()
        .map_or_else(|| "succeeded".to_owned(), |reason| format!("failed: {}", display_text(reason)));
    let manual = if run.requested { " (flow run)" } else { "" };
    let skipped =
        if run.skipped > 0 { format!("; scheduled runs skipped meanwhile: {}", run.skipped) } else { String::new() };
    format!("{result}{manual}{skipped}")
}
