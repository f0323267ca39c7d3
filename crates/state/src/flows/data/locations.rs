//! Records the workers on which exclusive tasks have left data, and which of these locations are pinned.
//!
//! A location is recorded when its task is removed. It outlives both the instance and the worker's registration,
//! because either can return.

use super::known::{KnownData, KnownDataKey};
use crate::flows::Flows;
use crate::flows::groups::{Group, with_group};
use crate::flows::record::Instance;
use crate::flows::reservations::RoomCheck;
use crate::flows::tasks::Task;
use crate::outcome::{Outcome, Reply};
use imbl::{OrdMap, OrdSet};
use longshore_wire::data::DataPolicy;
use longshore_wire::level::SAFE_CHANGES;
use longshore_wire::task::{DesiredNodeState, TaskState};
use longshore_wire::{Code, Failure, Labels, NodeId};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum number of recorded data locations that are not pinned. Above it, the older half of the records is evicted,
/// but the data itself is not deleted.
const MAX_LOCATIONS: usize = 100_000;

/// Records that a worker has data of an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Location {
    pub(crate) instance: String,
    pub(crate) app: String,
    pub(crate) node: NodeId,
    /// Stored so that messages can name the worker after its removal.
    pub(crate) node_name: String,
    /// The log index at which the data was last used.
    pub(in crate::flows) index: u64,
    /// Whether one of the instance's tasks is reserved for this worker.
    pub(crate) pinned: bool,
    /// Under `--per`, the label for whose value the data was written.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub(crate) group: Labels,
}

impl Location {
    /// Sorts pinned locations first, then the most recently used.
    pub(crate) const fn preference(&self) -> Reverse<(bool, u64)> {
        Reverse((self.pinned, self.index))
    }
}

impl Group<'_> {
    /// The most preferred data location that is left without a task if tasks are `added` to these workers.
    ///
    /// # Errors
    /// [`Code::Conflict`] if a task that is reserved by a pin would go to another worker.
    pub(crate) fn skipped_location(&self, added: &BTreeSet<NodeId>) -> Result<Option<&Location>, Failure> {
        let remaining = self.remaining();
        let mut unused = self.vacant.iter().take(remaining).filter(|location| !added.contains(&location.node));
        // The tasks that remain to be placed can still go to the most preferred locations.
        match unused.nth(remaining.saturating_sub(added.len())) {
            Some(pin) if pin.pinned => {
                let message = format!("the instance '{}' is pinned to '{}'; plan again", pin.instance, pin.node_name);
                Err(Failure::new(Code::Conflict, message))
            }
            location => Ok(location.copied()),
        }
    }
}

/// The key of a data location: instance name, app name and worker.
type Key = (String, String, NodeId);

/// The recorded locations of instance data on workers.
#[derive(Debug, Clone, Default)]
pub(crate) struct Locations {
    /// Every location, pinned or not.
    pub(crate) all: OrdMap<Key, Arc<Location>>,
    /// An index of the pinned locations by worker.
    pins: OrdSet<(NodeId, Key)>,
    pub(crate) known: OrdMap<KnownDataKey, KnownData>,
}

impl Locations {
    pub(crate) fn insert(&mut self, location: Location) {
        let key = (location.instance.clone(), location.app.clone(), location.node);
        self.remove(&key);
        if location.pinned {
            self.pins.insert((location.node, key.clone()));
        }
        self.all.insert(key, Arc::new(location));
    }

    /// Removes the data locations that match the predicate.
    pub(super) fn remove_where(&mut self, predicate: impl Fn(&Location) -> bool) {
        let matching = self.all.iter().filter(|(_, location)| predicate(location));
        let keys: Vec<Key> = matching.map(|(key, _)| key.clone()).collect();
        for key in &keys {
            self.remove(key);
        }
    }

    fn remove(&mut self, key: &Key) {
        if self.all.remove(key).is_some_and(|location| location.pinned) {
            self.pins.remove(&(key.2, key.clone()));
        }
    }

    fn get(&self, instance: &str, app: &str, node: NodeId) -> Option<&Location> {
        self.all.get(&(instance.to_owned(), app.to_owned(), node)).map(Arc::as_ref)
    }

    /// The locations of an instance: pinned ones first, then the most recently used.
    fn of_instance(&self, instance: &Instance) -> Vec<&Location> {
        let key = |node| (instance.name.clone(), instance.app.clone(), NodeId::from_u128(node));
        let mut found: Vec<&Location> =
            self.all.range(key(0)..=key(u128::MAX)).map(|(_, location)| &**location).collect();
        found.sort_by_key(|location| location.preference());
        found
    }

    /// Iterates over the pinned data locations on a worker.
    pub(super) fn pins_on(&self, node: NodeId) -> impl Iterator<Item = &Location> {
        let pins = self.pins.range((node, Key::default())..).take_while(move |(pinned_node, _)| *pinned_node == node);
        pins.filter_map(|(_, key)| self.all.get(key).map(Arc::as_ref))
    }

    /// Evicts the older half of the unpinned locations once there are more than `MAX_LOCATIONS`.
    fn evict_oldest(&mut self) {
        if self.all.len() > MAX_LOCATIONS + self.pins.len() {
            let unpinned = self.all.values().filter(|location| !location.pinned);
            let mut indexes: Vec<u64> = unpinned.map(|location| location.index).collect();
            let median = *indexes.select_nth_unstable(MAX_LOCATIONS / 2).1;
            self.remove_where(|location| !location.pinned && location.index <= median);
        }
    }
}

impl Flows {
    /// The instances that are pinned to a worker, whether or not they have a task there.
    pub fn instances_pinned_to(&self, node: NodeId) -> BTreeSet<&str> {
        let tasks =
            self.tasks_on(node).filter(|task| task.exclusive && self.task_data_policy(task) == DataPolicy::Pinned);
        let recorded = self.locations.pins_on(node).map(|pin| pin.instance.as_str());
        recorded.chain(tasks.map(|task| task.instance.as_str())).collect()
    }

    /// The apps for which data of this instance is recorded on a worker.
    pub fn apps_with_data(&self, instance: &str, node: NodeId) -> impl Iterator<Item = &str> {
        self.apps.keys().map(String::as_str).filter(move |app| {
            self.locations.get(instance, app, node).is_some()
                || self.locations.known.contains_key(&(node, instance.to_owned(), (*app).to_owned()))
        })
    }

    pub(crate) fn location_at(&self, instance: &Instance, node: NodeId) -> Option<&Location> {
        self.locations.get(&instance.name, &instance.app, node)
    }

    /// The recorded data locations of an instance on workers where it currently has no task, in order of preference.
    pub(crate) fn vacant_locations(&self, instance: &Instance) -> Vec<&Location> {
        let mut found = self.locations.of_instance(instance);
        found.retain(|location| self.task_at(&instance.name, location.node).is_none());
        found
    }

    /// Records the location of a task's data. Must be called before the task or its status is removed.
    pub(crate) fn record_task_data(&mut self, instance: &str, node: NodeId) {
        if !self.tracks_data() {
            return;
        }
        let Some(task) = self.task_at(instance, node).filter(|task| task.exclusive) else { return };
        let has_run = task.status.as_ref().is_some_and(|status| {
            status.state != TaskState::Pending || status.exit_code.is_some() || task.oldest_revision != task.revision
        });
        let key = (task.instance.clone(), task.app.clone(), node);
        match self.task_data_policy(task) {
            // A pinned task needs no lease, so it may have run without ever being reported.
            DataPolicy::Pinned => self.record_location(key, true),
            DataPolicy::Keep if has_run && !self.has_failed_without_data(task) => self.record_location(key, false),
            DataPolicy::Keep => {}
            DataPolicy::Scratch => self.locations.remove(&key),
        }
    }

    /// Called when an instance starts. Pins the most recently used locations if its flow has become pinned, and unpins
    /// all of them if it no longer is.
    pub(crate) fn update_pins(&mut self, name: &str) {
        let Some(instance) = self.instance(name) else { return };
        let pinned = self.data_policy(instance) == DataPolicy::Pinned;
        let mut changed = self.locations.of_instance(instance);
        if !pinned {
            changed.retain(|location| location.pinned);
        } else if changed.iter().any(|location| location.pinned) {
            return;
        } else {
            // The locations of tasks that are still stopping are pinned once those tasks have exited.
            changed.clear();
            for group in self.groups(instance).iter() {
                let count = instance.on.task_count().unwrap_or(0).saturating_sub(group.tasks.len());
                changed.extend(group.vacant.iter().take(count));
            }
            changed.retain(|location| self.nodes().node(location.node).is_some());
        }
        let changed: Vec<_> = changed.into_iter().map(|location| Location { pinned, ..location.clone() }).collect();
        for location in changed {
            self.locations.insert(location);
        }
    }

    /// Unpins an instance's data on a worker. The location stays recorded.
    pub(crate) fn unpin(&mut self, instance: &str, node: NodeId) {
        let pins: Vec<_> = self.locations.pins_on(node).filter(|pin| pin.instance == instance).cloned().collect();
        for pin in pins {
            self.locations.insert(Location { pinned: false, ..pin });
        }
    }

    /// Unpins all instance data on a node that an operator has removed, so that its tasks can start elsewhere.
    pub(crate) fn release_pins(&mut self, node: NodeId) {
        let pins: Vec<_> = self.locations.pins_on(node).cloned().collect();
        for pin in pins {
            self.locations.insert(Location { pinned: false, ..pin });
        }
    }

    /// The instances, each with its app, whose exclusive task has data on this worker and does not move when it is lost.
    pub(crate) fn instances_waiting_for(&self, node: NodeId) -> Vec<(String, String)> {
        let is_counted = |task: &Task| self.instance(&task.instance).is_some_and(|it| it.on.task_count().is_some());
        self.tasks_on(node)
            .filter(|task| task.exclusive && !task.leased && task.should_run() && !task.is_done())
            .filter(|task| is_counted(task) && self.task_data_policy(task) != DataPolicy::Scratch)
            .map(|task| (task.instance.clone(), task.app.clone()))
            .collect()
    }

    /// Changes the name by which messages refer to the data on a removed worker.
    pub(crate) fn rename_locations(&mut self, node: NodeId, name: &str) {
        let on_node: Vec<_> = self.locations.all.values().filter(|location| location.node == node).cloned().collect();
        for location in on_node {
            self.locations.insert(Location { node_name: name.to_owned(), ..Location::clone(&location) });
        }
    }

    /// Moves a replaced worker's pins to its successor, and pins the instances in `waiting` there too.
    pub(crate) fn move_pins(&mut self, old: NodeId, new: NodeId, mut waiting: Vec<(String, String)>) {
        waiting.extend(self.locations.pins_on(old).map(|pin| (pin.instance.clone(), pin.app.clone())));
        for (instance, app) in waiting {
            if let Some(location) = self.locations.get(&instance, &app, old).cloned() {
                // The pin stays in its group, even if the successor has other labels.
                self.locations.insert(Location { node: new, pinned: true, ..location });
            }
            self.locations.remove(&(instance.clone(), app.clone(), old));
            self.record_location((instance, app, new), true);
        }
    }

    /// Records that a worker has an instance's data, or removes that record if `present` is false.
    pub(crate) fn set_data_location(&mut self, key: Key, present: bool) -> Outcome {
        // The operator has decided what the next task finds.
        self.locations.known.remove(&(key.2, key.0.clone(), key.1.clone()));
        if present {
            let pinned = self.locations.all.get(&key).is_some_and(|location| location.pinned);
            self.record_location(key, pinned);
        } else {
            self.locations.remove(&key);
        }
        Ok(Reply::Done)
    }

    /// The instance's data on `node`, if it does not belong to the group `value`.
    pub(crate) fn data_of_other_group(
        &self,
        instance: &Instance,
        value: Option<&str>,
        node: NodeId,
    ) -> Option<&Location> {
        self.location_at(instance, node).filter(|location| self.location_group(instance, location) != value)
    }

    /// The note that tells the operator that a new task on `node` finds another group's data, or does not use its own
    /// group's newer data at `skipped`.
    pub(crate) fn data_note(&self, group: &Group, skipped: Option<&Location>, node: NodeId) -> Option<String> {
        if let Some(own) = self.data_of_other_group(group.instance, group.value, node) {
            return Some(if self.nodes().node(node)?.supported_level() < SAFE_CHANGES {
                format!("started with the data that this worker wrote for {}", own.group)
            } else {
                format!("this worker also has data of {}; see `longshore data list`", own.group)
            });
        }
        let skipped = skipped?;
        let name = &skipped.node_name;
        match self.locations.get(&skipped.instance, &skipped.app, node) {
            None => Some(format!("started empty; earlier data is on '{name}'")),
            Some(own) if own.index < skipped.index && self.instance(&own.instance)?.on.task_count() == Some(1) => {
                Some(format!("started with older data; newer data is on '{name}'"))
            }
            Some(_) => None,
        }
    }

    /// Explains why a task waits for the unavailable worker to which it is pinned.
    pub(crate) fn pin_wait_reason(&self, group: &Group, pin: &Location, room: &RoomCheck) -> String {
        let Location { instance, node, node_name, .. } = pin;
        let until = match self.nodes().node(*node) {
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
            Some(node) if !node.is_disconnected() => "when that worker matches the flow and can run it".to_owned(),
            _ => "when that worker connects".to_owned(),
        };
        format!(
            "its data is pinned to '{node_name}', so it starts {until}; to give up that data, run `longshore data remove {instance} {node_name}`, or `longshore node remove {node_name} --force` if the machine is gone"
        )
    }

    /// The data policy of a task's flow; `Keep` if the task has outlived its instance.
    pub(super) fn task_data_policy(&self, task: &Task) -> DataPolicy {
        match self.instance(&task.instance).filter(|instance| instance.app == task.app) {
            Some(instance) => {
                let flow = self.flow_of(instance, instance.version).or_else(|| self.flow_of(instance, task.version));
                flow.map(|(_, flow)| flow.data).unwrap_or_default()
            }
            None => DataPolicy::Keep,
        }
    }

    /// Records that a worker has an instance's data, last used at the current log index.
    fn record_location(&mut self, (instance, app, node): Key, pinned: bool) {
        let node_name = self.nodes().node_name(node).to_string();
        let recorded = match (self.task_at(&instance, node), self.locations.get(&instance, &app, node)) {
            (Some(task), _) => task.group.clone(),
            (None, Some(location)) if location.pinned => location.group.clone(),
            (None, _) => Labels::default(),
        };
        let per = self.instance(&instance).and_then(|instance| instance.per.as_deref());
        let group = with_group(&recorded, per, self.nodes().node(node));
        self.locations.insert(Location { instance, app, node, node_name, index: self.nodes().applied, pinned, group });
        self.locations.evict_oldest();
    }
}
