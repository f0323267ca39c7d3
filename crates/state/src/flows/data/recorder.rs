//! Writes the data locations as tasks report, end and move.

use crate::flows::Flows;
use crate::flows::catalog::Catalog;
use crate::flows::data::Locations;
use crate::flows::data::known::KnownData;
use crate::flows::data::locations::{Key, Location};
use crate::flows::groups::with_group;
use crate::flows::options::WhenLost;
use crate::flows::record::Instance;
use crate::flows::tables::{Apps, Instances, Tasks};
use crate::flows::tasks::Task;
use crate::flows::vacancies::Vacancies;
use crate::nodes::Nodes;
use crate::outcome::{Outcome, Reply};
use longshore_wire::NodeId;
use longshore_wire::data::{DataContents, DataPolicy};
use longshore_wire::level::{GATE, INCIDENTS, SAFE_DEFAULTS};
use longshore_wire::task::TaskState;

/// With more records than this beyond the number of tasks, those without a task are forgotten.
const MAX_UNUSED_RECORDS: usize = 100_000;

/// Records where tasks have left data.
pub(crate) struct DataRecorder<'a> {
    nodes: &'a Nodes,
    apps: &'a Apps,
    instances: &'a Instances,
    tasks: &'a mut Tasks,
    vacancies: &'a mut Vacancies,
    locations: &'a mut Locations,
    catalog: Catalog<'a>,
}

impl DataRecorder<'_> {
    /// Stores what a task reports of its data. Returns whether it has started without data that it should have found.
    pub(crate) fn update_known_data(&mut self, task: &Task, contents: DataContents) -> bool {
        // A worker that was offline still reports the data of an app that has been removed since.
        if task.status.as_ref().is_some_and(|status| status.started_revision() < self.nodes.last_removal(&task.app)) {
            return false;
        }
        let key = (task.node, task.instance.clone(), task.app.clone());
        let policy = self.catalog.task_data_policy(task);
        let earlier = self.locations.known.remove(&key);
        // A task reports its files only once, which may be during the rollout that lets it keep them.
        let wanted = self.instances.get(&task.instance).and_then(|instance| self.apps.flow_of(instance, task.version));
        let will_keep = self.nodes.level() >= GATE && wanted.is_some_and(|(_, flow)| flow.data != DataPolicy::Scratch);
        if policy == DataPolicy::Scratch && !will_keep {
            return false;
        }
        let DataContents { has_files, empty_start_ms, empty_start_revision } = contents;
        // A pinned task may write its first files just before its machine dies.
        if has_files || policy == DataPolicy::Pinned {
            // A task that is leaving may report once more.
            let is_released = !task.assigned && earlier.as_ref().is_some_and(|earlier| earlier.is_released);
            let known = KnownData { empty_start_ms, group: task.group.clone(), is_missing: false, is_released };
            self.locations.known.insert(key, known);
        }
        if self.locations.known.len() > self.tasks.by_instance.len() + MAX_UNUSED_RECORDS {
            let mut known = self.locations.known.clone().into_iter().collect::<Vec<_>>();
            known.retain(|((node, name, _), known)| known.is_missing || self.tasks.at(name, *node).is_some());
            self.locations.known = known.into_iter().collect();
        }
        // The cluster that a restore has replaced made that start, and its operator has accepted it or was told of it.
        if self.nodes.is_lost_revision(empty_start_revision) {
            return false;
        }
        // A relabelled worker sets its data aside.
        earlier.is_some_and(|earlier| {
            earlier.group == task.group && ![0, earlier.empty_start_ms].contains(&empty_start_ms)
        })
    }

    /// Lets tasks that are placed on a worker start without the data that it was known to have.
    pub(crate) fn accept_empty_data(&mut self, node: NodeId) {
        let all = Vec::from_iter(self.locations.known_data_on(node).map(|(key, _)| key.clone()));
        let mut left = all.clone();
        left.retain(|(_, name, app)| {
            self.nodes.level() >= SAFE_DEFAULTS && self.has_left_group(&(name.clone(), app.clone(), node))
        });
        // These pins would keep both the worker's old group and its new one from starting a task.
        for key in &left {
            self.locations.unpin(&key.1, node);
            if let Some(known) = self.locations.known.get_mut(key) {
                known.is_released = true;
            }
        }
        // After a change of labels, the operator was asked only about the data of those groups.
        for key in if left.is_empty() { all } else { left } {
            if self.tasks.at(&key.1, node).is_none() {
                self.locations.known.remove(&key);
            }
        }
    }

    /// Whether a worker's task, or its files, are of another group than the one that the worker is in now.
    fn has_left_group(&self, (name, app, node): &Key) -> bool {
        let instance = self.instances.get(name).filter(|instance| instance.app == *app);
        let Some(label) = instance.and_then(|instance| instance.per.as_ref()) else { return false };
        let has_files = self.locations.known.contains_key(&(*node, name.clone(), app.clone()));
        let recorded = match self.tasks.at(name, *node) {
            Some(task) => Some(&task.group),
            None => self.locations.get(name, app, *node).filter(|_| has_files).map(|location| &location.group),
        };
        let current = self.nodes.node(*node).and_then(|worker| worker.group(label));
        recorded.and_then(|group| group.get(label)?).zip(current).is_some_and(|(old, new)| old != new)
    }

    /// Gives a worker's data to its current group. A task that is stopping moves too, so that the group waits for it.
    fn regroup(&mut self, (name, app, node): Key) {
        let Some((instance, worker)) = self.instances.get(&name).zip(self.nodes.node(node)) else { return };
        let group = with_group(&Default::default(), instance.per.as_deref(), Some(worker));
        if let Some(location) = self.locations.at(instance, node).cloned() {
            self.locations.insert(Location { group: group.clone(), is_regrouped: true, ..location });
        }
        if let Some(known) = self.locations.known.get_mut(&(node, name.clone(), app)) {
            known.group = group.clone();
        }
        self.tasks.modify(&name, node, |task| {
            task.group = group;
            task.is_regrouped = true;
        });
        if instance.selects(worker) {
            self.vacancies.dismiss(&[(node, name)]);
        }
    }

    /// Marks as missing on `new` the data that `old` had in `before`, except that of tasks which move to any worker.
    /// The pins must have been moved.
    pub(crate) fn expect_data_of_replaced(&mut self, before: &Flows, old: NodeId, new: NodeId) {
        if self.nodes.level() < INCIDENTS {
            return;
        }
        let reports_files = before.nodes().node(old).is_some_and(|node| node.supported_level() >= INCIDENTS);
        let pins = self.locations.pins_on(new).filter(|pin| {
            !reports_files
                || self.instances.get(&pin.instance).is_some_and(|it| self.apps.data_policy(it) == DataPolicy::Pinned)
        });
        let pins = pins.map(|pin| (&pin.instance, &pin.app, &pin.group));
        let with_files = before.locations.known_data_on(old).map(|((_, name, app), known)| (name, app, &known.group));
        let is_pinned = |name: &str| before.data().instances_pinned_to(old).contains(name);
        let stays = |instance: &Instance| {
            instance.when_lost == WhenLost::Wait
                || (before.data().pins_by_default(instance) && is_pinned(&instance.name))
        };
        let expected = pins.chain(with_files.filter(|(name, ..)| self.instances.get(name).is_some_and(stays))).map(
            |(name, app, group)| {
                (
                    (new, name.clone(), app.clone()),
                    KnownData { group: group.clone(), is_missing: true, ..KnownData::default() },
                )
            },
        );
        let expected: Vec<_> = expected.collect();
        self.locations.known.extend(expected);
    }

    fn record_task_data(&mut self, instance: &str, node: NodeId, is_pinned: bool) {
        if !self.nodes.tracks_data() {
            return;
        }
        let Some(task) = self.tasks.at(instance, node).filter(|task| task.exclusive) else { return };
        let has_run = task.status.as_ref().is_some_and(|status| {
            status.state != TaskState::Pending || status.exit_code.is_some() || task.oldest_revision != task.revision
        });
        let key = (task.instance.clone(), task.app.clone(), node);
        match self.catalog.task_data_policy(task) {
            // A pinned task needs no lease, so it may have run without ever being reported.
            DataPolicy::Pinned => self.record_location(key, is_pinned),
            DataPolicy::Keep if is_pinned => self.record_location(key, true),
            DataPolicy::Keep if has_run && !self.has_failed_without_data(task) => self.record_location(key, false),
            DataPolicy::Keep => {}
            DataPolicy::Scratch => self.locations.remove(&key),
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
        if present && self.nodes.level() >= SAFE_DEFAULTS && self.has_left_group(&key) {
            self.regroup(key);
            return Ok(Reply::Done);
        }
        // The operator has decided what the next task finds.
        self.locations.known.remove(&(key.2, key.0.clone(), key.1.clone()));
        if present {
            // The first start of an instance releases the pins that it does not want.
            let is_wanted =
                self.instances.get(&key.0).is_none_or(|instance| instance.pins_by_default(self.nodes, self.apps));
            let pinned = (is_wanted && self.nodes.level() >= SAFE_DEFAULTS)
                || self.locations.all.get(&key).is_some_and(|location| location.pinned);
            self.record_location(key, pinned);
        } else {
            self.locations.remove(&key);
        }
        Ok(Reply::Done)
    }

    /// Whether a task has failed without leaving a file, so that its worker has no data to prefer.
    fn has_failed_without_data(&self, task: &Task) -> bool {
        let reports_files = self.nodes.node(task.node).is_some_and(|node| node.supported_level() >= INCIDENTS);
        self.nodes.level() >= INCIDENTS
            && reports_files
            && task.status.as_ref().is_some_and(|status| status.has_failing_verdict())
            && !task.data_contents().is_some_and(|contents| contents.has_files)
    }

    /// Records that a worker has an instance's data, last used at the current log index.
    fn record_location(&mut self, (instance, app, node): Key, pinned: bool) {
        let node_name = self.nodes.node_name(node).to_string();
        let (recorded, is_regrouped) = match (self.tasks.at(&instance, node), self.locations.get(&instance, &app, node))
        {
            (Some(task), _) => (task.group.clone(), task.is_regrouped),
            (None, Some(location)) if location.pinned => (location.group.clone(), location.is_regrouped),
            (None, _) => Default::default(),
        };
        let per = self.instances.get(&instance).and_then(|instance| instance.per.as_deref());
        let group = with_group(&recorded, per, self.nodes.node(node));
        self.locations.insert(Location {
            instance,
            app,
            node,
            node_name,
            index: self.nodes.applied,
            pinned,
            group,
            is_regrouped,
        });
        self.locations.evict_oldest();
    }
}

impl Flows {
    /// Records the location of a task's data. Must be called before the task or its status is removed.
    pub(crate) fn record_task_data(&mut self, instance: &str, node: NodeId) {
        let is_pinned = self.tasks.at(instance, node).is_some_and(|task| self.data().is_pinned(task));
        self.data_recorder().record_task_data(instance, node, is_pinned);
    }

    pub(crate) const fn data_recorder(&mut self) -> DataRecorder<'_> {
        DataRecorder {
            nodes: &self.auth.nodes,
            apps: &self.apps,
            instances: &self.instances,
            tasks: &mut self.tasks,
            vacancies: &mut self.vacancies,
            locations: &mut self.locations,
            catalog: Catalog { apps: &self.apps, instances: &self.instances },
        }
    }
}
