//! Scheduled flows: `flow run`, and the schedule sections of `flow show`.

use super::{text, wait};
use crate::args::flow::Run;
use crate::commands::Remote;
use crate::error::{Exit, Failed};
use crate::output::{self, Table, cell};
use longshore_api::Client;
use longshore_api::instances::{self, Instance, RunFlow};
use longshore_api::tasks::{Task, TaskRun, TaskSchedule};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// The maximum number of runs that `flow show` lists, across all tasks.
const SHOWN_RUNS: usize = 10;

pub(super) async fn run(remote: &Remote, args: Run) -> anyhow::Result<()> {
    let request = RunFlow { node: args.node };
    let before = remote.api.call(instances::SHOW, [&args.instance.instance]).await?;
    let mut instance = remote.api.call(instances::RUN, [&args.instance.instance]).body(&request).await?;
    let name = text(&instance.instance);
    if args.wait {
        let is_meant = |task: &Task| {
            request.node.as_ref().is_none_or(|node| *node == task.node || Some(node) == task.node_name.as_ref())
        };
        // A short run may have finished before the response was built.
        let has_run = |task: &Task, runs| scheduled(&before).any(|(old, was)| old.task == task.task && was.runs < runs);
        let asked =
            scheduled(&instance).filter(|(task, now)| is_meant(task) && (now.requested || has_run(task, now.runs)));
        let asked = asked.map(|(task, _)| task.task.clone()).collect();
        instance = ended(&remote.api, instance, &asked).await?;
    }
    remote.print(&instance, |_| {
        if args.wait {
            output::say(&format!("the run of {name} has succeeded"));
        } else {
            output::say(&format!("requested a run of {name}; `longshore flow show {name}` will show the result"));
        }
        Ok(())
    })
}

/// Waits for the requested runs of these tasks. Fails unless all succeed.
async fn ended(client: &Client, mut instance: Instance, asked: &BTreeSet<String>) -> anyhow::Result<Instance> {
    let name = text(&instance.instance);
    let start = Instant::now();
    loop {
        let tasks: Vec<_> = scheduled(&instance).filter(|(task, _)| asked.contains(&task.task)).collect();
        if tasks.len() < asked.len() {
            let message = format!("a task of {name} was stopped or moved, so the result of its run is unknown");
            return Err(Failed::new(Exit::Conflict, message).into());
        }
        let Some((open, _)) = tasks.iter().find(|(_, schedule)| schedule.requested) else {
            let failures = tasks.iter().filter_map(|(task, schedule)| {
                Some((task, schedule.last_runs.iter().rfind(|run| run.requested)?.failure.as_ref()?))
            });
            let failures: Vec<_> = failures.collect();
            let Some((task, reason)) = failures.first() else { return Ok(instance) };
            let task = text(&task.task);
            let message = format!(
                "{} of {} runs have failed: task {task}: {}; see `longshore task logs {task}`",
                failures.len(),
                asked.len(),
                text(reason)
            );
            return Err(Failed::new(Exit::Failed, message).into());
        };
        if start.elapsed() > client.timeout() {
            let message =
                format!("the run has not finished yet: {}; see `longshore flow show {name}`", wait::describe(open));
            return Err(Failed::new(Exit::TimedOut, message).into());
        }
        instance = wait::next(client, &instance).await?;
    }
}

fn scheduled(instance: &Instance) -> impl Iterator<Item = (&Task, &TaskSchedule)> {
    instance.tasks.iter().filter(|task| task.assigned).filter_map(|task| Some((task, task.schedule.as_ref()?)))
}

/// Returns the `schedule` and `next run` rows of `flow show`.
pub(super) fn rows(instance: &Instance) -> impl Iterator<Item = (&'static str, String)> {
    let schedule =
        scheduled(instance).next().map(|(_, each)| format!("{} ({})", text(&each.cron), text(&each.time_zone)));
    let next = scheduled(instance).filter_map(|(_, schedule)| schedule.next_run).min().map(output::time);
    [("schedule", schedule), ("next run", next)].into_iter().filter_map(|(name, value)| Some((name, value?)))
}

/// Prints the most recent runs, if there are any.
pub(super) fn table(instance: &Instance) -> anyhow::Result<()> {
    let runs = scheduled(instance).flat_map(|(task, schedule)| schedule.last_runs.iter().map(move |run| (task, run)));
    let mut runs: Vec<_> = runs.collect();
    if runs.is_empty() {
        return Ok(());
    }
    runs.sort_by_key(|(_, run)| Reverse(run.started));
    let mut table = Table::new(&["STARTED", "TASK", "TOOK", "RESULT"], false);
    for (task, run) in runs.into_iter().take(SHOWN_RUNS) {
        let took = humantime::format_duration(Duration::from_secs(run.duration_ms.saturating_add(500) / 1000));
        table.row(vec![output::time(run.started), cell(&task.task), took.to_string(), result(run)]);
    }
    output::line("")?;
    table.print()
}

fn result(run: &TaskRun) -> String {
    let result = run.failure.as_ref().map_or_else(|| "succeeded".to_owned(), |why| format!("failed: {}", text(why)));
    let manual = if run.requested { " (flow run)" } else { "" };
    let skipped = if run.skipped > 0 { format!("; ticks skipped meanwhile: {}", run.skipped) } else { String::new() };
    format!("{result}{manual}{skipped}")
}
