//! The scheduled runs that have failed, by the place where they ran. A task's own results end with it, but its site
//! still has no backup after a drain, a stop or a replacement.

use crate::flows::Flows;
use crate::flows::options::Distribution;
use crate::flows::tasks::Task;
use imbl::OrdMap;
use longshore_wire::{NodeId, StatusMessage};
use serde::{Deserialize, Serialize};

/// Where an instance's runs take each other's place.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Place {
    /// Under `--on all`.
    Worker(NodeId),
    /// A value of the label of `--per`.
    Group(String),
    Cluster,
}

/// The instance, its app, and the place.
pub(crate) type RunKey = (String, String, Place);

/// Why the last run in each place has failed. Only a successful run removes an entry.
#[derive(Debug, Clone, Default)]
pub(crate) struct FailedRuns {
    pub(crate) by_place: OrdMap<RunKey, StatusMessage>,
}

impl FailedRuns {
    /// Passes the failures of a removed worker on to its successor, if it has one.
    pub(crate) fn move_worker(&mut self, old: NodeId, successor: Option<NodeId>) {
        for (key, failure) in self.by_place.clone().into_iter().filter(|(key, _)| key.2 == Place::Worker(old)) {
            self.by_place.remove(&key);
            self.by_place.extend(successor.map(|new| ((key.0, key.1, Place::Worker(new)), failure)));
        }
    }

    pub(crate) fn remove_instance(&mut self, name: &str) {
        for (key, _) in self.by_place.clone().into_iter().filter(|(key, _)| key.0 == name) {
            self.by_place.remove(&key);
        }
    }
}

impl Flows {
    /// Why the last run in a scheduled task's place has failed.
    pub(super) fn site_run_failure(&self, task: &Task) -> Option<&StatusMessage> {
        if self.failed_runs.by_place.is_empty() || self.catalog().schedule_of(task).is_none() {
            return None;
        }
        self.failed_runs.by_place.get(&self.run_key(task)?)
    }

    /// Records the result of a task's last run.
    pub(crate) fn track_run(&mut self, task: &Task) {
        let Some(run) = task.schedule_status().and_then(|schedule| schedule.results.last()) else { return };
        let Some(key) = self.run_key(task) else { return };
        if self.failed_runs.by_place.get(&key) == run.failure.as_ref() {
            return;
        }
        match &run.failure {
            Some(failure) => self.failed_runs.by_place.insert(key, failure.clone()),
            None => self.failed_runs.by_place.remove(&key),
        };
    }

    fn run_key(&self, task: &Task) -> Option<RunKey> {
        let instance = self.instances.get_of_app(&task.instance, &task.app)?;
        let place = match self.grouping().task_group(instance, task) {
            Some(value) => Place::Group(value.to_owned()),
            None if instance.on == Distribution::All => Place::Worker(task.node),
            None => Place::Cluster,
        };
        Some((task.instance.clone(), task.app.clone(), place))
    }
}
