//! The sites that have lost their task (docs/internals/decisions/0058-sites-without-a-task.md).
//!
//! Placement only knows where tasks should run now, so a site that no longer matches would just disappear. A *vacancy*
//! remembers it until it has a task again, or until an operator names its end: by a stop, by a selector that excludes
//! it, by the removal of its worker, or by `status ack`.

use crate::flows::Flows;
use crate::flows::options::Distribution;
use crate::flows::record::Instance;
use crate::flows::restore::instance_of;
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use crate::nodes::selector::Selector;
use imbl::OrdMap;
use longshore_wire::level::SITE_PROBLEMS;
use longshore_wire::task::{TaskState, TaskStatus};
use longshore_wire::{Labels, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// After a restore the names come from the worker's report, so their number must be bounded.
const MAX_REPORTED_PER_WORKER: usize = 64;

/// The worker that had the task, and the instance.
pub type VacancyKey = (NodeId, String);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Vacancy {
    /// In Unix milliseconds.
    pub(crate) since_ms: u64,
    /// The value of the instance's site label. Without one, the worker is its own site.
    pub(crate) site: Option<String>,
    /// The worker while it had the task. `None` if a restore has lost that together with the task.
    pub(crate) worker: Option<Selectable>,
    /// When a scheduled task last succeeded there, in Unix milliseconds; 0 for any other task.
    pub(crate) success_ms: u64,
}

/// What a selector reads of a worker, apart from what never changes or changes with every upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Selectable {
    name: String,
    labels: Arc<Labels>,
    set_labels: Arc<Labels>,
    platform: Arc<Labels>,
}

impl Selectable {
    pub(crate) fn of(worker: &Node) -> Self {
        let Node { name, labels, set_labels, platform, .. } = worker;
        Self { name: name.clone(), labels: labels.clone(), set_labels: set_labels.clone(), platform: platform.clone() }
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Vacancies {
    pub(crate) by_worker: OrdMap<VacancyKey, Vacancy>,
}

impl Vacancy {
    /// The worker as it was while it had the task, if that is known.
    pub(crate) fn former(&self, worker: &Node) -> Option<Node> {
        let Selectable { name, labels, set_labels, platform } = self.worker.clone()?;
        Some(Node { name, labels, set_labels, platform, ..worker.clone() })
    }

    /// Whether a worker with these labels would get the site's task. `selector` is the instance's.
    pub(crate) fn fits(&self, instance: &Instance, selector: &Selector, worker: &Node) -> bool {
        let is_in_group = |group| self.site.as_deref().is_none_or(|site| site == group);
        selector.matches(worker, worker.state)
            && (instance.per.is_none() || instance.group_of(worker).is_some_and(is_in_group))
    }

    /// Whether an operator has changed the instance so that it would end the task anyway.
    pub(crate) fn is_void(&self, instance: &Instance, selector: &Selector, worker: &Node) -> bool {
        !instance.is_per_site() || self.former(worker).is_some_and(|former| !self.fits(instance, selector, &former))
    }
}

impl Vacancies {
    /// Passes the vacancies of a removed worker on to its successor, if it has one.
    pub(crate) fn move_worker(&mut self, old: NodeId, successor: Option<NodeId>) {
        for name in Vec::from_iter(self.instances_on(old).cloned()) {
            let vacancy = self.by_worker.remove(&(old, name.clone()));
            self.by_worker.extend(successor.map(|new| (new, name)).zip(vacancy));
        }
    }

    pub(crate) fn remove_instance(&mut self, name: &str) {
        for (key, _) in self.by_worker.clone().into_iter().filter(|(key, _)| key.1 == name) {
            self.by_worker.remove(&key);
        }
    }

    pub(crate) fn dismiss(&mut self, keys: &[VacancyKey]) {
        for key in keys {
            self.by_worker.remove(key);
        }
    }

    fn instances_on(&self, worker: NodeId) -> impl Iterator<Item = &String> {
        let keys = self.by_worker.range((worker, String::new())..).map(|(key, _)| key);
        keys.take_while(move |key| key.0 == worker).map(|key| &key.1)
    }
}

impl Instance {
    /// Whether each site has tasks of its own. Those of other instances move, and placement counts them.
    pub(crate) fn is_per_site(&self) -> bool {
        self.on == Distribution::All || self.per.is_some()
    }

    /// The site to which a worker belongs for this instance.
    pub(crate) fn site_of<'a>(&self, worker: &'a Node) -> Option<&'a str> {
        if self.per.is_some() { self.group_of(worker) } else { worker.label(self.site_label()).flatten() }
    }

    pub fn selects(&self, worker: &Node) -> bool {
        Selector::parse_for_flow(&self.selector).is_ok_and(|selector| selector.matches(worker, worker.state))
    }
}

impl Flows {
    /// The workers that have lost an instance's task, each with the site for which it had that.
    pub fn former_workers<'a>(&'a self, instance: &'a str) -> impl Iterator<Item = (NodeId, Option<&'a str>)> {
        let vacancies = self.vacancies.by_worker.iter().filter(move |(key, _)| key.1 == instance);
        vacancies.map(|(key, vacancy)| (key.0, vacancy.site.as_deref()))
    }

    /// The tasks that end because their worker's labels change from those of `old` to those of `new`.
    pub fn tasks_ended_by_labels<'a>(&'a self, old: &'a Node, new: &'a Node) -> impl Iterator<Item = &'a Task> {
        self.tasks.on(old.id).filter(move |task| task.assigned && !task.is_done()).filter(move |task| {
            let Some(instance) = self.instances.get(&task.instance).map(Instance::for_placement) else { return false };
            instance.selects(old) && !(instance.selects(new) && instance.group_of(old) == instance.group_of(new))
        })
    }

    /// Records that a task is ending on a worker, as that was while it had the task. An earlier vacancy stays, because
    /// its site has not had the task back since.
    pub(crate) fn record_vacancy(&mut self, task: &Task, worker: &Node, now_ms: u64) {
        let Some(instance) = self.instances.get(&task.instance).map(Instance::for_placement) else { return };
        let is_expected = !instance.is_stopped() && instance.is_per_site() && instance.selects(worker);
        if is_expected && task.should_run() && !task.is_done() && !self.catalog().is_job(task) {
            let vacancy = Vacancy {
                since_ms: now_ms,
                site: self.grouping().task_group(&instance, task).or(instance.site_of(worker)).map(str::to_owned),
                worker: Some(Selectable::of(worker)),
                success_ms: task.runs.success_ms,
            };
            self.vacancies.by_worker.entry((worker.id, task.instance.clone())).or_insert(vacancy);
        }
    }

    /// Whether a worker reports a task that a restore has lost, and whose end is not recorded yet.
    pub(super) fn is_unrecorded_loss(&self, worker: NodeId, status: &TaskStatus) -> bool {
        let name = instance_of(&status.task);
        self.nodes().is_lost_revision(status.revision)
            && self.level() >= SITE_PROBLEMS
            && (!status.state.is_final() || status.state == TaskState::Failed)
            && self.tasks.at(name, worker).is_none()
            && self.instances.get(name).is_none_or(Instance::is_per_site)
            && !self.restored_tasks().is_unmanaged(worker, status)
            && !self.vacancies.by_worker.contains_key(&(worker, name.to_owned()))
            && self.vacancies.instances_on(worker).count() < MAX_REPORTED_PER_WORKER
    }

    /// Records the reported tasks that a restore has lost, before their worker is told to stop them.
    pub(super) fn record_lost_tasks(&mut self, worker: NodeId, reported: &[TaskStatus], now_ms: u64) {
        for status in reported {
            if self.is_unrecorded_loss(worker, status) {
                let vacancy = Vacancy { since_ms: now_ms, site: None, worker: None, success_ms: 0 };
                self.vacancies.by_worker.insert((worker, instance_of(&status.task).to_owned()), vacancy);
            }
        }
    }

    /// Removes the vacancies of an instance whose sites have a task that is going to stay, or need none any more.
    pub(crate) fn fill_vacancies(&mut self, name: &str) {
        let vacancies = Vec::from_iter(self.vacancies.by_worker.iter().filter(|(key, _)| key.1 == name));
        let Some(instance) = self.instances.get(name).filter(|_| !vacancies.is_empty()) else { return };
        let instance = instance.for_placement();
        let Ok(selector) = Selector::parse_for_flow(&instance.selector) else { return };
        let placed = self.tasks.assigned(&instance).filter_map(|task| self.nodes().node(task.node));
        let staying = Vec::from_iter(placed.filter(|node| selector.matches(node, node.state)));
        let sites = BTreeSet::from_iter(staying.iter().filter_map(|node| instance.site_of(node)));
        let workers = BTreeSet::from_iter(staying.iter().map(|node| node.id));
        let is_filled = |(key, vacancy): &(&VacancyKey, &Vacancy)| match &vacancy.site {
            Some(site) if instance.per.is_some() => sites.contains(site.as_str()),
            site => workers.contains(&key.0) || site.as_deref().is_some_and(|site| sites.contains(site)),
        };
        let is_void = |(key, vacancy): &(&VacancyKey, &Vacancy)| {
            self.nodes().node(key.0).is_none_or(|worker| vacancy.is_void(&instance, &selector, worker))
        };
        let filled = vacancies
            .into_iter()
            .filter(|it| is_filled(it) || is_void(it))
            .map(|(key, vacancy)| (key.clone(), vacancy.success_ms));
        for (key, success_ms) in Vec::from_iter(filled) {
            if success_ms > 0 && self.tasks.at(name, key.0).is_some_and(|task| task.status.is_none()) {
                self.tasks.modify(name, key.0, |task| task.runs.success_ms = task.runs.success_ms.min(success_ms));
            }
            self.vacancies.by_worker.remove(&key);
        }
    }
}
