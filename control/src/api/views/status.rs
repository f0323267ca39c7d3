//! Turns the shared findings into one caller's response: filters them, and counts them by label.

use super::summary::Tally;
use crate::api::Context;
use crate::api::middleware::site::Site;
use longshore_api::nodes::NodeState;
use longshore_api::status::{
    Acknowledged, Affected, DashboardUrl, ProblemKind, Severity, Status, StatusGroup, StatusProblem, WorstProblem,
};
use longshore_http::convert;
use longshore_problems::summary::{self, merge};
use longshore_problems::{Finding, Occurrence, Scan, Scope};
use longshore_state::{IncidentKey, Node, Selector, State, VacancyKey};
use longshore_wire::{Failure, NodeId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Display;
use std::sync::Arc;

const MAX_GROUPS: usize = 200;
const MAX_SERVICES_PER_GROUP: usize = 10;

/// A scan as one caller sees it.
pub(crate) struct Viewer<'a> {
    scan: &'a Scan,
    site: &'a Site,
    /// The workers that the token covers and the selector matches.
    workers: HashMap<NodeId, &'a Node>,
    has_selector: bool,
}

/// The problems and the workers under one value of a label.
#[derive(Default)]
struct Group {
    is_critical: bool,
    problems: Tally<ProblemKind>,
    services: BTreeSet<String>,
    workers: Tally<NodeState>,
}

impl Group {
    fn describe(self) -> StatusGroup {
        let severity = if self.is_critical { Severity::Critical } else { Severity::Warning };
        let services = self.services.into_iter().take(MAX_SERVICES_PER_GROUP).collect();
        StatusGroup { severity, problems: self.problems.into_map(), services, workers: self.workers.into_map() }
    }
}

fn has_unencrypted_transport(worker: &Node) -> bool {
    let transport = worker.via.as_ref().and_then(|via| via.transport.parse::<longshore_wire::Transport>().ok());
    transport.is_some_and(|transport| !transport.is_encrypted())
}

impl<'a> Viewer<'a> {
    pub(crate) fn new(scan: &'a Scan, site: &'a Site, selector: Option<&Selector>) -> Self {
        let state = &scan.inputs.state;
        let workers = state.nodes().workers().filter(|node| {
            site.contains(state, node.id)
                && selector.is_none_or(|selector| selector.matches(node, state.nodes().node_state(node)))
        });
        let mut by_id = HashMap::with_capacity(scan.inputs.worker_states.len());
        by_id.extend(workers.map(|node| (node.id, node)));
        Self { scan, site, workers: by_id, has_selector: selector.is_some() }
    }

    pub(crate) fn report(&self, by: Option<&str>, limit: usize) -> Status {
        let inputs = &self.scan.inputs;
        let findings: Vec<_> = self.scan.findings.iter().filter(|finding| self.sees(&finding.scope)).collect();
        let merged = merge(&findings);
        let critical = merged.iter().filter(|cases| cases[0].is_critical()).count();
        let mut groups = by.map(|label| self.group_by(label, &findings)).unwrap_or_default();
        let more_groups = groups.len().saturating_sub(MAX_GROUPS);
        groups.truncate(MAX_GROUPS);
        let down = if inputs.quorum { "not_connected" } else { "unknown" };
        let controls =
            inputs.controls.iter().map(|id| if inputs.is_control_connected(*id) { "connected" } else { down });
        let tasks = inputs.state.flows().tasks().iter().zip(&self.scan.task_states);
        let tasks = Vec::from_iter(tasks.filter(|(task, _)| self.workers.contains_key(&task.node)));
        let (mut affected_workers, mut affected_tasks) = (Affected::default(), Affected::default());
        for (worker, worst) in self.workers.values().filter_map(|node| Some((node.id, self.scan.worst_of_node(node)?)))
        {
            count_affected(&mut affected_workers, worst, &self.worker_state(worker));
        }
        for (state, worst) in tasks.iter().filter_map(|(task, state)| Some((state, self.scan.worst_of_task(task)?))) {
            count_affected(&mut affected_tasks, worst, state);
        }
        let unencrypted = BTreeSet::from_iter(inputs.diagnostics.values().flatten().flat_map(|it| &it.unencrypted));
        let is_unencrypted = |worker: &&&Node| has_unencrypted_transport(worker) || unencrypted.contains(&worker.id);
        let unencrypted_controls = inputs.controls.iter().filter(|id| unencrypted.contains(id) && !self.is_site());
        Status {
            quorum: inputs.quorum,
            control_nodes: if self.is_site() { BTreeMap::new() } else { tally(controls) },
            workers: tally(self.workers.keys().map(|worker| self.worker_state(*worker))),
            unencrypted_workers: self.workers.values().filter(is_unencrypted).count(),
            unencrypted_control_nodes: unencrypted_controls.count(),
            tasks: tally(tasks.iter().map(|(_, state)| state)),
            affected_workers,
            affected_tasks,
            problems: merged.iter().take(limit).map(|cases| self.describe(cases)).collect(),
            critical,
            warnings: merged.len() - critical,
            groups: groups.into_iter().map(|(value, group)| (value.to_owned(), group.describe())).collect(),
            more_groups,
            dashboards: self.dashboards(),
        }
    }

    /// Returns the listed incidents of a kind and name, each with its time, and what dismissing them amounts to.
    pub(crate) fn select_incidents(
        &self,
        kind: ProblemKind,
        name: Option<&str>,
    ) -> (Acknowledged, Vec<(IncidentKey, u64)>) {
        let of_kind = self.scan.findings.iter().filter(|finding| finding.kind == kind && self.sees(&finding.scope));
        let mut problems = merge(&Vec::from_iter(of_kind));
        problems.retain(|cases| name.is_none() || self.describe(cases).name.as_deref() == name);
        let dismissed = problems.iter().filter(|cases| cases[0].occurrence.is_some()).count();
        let mut incidents = Vec::new();
        for finding in problems.iter().flatten() {
            let Some(Occurrence { key, time_ms }) = &finding.occurrence else { continue };
            match &finding.scope {
                // A site must not hide the incident from the others.
                Scope::Placed(workers) if self.is_site() => {
                    let own = workers.iter().filter(|worker| self.workers.contains_key(worker));
                    incidents
                        .extend(own.map(|worker| (IncidentKey { worker: Some(*worker), ..key.clone() }, *time_ms)));
                }
                _ => incidents.push((key.clone(), *time_ms)),
            }
        }
        (Acknowledged { dismissed, present: problems.len() - dismissed }, incidents)
    }

    /// Selects the missing tasks of an instance or a worker, or else all.
    pub(crate) fn select_vacancies(&self, name: Option<&str>) -> Vec<VacancyKey> {
        let nodes = self.scan.inputs.state.nodes();
        let findings =
            self.scan.findings.iter().filter(|it| it.kind == ProblemKind::TaskMissing && self.sees(&it.scope));
        let keys = findings.filter_map(|finding| Some((*finding.scope.workers().first()?, finding.name.clone()?)));
        let is_named = |name: &str, (worker, instance): &VacancyKey| {
            instance == name || worker.to_string() == name || nodes.node_name(*worker).eq_ignore_ascii_case(name)
        };
        keys.filter(|key| name.is_none_or(|name| is_named(name, key))).collect()
    }

    fn is_site(&self) -> bool {
        self.site.selector().is_some()
    }

    fn sees(&self, scope: &Scope) -> bool {
        let is_selected = || scope.workers().iter().any(|worker| self.workers.contains_key(worker));
        match scope {
            Scope::Public => true,
            Scope::Cluster => !self.is_site(),
            Scope::Placed(_) | Scope::Candidates(_) | Scope::Site(_) if !self.is_site() && !self.has_selector => true,
            Scope::Worker(_) | Scope::Placed(_) => is_selected(),
            Scope::Candidates(workers) | Scope::Site(workers) => {
                is_selected() && workers.iter().all(|worker| self.site.contains(&self.scan.inputs.state, *worker))
            }
        }
    }

    fn worker_state(&self, worker: NodeId) -> NodeState {
        self.scan.inputs.worker_state(worker).map_or(NodeState::Unknown, convert::node_state)
    }

    /// Describes like cases as one problem, without what this caller may not see.
    fn describe(&self, cases: &[&Finding]) -> StatusProblem {
        let (state, example) = (&self.scan.inputs.state, cases[0]);
        let mut problem = summary::describe(state, cases);
        if self.is_site() && matches!(example.scope, Scope::Placed(_) | Scope::Candidates(_) | Scope::Site(_)) {
            problem.detail = None;
            problem.advice = summary::with_dismissal("Ask your administrator", example);
        }
        let task = example.task.as_ref().and_then(|id| state.flows().task(id));
        if task.is_none_or(|task| !self.workers.contains_key(&task.node)) {
            problem.task = None;
        }
        problem
    }

    /// Returns the label values that have problems, worst first. A finding that spans several values counts for none.
    fn group_by(&self, label: &str, findings: &[&Finding]) -> Vec<(&'a str, Group)> {
        let label_of = |node: &'a Node| node.label(label).map_or("", |value| value.unwrap_or("true"));
        let value_of = |worker: &NodeId| {
            let state = &self.scan.inputs.state;
            let unselected = || state.nodes().node(*worker).filter(|node| self.site.contains(state, node.id));
            self.workers.get(worker).copied().or_else(unselected).map(label_of)
        };
        let mut groups = HashMap::<&str, Group>::new();
        for finding in findings {
            let mut values = finding.scope.workers().iter().map(value_of);
            if let Some(value) = values.next().flatten()
                && values.all(|other| other == Some(value))
            {
                let group = groups.entry(value).or_default();
                group.is_critical |= finding.is_critical();
                group.problems.add(finding.kind, finding.affected() as u64);
                let instance = finding.name.as_deref().unwrap_or_default();
                group.services.extend(finding.services.iter().map(|service| format!("{instance}/{service}")));
            }
        }
        for (worker, node) in &self.workers {
            if let Some(group) = groups.get_mut(label_of(node)) {
                group.workers.add(self.worker_state(*worker), 1);
            }
        }
        let mut groups = Vec::from_iter(groups);
        groups.sort_by_key(|(value, group)| (Reverse((group.is_critical, group.problems.total())), *value));
        groups
    }

    /// Omits this node's own URL, which the others also have if each listens on its loopback address.
    fn dashboards(&self) -> Vec<DashboardUrl> {
        let inputs = &self.scan.inputs;
        let urls = || inputs.reports().filter_map(|(id, report)| Some((id, report.dashboard.as_ref()?)));
        let own = urls().find(|(id, _)| *id == inputs.me).map(|(_, url)| url);
        let others = urls().filter(|(_, url)| Some(*url) != own).map(|(id, url)| DashboardUrl {
            name: if self.is_site() { url.clone() } else { inputs.state.nodes().node_name(id) },
            url: format!("{url}/ui/"),
        });
        let mut others: Vec<_> = others.collect();
        others.sort_by(|one, other| one.name.cmp(&other.name));
        others
    }
}

fn tally<T: PartialEq + Display>(values: impl Iterator<Item = T>) -> BTreeMap<String, u64> {
    let mut tally = Tally::default();
    for value in values {
        tally.add(value, 1);
    }
    tally.into_map()
}

/// Returns the problems of a state that a handler has read, if its caller has asked for them.
pub(crate) async fn scan_if(is_requested: bool, api: &Context, state: &State) -> Result<Option<Arc<Scan>>, Failure> {
    Ok(if is_requested { Some(api.problems.scan(state.applied()).await?.scan) } else { None })
}

pub(crate) const fn describe_worst(finding: &Finding) -> WorstProblem {
    WorstProblem { kind: finding.kind, severity: finding.severity }
}

/// Counts a node or a task in this state under its worst finding.
pub(crate) fn count_affected(affected: &mut Affected, worst: &Finding, state: &dyn Display) {
    let counts = if worst.is_critical() { &mut affected.critical } else { &mut affected.warning };
    *counts.entry(state.to_string()).or_default() += 1;
}
