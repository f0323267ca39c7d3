//! Reads the data locations for placement, replacements and messages.

use crate::flows::Flows;
use crate::flows::catalog::Catalog;
use crate::flows::data::Locations;
use crate::flows::data::locations::Location;
use crate::flows::groups::{Group, Grouping};
use crate::flows::record::DesiredInstanceState;
use crate::flows::reservations::RoomCheck;
use crate::flows::tables::{Apps, Instances, Tasks};
use crate::flows::tasks::Task;
use crate::nodes::Nodes;
use longshore_wire::NodeId;
use longshore_wire::data::DataPolicy;
use longshore_wire::level::{SAFE_CHANGES, SAFE_DEFAULTS};
use longshore_wire::task::DesiredNodeState;
use std::collections::BTreeSet;

/// Answers where the data of instances is, and explains that to operators.
#[derive(Clone, Copy)]
pub struct DataFinder<'a> {
    pub(super) nodes: &'a Nodes,
    pub(super) apps: &'a Apps,
    pub(super) instances: &'a Instances,
    pub(super) tasks: &'a Tasks,
    pub(super) locations: &'a Locations,
    pub(super) catalog: Catalog<'a>,
    pub(super) grouping: Grouping<'a>,
}

impl<'a> DataFinder<'a> {
    /// The instances whose data a replacement lacks while it waits for `node ready`.
    pub fn missing_data(self, node: NodeId) -> Vec<&'a str> {
        if self.nodes.node(node).is_none_or(|node| node.desired_state == DesiredNodeState::Ready) {
            return Vec::new();
        }
        let is_active = |name: &str, app: &str| {
            self.instances
                .get(name)
                .is_some_and(|it| it.app == app && it.desired_state != DesiredInstanceState::Stopped)
        };
        let missing = self
            .locations
            .known_data_on(node)
            .filter(|((_, name, app), known)| known.is_missing && is_active(name, app));
        missing.map(|((_, name, _), _)| name.as_str()).collect()
    }

    /// Whether another worker of a task's group has files of its instance that no task uses, and that no operator has given up.
    pub(crate) fn has_left_files_behind(self, task: &Task) -> bool {
        let Some(instance) = self.instances.get(&task.instance) else { return false };
        self.grouping.vacant_locations(instance).into_iter().any(|location| {
            self.grouping.location_group(instance, location) == self.grouping.task_group(instance, task)
                && self.locations.known.contains_key(&(location.node, task.instance.clone(), task.app.clone()))
                && !self.is_released(&task.instance, &task.app, location.node)
        })
    }

    /// The instances that are pinned to a worker, whether or not they have a task there.
    pub fn instances_pinned_to(self, node: NodeId) -> BTreeSet<&'a str> {
        let tasks = self.tasks.on(node).filter(|task| self.is_pinned(task));
        // A task may have emptied the directory since its pin was recorded.
        let is_emptied = |pin: &Location| {
            self.tasks.at(&pin.instance, node).is_some_and(|task| task.app == pin.app && !self.has_data(task))
                && self.instances.get(&pin.instance).is_some_and(|instance| self.pins_by_default(instance))
        };
        let recorded = self.locations.pins_on(node).filter(|pin| !is_emptied(pin)).map(|pin| pin.instance.as_str());
        recorded.chain(tasks.map(|task| task.instance.as_str())).collect()
    }

    /// The apps for which data of this instance is recorded on a worker.
    pub fn apps_with_data(self, instance: &str, node: NodeId) -> impl Iterator<Item = &'a str> {
        self.apps.by_name.keys().map(String::as_str).filter(move |app| {
            self.locations.get(instance, app, node).is_some()
                || self.locations.known.contains_key(&(node, instance.to_owned(), (*app).to_owned()))
        })
    }

    /// The instances, each with its app, whose exclusive task has data on this worker and does not move when it is lost.
    pub(crate) fn instances_waiting_for(self, node: NodeId) -> Vec<(String, String)> {
        let is_counted =
            |task: &Task| self.instances.get(&task.instance).is_some_and(|it| it.on.task_count().is_some());
        self.tasks
            .on(node)
            .filter(|task| task.exclusive && !task.leased && task.should_run() && !task.is_done())
            .filter(|task| is_counted(task) && self.catalog.task_data_policy(task) != DataPolicy::Scratch)
            .map(|task| (task.instance.clone(), task.app.clone()))
            .collect()
    }

    /// The note that tells the operator that a new task on `node` finds another group's data, or does not use its own
    /// group's newer data at `skipped`.
    pub(crate) fn data_note(self, group: &Group, skipped: Option<&Location>, node: NodeId) -> Option<String> {
        if let Some(own) = self.grouping.data_of_other_group(group.instance, group.value, node) {
            return Some(if self.nodes.node(node)?.supported_level() < SAFE_CHANGES {
                format!("started with the data that this worker wrote for {}", own.group)
            } else {
                format!("this worker also has data of {}; see `longshore data list`", own.group)
            });
        }
        let skipped = skipped?;
        let name = &skipped.node_name;
        match self.locations.get(&skipped.instance, &skipped.app, node) {
            None => Some(format!("started empty; earlier data is on '{name}'")),
            Some(own) if own.index < skipped.index && self.instances.get(&own.instance)?.on.task_count() == Some(1) => {
                Some(format!("started with older data; newer data is on '{name}'"))
            }
            Some(_) => None,
        }
    }

    /// Explains why a task waits for the unavailable worker to which it is pinned.
    pub(crate) fn pin_wait_reason(self, group: &Group, pin: &Location, room: &RoomCheck) -> String {
        let Location { instance, node, node_name, .. } = pin;
        let until = match self.nodes.node(*node) {
            Some(node) if group.instance.group_of(node) != group.value => {
                format!("when that worker is labelled {} again", pin.group)
            }
            Some(node) if node.accepts_tasks() && !room.fits(node) => {
                format!("when it fits there ({})", room.describe_shortfall(node))
            }
            Some(node) if self.missing_data(node.id).contains(&instance.as_str()) => {
                format!(
                    "after `longshore data load {instance} {node_name} FILE` and `longshore node ready {node_name}`"
                )
            }
            Some(node) if node.desired_state != DesiredNodeState::Ready => {
                format!("after `longshore node ready {node_name}`")
            }
            Some(node) if node.is_below_floor() => "when that worker has been upgraded".to_owned(),
            Some(node) if !node.is_disconnected() => "when that worker matches the flow and can run it".to_owned(),
            _ => "when that worker connects".to_owned(),
        };
        let release = if self.nodes.level() >= SAFE_DEFAULTS {
            format!("flow release {instance} --node {node_name} --empty")
        } else {
            format!("data remove {instance} {node_name}")
        };
        format!(
            "its data is pinned to '{node_name}', so it starts {until}; to start it without that data, run `longshore {release}`"
        )
    }
}

impl Flows {
    pub const fn data(&self) -> DataFinder<'_> {
        DataFinder {
            nodes: self.nodes(),
            apps: &self.apps,
            instances: &self.instances,
            tasks: &self.tasks,
            locations: &self.locations,
            catalog: self.catalog(),
            grouping: self.grouping(),
        }
    }
}
