//! Explains why the sites that have lost a task get no new one.

use super::requirements::Requirements;
use crate::flows::record::Instance;
use crate::flows::vacancies::Vacancy;
use crate::machine::State;
use crate::nodes::record::Node;
use longshore_wire::Labels;
use longshore_wire::task::DesiredNodeState;
use std::collections::{BTreeMap, BTreeSet};

/// A site that has lost its task, and does not get it back by itself.
#[derive(Debug)]
pub struct VacantSite<'a> {
    pub instance: &'a str,
    /// The worker that had the task, or its replacement.
    pub worker: &'a Node,
    pub cause: VacancyCause,
    /// In Unix milliseconds.
    pub since_ms: u64,
    /// When a scheduled task last succeeded there, in Unix milliseconds; 0 for any other task.
    pub success_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VacancyCause {
    Drained,
    Standby,
    /// The worker's labels have changed. Has the arguments of `node label` that bring the task back, if it can.
    Relabelled(Vec<String>),
    /// The restored snapshot is older than the task, or than the labels that it needs.
    Restored,
    /// The worker lacks the runtime, the room, or the task whose data this one reads.
    Unfit,
}

impl State {
    /// The vacant sites, by instance. Omits the groups that [`State::unplaced`] lists.
    pub fn vacant_sites(&self, now_ms: u64) -> Vec<VacantSite<'_>> {
        let mut by_instance = BTreeMap::<&str, Vec<_>>::new();
        for ((worker, name), vacancy) in &self.flows.vacancies.by_worker {
            by_instance.entry(name).or_default().extend(self.nodes().node(*worker).map(|worker| (worker, vacancy)));
        }
        let mut sites = Vec::new();
        for (name, vacancies) in by_instance {
            let instance = self.flows.instances.get(name).map(Instance::for_placement);
            let requirements = instance.as_deref().and_then(|it| Requirements::for_instance(self, it));
            let unplaced = instance.as_deref().filter(|it| it.per.is_some()).and_then(|it| self.unplaced(it, now_ms));
            let listed = BTreeSet::from_iter(unplaced.into_iter().flat_map(|it| it.groups).map(|group| group.value));
            for (worker, vacancy) in vacancies {
                let cause = match instance.as_deref().zip(requirements.as_ref()) {
                    _ if vacancy.site.as_ref().is_some_and(|site| listed.contains(site)) => None,
                    Some((instance, requirements)) => self.vacancy_cause(instance, requirements, worker, vacancy),
                    None => Some(VacancyCause::Restored),
                };
                let Vacancy { since_ms, success_ms, .. } = *vacancy;
                sites.extend(cause.map(|cause| VacantSite { instance: name, worker, cause, since_ms, success_ms }));
            }
        }
        sites
    }

    /// Returns `None` if the instance no longer wants a task there, or the worker gets one as soon as it is connected.
    fn vacancy_cause(
        &self,
        instance: &Instance,
        requirements: &Requirements,
        worker: &Node,
        vacancy: &Vacancy,
    ) -> Option<VacancyCause> {
        if vacancy.is_void(instance, &requirements.selector, worker) {
            return None;
        }
        let is_in_place = |node: &Node| vacancy.fits(instance, &requirements.selector, node);
        let has_room = || self.flows.capacity().room_check(instance, requirements.reserve).fits(worker);
        Some(match (worker.desired_state, vacancy.former(worker)) {
            (DesiredNodeState::Drained, _) => VacancyCause::Drained,
            (_, Some(former)) if !is_in_place(worker) => VacancyCause::Relabelled(undo(&former, worker, is_in_place)),
            (_, None) if !is_in_place(worker) => VacancyCause::Restored,
            (DesiredNodeState::Standby, _) => VacancyCause::Standby,
            _ if !requirements.are_met_by(self, worker) || !has_room() => VacancyCause::Unfit,
            _ => return None,
        })
    }
}

/// The edits that return to `former` those labels of a worker which its task needs.
fn undo(former: &Node, worker: &Node, is_in_place: impl Fn(&Node) -> bool) -> Vec<String> {
    let names = BTreeSet::from_iter(former.set_labels.pairs().chain(worker.set_labels.pairs()).map(|(name, _)| name));
    let is_needed = |name: &String| {
        let set_labels = match worker.set_labels.get(name) {
            Some(_) => former.set_labels.merged(&worker.set_labels.edit_for(name).parse().unwrap_or_default(), &[]),
            None => former.set_labels.merged(&Labels::default(), std::slice::from_ref(name)),
        };
        !is_in_place(&Node { set_labels: set_labels.into(), ..former.clone() })
    };
    names.into_iter().filter(is_needed).map(|name| former.set_labels.edit_for(&name)).collect()
}
