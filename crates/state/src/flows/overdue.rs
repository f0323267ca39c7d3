//! `schedule.overdue`: the time since a scheduled task last succeeded.
//!
//! It is measured by the cluster's clock, so it also passes while the worker is offline or its clock is wrong.

use crate::flows::Flows;
use crate::flows::catalog::Catalog;
use crate::flows::groups::Grouping;
use crate::flows::record::Instance;
use crate::flows::tables::{Apps, Tasks};
use crate::flows::tasks::Task;
use crate::nodes::Nodes;
use longshore_wire::level::BACKUPS;
use longshore_wire::schedule::{RunResult, ScheduleStatus};
use longshore_wire::task::TaskStatus;
use longshore_wire::{Labels, NodeId};

/// A success that is missing for longer than `schedule.overdue`.
#[derive(Debug, Clone, Copy)]
pub struct OverdueRun<'a> {
    /// `None` if the instance, or its `group`, has no task.
    pub task: Option<&'a Task>,
    /// The value of `--per` that has workers, but no task.
    pub group: Option<&'a str>,
    /// The flow's `schedule.overdue`.
    pub limit_ms: u64,
    /// When the limit was exceeded, in Unix milliseconds.
    pub since_ms: u64,
}

/// Measures the time since scheduled tasks last succeeded.
#[derive(Clone, Copy)]
pub struct Overdue<'a> {
    nodes: &'a Nodes,
    apps: &'a Apps,
    tasks: &'a Tasks,
    catalog: Catalog<'a>,
    grouping: Grouping<'a>,
}

impl<'a> Overdue<'a> {
    /// An instance's overdue runs. Those of a paused or stopped task count too, since either is easily forgotten.
    pub fn runs(self, instance: &'a Instance, now_ms: u64) -> Vec<OverdueRun<'a>> {
        let Some(limit_ms) = self.apps.overdue_limit_ms(instance) else { return Vec::new() };
        let tasks = self.tasks.of_instance(&instance.name).filter(|task| task.assigned);
        let run = |task, group, success_ms: u64| OverdueRun {
            task,
            group,
            limit_ms,
            since_ms: success_ms.saturating_add(limit_ms),
        };
        let mut runs =
            Vec::from_iter(tasks.map(|task| run(Some(task), None, task.runs.success_ms.max(instance.started_ms))));
        if runs.is_empty() {
            let oldest_ms = instance.vacant_success_ms.values().copied().min();
            runs.push(run(None, None, oldest_ms.unwrap_or(instance.started_ms)));
        } else {
            for (group, success_ms) in self.vacant_groups(instance) {
                runs.push(run(None, Some(group), success_ms));
            }
        }
        runs.retain(|run| run.since_ms < now_ms);
        runs
    }

    /// Records a success that a task's new status reports.
    pub(crate) fn track_success(self, task: &mut Task, status: Option<&TaskStatus>, now_ms: u64) {
        if !self.tracks_success(task) {
            return;
        }
        let history = status.and_then(|status| status.schedule.as_ref());
        match history.and_then(newest_success) {
            Some((run, age_ms)) if run.started_ms != task.runs.successful_run_ms => {
                let latest_ms = now_ms.saturating_sub(age_ms);
                task.runs.success_ms = match task.runs.successful_run_ms {
                    0 => latest_ms,
                    previous_ms => latest_ms.min(cluster_time(end_ms(run), previous_ms, task.runs.success_ms)),
                };
                task.runs.successful_run_ms = run.started_ms;
            }
            _ if task.runs.success_ms == 0 => task.runs.success_ms = now_ms,
            _ => (),
        }
    }

    /// The groups that have lost their task although they still have workers, each with its last success.
    fn vacant_groups(self, instance: &'a Instance) -> Vec<(&'a str, u64)> {
        let Some(label) = instance.per.as_ref().filter(|_| !instance.vacant_success_ms.is_empty()) else {
            return Vec::new();
        };
        let last_success = |value: &str| {
            let is_group = |labels: Labels| labels.get(label).flatten() == Some(value);
            instance
                .vacant_success_ms
                .iter()
                .find(|(group, _)| group.parse().is_ok_and(is_group))
                .map(|(_, time_ms)| *time_ms)
        };
        let groups = self.grouping.groups_with_workers(instance);
        let vacant = groups.iter().filter(|group| !group.workers.is_empty() && group.tasks.is_empty());
        vacant.filter_map(|group| Some((group.value?, last_success(group.value?)?))).collect()
    }

    /// Every scheduled task is tracked, because a later version may add `schedule.overdue`.
    fn tracks_success(self, task: &Task) -> bool {
        self.nodes.level() >= BACKUPS && self.catalog.schedule_of(task).is_some()
    }
}

impl Flows {
    pub const fn overdue(&self) -> Overdue<'_> {
        Overdue {
            nodes: self.nodes(),
            apps: &self.apps,
            tasks: &self.tasks,
            catalog: self.catalog(),
            grouping: self.grouping(),
        }
    }

    /// Starts the clock of a new task, at the last success of its predecessor if it has one.
    pub(crate) fn start_success_clock(&mut self, task: &mut Task, now_ms: u64) {
        let Some(instance) = self.instances.get(&task.instance).filter(|_| self.overdue().tracks_success(task)) else {
            return;
        };
        let group = task.group.to_string();
        task.runs.success_ms = instance.vacant_success_ms.get(&group).copied().unwrap_or(now_ms);
        if instance.vacant_success_ms.contains_key(&group) {
            self.instances.modify(&task.instance, |instance| {
                instance.vacant_success_ms.remove(&group);
            });
        }
    }

    /// Retains the last success of a task that is being removed, if another task is to take its place.
    pub(crate) fn retain_success(&mut self, name: &str, worker: NodeId) {
        let Some((instance, task)) = self.instances.get(name).zip(self.tasks.at(name, worker)) else { return };
        if task.runs.success_ms == 0
            || task.revision < instance.revision
            || self.apps.overdue_limit_ms(instance).is_none()
        {
            return;
        }
        if task.exclusive || self.tasks.of_instance(name).nth(1).is_none() {
            let (group, time_ms) = (task.group.to_string(), task.runs.success_ms);
            self.instances.modify(name, |instance| {
                let oldest_ms = instance.vacant_success_ms.entry(group).or_insert(time_ms);
                *oldest_ms = time_ms.min(*oldest_ms);
            });
        }
    }
}

/// The newest successful run, and how long before the latest run it ended. A worker that was offline reports several
/// runs at once.
fn newest_success(history: &ScheduleStatus) -> Option<(&RunResult, u64)> {
    let success = history.results.iter().rfind(|run| run.failure.is_none())?;
    Some((success, end_ms(history.results.last()?).saturating_sub(end_ms(success))))
}

fn end_ms(run: &RunResult) -> u64 {
    run.started_ms.saturating_add(run.duration_ms)
}

/// Converts a time by a worker's clock, given an earlier moment by both clocks. A success may be reported days late.
/// The worker's clock is either right by now, or as wrong as it was then; the later result raises no false alarm.
fn cluster_time(worker_ms: u64, earlier_worker_ms: u64, earlier_cluster_ms: u64) -> u64 {
    match worker_ms.checked_sub(earlier_worker_ms) {
        Some(elapsed_ms) => worker_ms.max(earlier_cluster_ms.saturating_add(elapsed_ms)),
        // The clock was set back, so it says nothing.
        None => u64::MAX,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_success_is_dated_by_its_run_even_if_the_workers_clock_is_wrong() {
        assert_eq!(cluster_time(1_024, 1_000, 1_000), 1_024);
        assert_eq!(cluster_time(24, 0, 1_000), 1_024, "the clock is behind");
        assert_eq!(cluster_time(1_024, 1_000, 900), 1_024, "the earlier estimate was too old");
        assert_eq!(cluster_time(24, 1_000, 1_000), u64::MAX, "the clock was set back");
    }
}
