//! Records the workers on which exclusive tasks have left data, and which of these locations are pinned.
//!
//! A location is recorded when its task is removed. It outlives both the instance and the worker's registration,
//! because either can return.

use super::known::{KnownData, KnownDataKey};
use crate::flows::Flows;
use crate::flows::groups::Group;
use crate::flows::record::Instance;
use imbl::{OrdMap, OrdSet};
use longshore_wire::data::DataPolicy;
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
    /// See [`Task::is_regrouped`](crate::flows::tasks::Task).
    #[serde(default, skip_serializing_if = "longshore_wire::data::is_default")]
    pub(crate) is_regrouped: bool,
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
pub(super) type Key = (String, String, NodeId);

/// The recorded locations of instance data on workers.
#[derive(Debug, Clone, Default)]
pub struct Locations {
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

    pub(super) fn remove(&mut self, key: &Key) {
        if self.all.remove(key).is_some_and(|location| location.pinned) {
            self.pins.remove(&(key.2, key.clone()));
        }
    }

    pub(super) fn get(&self, instance: &str, app: &str, node: NodeId) -> Option<&Location> {
        self.all.get(&(instance.to_owned(), app.to_owned(), node)).map(Arc::as_ref)
    }

    /// The locations of an instance: pinned ones first, then the most recently used.
    pub(in crate::flows) fn of_instance(&self, instance: &Instance) -> Vec<&Location> {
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
    pub(super) fn evict_oldest(&mut self) {
        if self.all.len() > MAX_LOCATIONS + self.pins.len() {
            let unpinned = self.all.values().filter(|location| !location.pinned);
            let mut indexes: Vec<u64> = unpinned.map(|location| location.index).collect();
            let median = *indexes.select_nth_unstable(MAX_LOCATIONS / 2).1;
            self.remove_where(|location| !location.pinned && location.index <= median);
        }
    }
}

impl Locations {
    pub(crate) fn at(&self, instance: &Instance, node: NodeId) -> Option<&Location> {
        self.get(&instance.name, &instance.app, node)
    }

    /// Unpins an instance's data on a worker. The location stays recorded.
    pub(crate) fn unpin(&mut self, instance: &str, node: NodeId) {
        let pins: Vec<_> = self.pins_on(node).filter(|pin| pin.instance == instance).cloned().collect();
        for pin in pins {
            self.insert(Location { pinned: false, ..pin });
        }
    }

    /// Unpins all instance data on a node that an operator has removed, so that its tasks can start elsewhere.
    pub(crate) fn release_pins(&mut self, node: NodeId) {
        let pins: Vec<_> = self.pins_on(node).cloned().collect();
        for pin in pins {
            self.insert(Location { pinned: false, ..pin });
        }
    }

    /// Changes the name by which messages refer to the data on a removed worker.
    pub(crate) fn rename_node(&mut self, node: NodeId, name: &str) {
        let on_node: Vec<_> = self.all.values().filter(|location| location.node == node).cloned().collect();
        for location in on_node {
            self.insert(Location { node_name: name.to_owned(), ..Location::clone(&location) });
        }
    }
}

impl Flows {
    /// Called when an instance starts. Pins the most recently used locations if its flow has become pinned, and unpins
    /// all of them if it no longer is.
    pub(crate) fn update_pins(&mut self, name: &str) {
        let Some(instance) = self.instances.get(name) else { return };
        let pinned = self.apps.data_policy(instance) == DataPolicy::Pinned;
        if self.data().pins_by_default(instance) {
            return self.update_default_pins(name);
        }
        let mut changed = self.locations.of_instance(instance);
        if !pinned {
            changed.retain(|location| location.pinned);
        } else if changed.iter().any(|location| location.pinned) {
            return;
        } else {
            // The locations of tasks that are still stopping are pinned once those tasks have exited.
            changed.clear();
            for group in self.grouping().groups(instance).iter() {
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
}
