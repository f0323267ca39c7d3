//! The workers on which exclusive tasks have left data, and the pins among them.
//!
//! A location is recorded when its task's record is removed. It outlives the instance and the worker's registration, since both can
//! come back.

use crate::flows::Flows;
use crate::flows::assign::Move;
use crate::flows::record::Instance;
use crate::flows::tasks::Task;
use crate::outcome::{Outcome, Reply};
use imbl::{OrdMap, OrdSet};
use longshore_wire::data::DataPolicy;
use longshore_wire::task::{TaskState, WantedState};
use longshore_wire::{Code, Failure, NodeId};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Unpinned locations that are remembered; beyond that, the older half is forgotten. The data itself stays.
const MAX_LOCATIONS: usize = 100_000;

/// A worker has data of an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Location {
    pub(crate) instance: String,
    pub(crate) app: String,
    pub(crate) node: NodeId,
    /// For messages, also after the worker's removal.
    pub(crate) node_name: String,
    /// Log index of its last use.
    index: u64,
    /// Whether it reserves one of the instance's tasks for this worker.
    pub(crate) pinned: bool,
}

/// Instance, app, worker.
type Key = (String, String, NodeId);

/// All locations.
#[derive(Debug, Clone, Default)]
pub(crate) struct Locations {
    pub(crate) all: OrdMap<Key, Arc<Location>>,
    /// The pinned ones, by worker.
    pins: OrdSet<(NodeId, Key)>,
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

    pub(super) fn remove_where(&mut self, test: impl Fn(&Location) -> bool) {
        let keys: Vec<Key> = self.all.iter().filter(|(_, each)| test(each)).map(|(key, _)| key.clone()).collect();
        keys.iter().for_each(|key| self.remove(key));
    }

    fn remove(&mut self, key: &Key) {
        if self.all.remove(key).is_some_and(|location| location.pinned) {
            self.pins.remove(&(key.2, key.clone()));
        }
    }

    fn get(&self, instance: &str, app: &str, node: NodeId) -> Option<&Location> {
        self.all.get(&(instance.to_owned(), app.to_owned(), node)).map(Arc::as_ref)
    }

    /// Those of one instance: pins first, then the last used.
    fn of(&self, instance: &Instance) -> Vec<&Location> {
        let key = |node| (instance.name.clone(), instance.app.clone(), NodeId::from_u128(node));
        let mut found: Vec<&Location> = self.all.range(key(0)..=key(u128::MAX)).map(|(_, each)| &**each).collect();
        found.sort_by_key(|location| Reverse((location.pinned, location.index)));
        found
    }

    fn pins_on(&self, node: NodeId) -> impl Iterator<Item = &Location> {
        let pins = self.pins.range((node, Key::default())..).take_while(move |(at, _)| *at == node);
        pins.filter_map(|(_, key)| self.all.get(key).map(Arc::as_ref))
    }

    fn trim(&mut self) {
        if self.all.len() > MAX_LOCATIONS + self.pins.len() {
            let mut used: Vec<u64> = self.all.values().filter(|each| !each.pinned).map(|each| each.index).collect();
            let median = *used.select_nth_unstable(MAX_LOCATIONS / 2).1;
            self.remove_where(|location| !location.pinned && location.index <= median);
        }
    }
}

impl Flows {
    /// The instances that are pinned to a worker, whether or not they have a task there.
    pub fn pinned_to(&self, node: NodeId) -> BTreeSet<&str> {
        let tasks = self.tasks_on(node).filter(|task| task.exclusive && self.policy_of(task) == DataPolicy::Pinned);
        let recorded = self.locations.pins_on(node).map(|pin| pin.instance.as_str());
        recorded.chain(tasks.map(|task| task.instance.as_str())).collect()
    }

    /// The apps for which data of this instance is recorded on a worker.
    pub fn apps_with_data(&self, instance: &str, node: NodeId) -> impl Iterator<Item = &str> {
        self.apps.keys().map(String::as_str).filter(move |app| self.locations.get(instance, app, node).is_some())
    }

    /// The locations of an instance that have no task, best first.
    pub(crate) fn vacant_locations(&self, instance: &Instance) -> Vec<&Location> {
        let mut found = self.locations.of(instance);
        found.retain(|location| self.task_at(&instance.name, location.node).is_none());
        found
    }

    /// Records where a task leaves data. Called before its record or its status is removed.
    pub(crate) fn remember_data(&mut self, instance: &str, node: NodeId) {
        let Some(task) = self.task_at(instance, node).filter(|task| task.exclusive && self.tracks_data()) else {
            return;
        };
        let has_run = task.status.as_ref().is_some_and(|status| {
            status.state != TaskState::Pending || status.exit_code.is_some() || task.oldest != task.revision
        });
        let key = (task.instance.clone(), task.app.clone(), node);
        match self.policy_of(task) {
            // It needs no lease, so it may have run without a report.
            DataPolicy::Pinned => self.record_location(key, true),
            DataPolicy::Keep if has_run => self.record_location(key, false),
            DataPolicy::Keep => {}
            DataPolicy::Scratch => self.locations.remove(&key),
        }
    }

    /// At an instance's start: pins the last used locations if its flow has become pinned, and unpins all if it no longer is.
    pub(crate) fn update_pins(&mut self, name: &str) {
        let Some(instance) = self.instance(name) else { return };
        let pinned = self.data_policy(instance) == DataPolicy::Pinned;
        let mut changed = self.locations.of(instance);
        if !pinned {
            changed.retain(|location| location.pinned);
        } else if changed.iter().any(|location| location.pinned) {
            return;
        } else {
            // Tasks that are still ending become pins when they have ended.
            changed = self.vacant_locations(instance);
            changed.truncate(instance.on.count().unwrap_or(0).saturating_sub(self.tasks_of_instance(name).count()));
            changed.retain(|location| self.node(location.node).is_some());
        }
        let changed: Vec<_> = changed.into_iter().map(|each| Location { pinned, ..each.clone() }).collect();
        changed.into_iter().for_each(|location| self.locations.insert(location));
    }

    pub(crate) fn unpin(&mut self, instance: &str, node: NodeId) {
        let pins: Vec<_> = self.locations.pins_on(node).filter(|pin| pin.instance == instance).cloned().collect();
        pins.into_iter().for_each(|pin| self.locations.insert(Location { pinned: false, ..pin }));
    }

    /// An operator removes a node, which releases its pins.
    pub(crate) fn release_pins(&mut self, node: NodeId) {
        let pins: Vec<_> = self.locations.pins_on(node).cloned().collect();
        pins.into_iter().for_each(|pin| self.locations.insert(Location { pinned: false, ..pin }));
    }

    pub(crate) fn set_data_location(&mut self, key: Key, present: bool) -> Outcome {
        if present {
            let pinned = self.locations.all.get(&key).is_some_and(|known| known.pinned);
            self.record_location(key, pinned);
        } else {
            self.locations.remove(&key);
        }
        Ok(Reply::Done)
    }

    /// The best location that these moves pass over, if there is one.
    ///
    /// # Errors
    /// [`Code::Conflict`] if they give the place of a pin to another worker.
    pub(crate) fn passed_over(
        &self,
        instance: &Instance,
        moves: &[(NodeId, Move)],
    ) -> Result<Option<Location>, Failure> {
        let added: BTreeSet<_> = moves.iter().filter(|(_, each)| *each == Move::Add).map(|(node, _)| *node).collect();
        if added.is_empty() || instance.on.count().is_none() {
            return Ok(None);
        }
        let places = self.free_places(instance);
        let mut left = self.vacant_locations(instance);
        left.truncate(places);
        left.retain(|location| !added.contains(&location.node));
        // The remaining places can still go to the best ones.
        match left.get(places.saturating_sub(added.len())) {
            Some(pin) if pin.pinned => {
                let why = format!("the instance '{}' is pinned to '{}'; plan again", instance.name, pin.node_name);
                Err(Failure::new(Code::Conflict, why))
            }
            location => Ok(location.copied().cloned()),
        }
    }

    /// What to show of a new task on `node` while the data at `missed` stays unused.
    pub(crate) fn data_note(&self, missed: &Location, node: NodeId) -> Option<String> {
        let name = &missed.node_name;
        match self.locations.get(&missed.instance, &missed.app, node) {
            None => Some(format!("started empty; earlier data is on '{name}'")),
            Some(own) if own.index < missed.index && self.instance(&own.instance)?.on.count() == Some(1) => {
                Some(format!("started with older data; newer data is on '{name}'"))
            }
            Some(_) => None,
        }
    }

    /// Why an instance waits, if a worker that it is pinned to is not `available`.
    pub(crate) fn waits_for_pin(&self, instance: &Instance, available: impl Fn(NodeId) -> bool) -> Option<String> {
        instance.on.count()?;
        let mut expected = self.vacant_locations(instance).into_iter().take(self.free_places(instance));
        let Location { instance, node, node_name, .. } = expected.find(|each| each.pinned && !available(each.node))?;
        let until = match self.node(*node) {
            Some(node) if node.wanted != WantedState::Ready => format!("after `longshore node ready {node_name}`"),
            Some(node) if !node.is_away() => "when that worker matches the flow and can run it".to_owned(),
            _ => "when that worker connects".to_owned(),
        };
        Some(format!(
            "its data is pinned to '{node_name}', so it starts {until}; to give up that data, run `longshore data remove {instance} {node_name}`, or `longshore node remove {node_name} --force` if the machine is gone"
        ))
    }

    fn policy_of(&self, task: &Task) -> DataPolicy {
        match self.instance(&task.instance).filter(|instance| instance.app == task.app) {
            Some(instance) => {
                let flow = self.flow_of(instance, instance.version).or_else(|| self.flow_of(instance, task.version));
                flow.map(|(_, flow)| flow.data).unwrap_or_default()
            }
            None => DataPolicy::Keep,
        }
    }

    fn record_location(&mut self, (instance, app, node): Key, pinned: bool) {
        let node_name = self.node_name(node).to_string();
        self.locations.insert(Location { instance, app, node, node_name, index: self.applied, pinned });
        self.locations.trim();
    }
}
