//! Turns the shared findings into one caller's response: filters them, merges like cases, and counts them by label.

use super::finding::{Finding, Headline, Occurrence, Scope, format_count};
use super::scan::Scan;
use crate::api::site::Site;
use crate::api::summary::Tally;
use longshore_api::nodes::NodeState;
use longshore_api::status::{Acknowledged, DashboardUrl, ProblemKind, Severity, Status, StatusGroup, StatusProblem};
use longshore_http::convert;
use longshore_state::{IncidentKey, Node, Selector, list_names};
use longshore_wire::{NodeId, shorten};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::fmt::Display;

/// Up to this many workers with the same fault are listed one by one.
const MAX_SEPARATE_WORKERS: usize = 5;
const MAX_GROUPS: usize = 200;
const MAX_DETAIL_BYTES: usize = 1024;

/// A scan as one caller sees it.
pub(super) struct Viewer<'a> {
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
    workers: Tally<NodeState>,
}

impl Group {
    fn describe(self) -> StatusGroup {
        let severity = if self.is_critical { Severity::Critical } else { Severity::Warning };
        StatusGroup { severity, problems: self.problems.into_map(), workers: self.workers.into_map() }
    }
}

impl<'a> Viewer<'a> {
    pub(super) fn new(scan: &'a Scan, site: &'a Site, selector: Option<&Selector>) -> Self {
        let state = &scan.inputs.state;
        let workers = state.nodes().workers().filter(|node| {
            site.contains(state, node.id)
                && selector.is_none_or(|selector| selector.matches(node, state.nodes().node_state(node)))
        });
        let mut by_id = HashMap::with_capacity(scan.inputs.worker_states.len());
        by_id.extend(workers.map(|node| (node.id, node)));
        Self { scan, site, workers: by_id, has_selector: selector.is_some() }
    }

    pub(super) fn report(&self, by: Option<&str>, limit: usize) -> Status {
        let inputs = &self.scan.inputs;
        let findings: Vec<_> = self.scan.findings.iter().filter(|finding| self.sees(&finding.scope)).collect();
        let merged = merge(&findings);
        let critical = merged.iter().filter(|cases| is_critical(cases[0])).count();
        let mut groups = by.map(|label| self.group_by(label, &findings)).unwrap_or_default();
        let more_groups = groups.len().saturating_sub(MAX_GROUPS);
        groups.truncate(MAX_GROUPS);
        let down = if inputs.quorum { "not_connected" } else { "unknown" };
        let controls =
            inputs.controls.iter().map(|id| if inputs.is_control_connected(*id) { "connected" } else { down });
        let tasks = self.scan.task_states.iter().filter(|(worker, _)| self.workers.contains_key(worker));
        Status {
            quorum: inputs.quorum,
            control_nodes: if self.is_site() { BTreeMap::new() } else { tally(controls) },
            workers: tally(self.workers.keys().map(|worker| self.worker_state(*worker))),
            tasks: tally(tasks.map(|(_, state)| state)),
            problems: merged.iter().take(limit).map(|cases| self.describe(cases)).collect(),
            critical,
            warnings: merged.len() - critical,
            groups: groups.into_iter().map(|(value, group)| (value.to_owned(), group.describe())).collect(),
            more_groups,
            dashboards: self.dashboards(),
        }
    }

    /// Returns the listed incidents of a kind and name, each with its time, and what dismissing them amounts to.
    pub(super) fn select_incidents(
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

    fn is_site(&self) -> bool {
        self.site.selector().is_some()
    }

    fn sees(&self, scope: &Scope) -> bool {
        let is_selected = || scope.workers().iter().any(|worker| self.workers.contains_key(worker));
        match scope {
            Scope::Public => true,
            Scope::Cluster => !self.is_site(),
            Scope::Placed(_) | Scope::Candidates(_) if !self.is_site() && !self.has_selector => true,
            Scope::Worker(_) | Scope::Placed(_) => is_selected(),
            Scope::Candidates(workers) => {
                is_selected() && workers.iter().all(|worker| self.site.contains(&self.scan.inputs.state, *worker))
            }
        }
    }

    fn worker_state(&self, worker: NodeId) -> NodeState {
        self.scan.inputs.worker_state(worker).map_or(NodeState::Unknown, convert::node_state)
    }

    /// Describes like cases as one problem, with the first as its example.
    fn describe(&self, cases: &[&Finding]) -> StatusProblem {
        let state = &self.scan.inputs.state;
        let example = cases[0];
        let amount = cases.iter().map(|case| case.amount).fold(0, usize::saturating_add);
        let worker = if let Scope::Worker(worker) = example.scope { Some(worker) } else { None };
        let workers = cases.iter().flat_map(|case| case.scope.workers());
        let names = || list_names(&workers.clone().map(|worker| state.nodes().node_name(*worker)).collect::<Vec<_>>());
        let mut name = example.name.clone();
        let is_beyond_site = self.is_site() && matches!(example.scope, Scope::Placed(_) | Scope::Candidates(_));
        let mut detail = match (&example.scope, &example.detail) {
            _ if is_beyond_site => None,
            // These name their worker, which may have been replaced since.
            (_, detail)
                if matches!(example.kind, ProblemKind::RecordsLost | ProblemKind::DataLost | ProblemKind::RunLost) =>
            {
                detail.clone()
            }
            (Scope::Worker(worker), Some(cause)) => Some(format!("On {}: {cause}", state.nodes().node_name(*worker))),
            (Scope::Worker(_), None) => Some(format!("On {}", names())),
            (_, detail) => detail.clone(),
        };
        let message = match &example.headline {
            Headline::Fixed(message) => message.clone(),
            Headline::Counted { prefix, noun, predicate } => {
                format!("{prefix}: {} {predicate}", format_count(amount, noun))
            }
            Headline::Workers { singular, .. } if cases.len() == 1 => {
                name = Some(names());
                detail.clone_from(&example.detail);
                format!("{} {singular}", names())
            }
            Headline::Workers { plural, .. } => {
                detail = Some(names());
                format!("{amount} workers {plural}")
            }
        };
        let task = example.task.as_ref().and_then(|id| state.flows().task(id));
        let times = cases.iter().filter_map(|case| case.since_ms);
        let is_uniform = cases.iter().all(|case| case.list_filter == example.list_filter);
        let mut advice = if is_beyond_site { "Ask your administrator".to_owned() } else { example.advice.clone() };
        if let Some(Occurrence { key, .. }) = &example.occurrence {
            advice = format!("{advice}. To dismiss this: `longshore status ack {} {}`", example.kind, key.name);
        }
        let dismissible = example.occurrence.is_some();
        StatusProblem {
            kind: example.kind,
            severity: example.severity,
            subject: example.subject,
            name,
            count: cases.iter().copied().map(affected).sum(),
            message,
            detail: detail.map(|detail| shorten(detail, MAX_DETAIL_BYTES)),
            advice,
            node: worker.map(|worker| worker.to_string()),
            task: task.filter(|task| self.workers.contains_key(&task.node)).map(|task| task.id.to_string()),
            state: if is_uniform { example.list_filter.clone() } else { None },
            since: if dismissible { times.max() } else { times.min() },
            dismissible,
        }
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
                group.is_critical |= is_critical(finding);
                group.problems.add(finding.kind, affected(finding) as u64);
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

/// Collects like cases into non-empty lists, critical ones first.
fn merge<'a>(findings: &[&'a Finding]) -> Vec<Vec<&'a Finding>> {
    let mut positions = HashMap::new();
    let mut lists: Vec<Vec<&Finding>> = Vec::new();
    let key = |finding: &'a Finding| (&finding.name, &finding.headline, is_critical(finding));
    // A fault of a whole fleet is a long run of like cases, and comparing is cheaper than hashing.
    for run in findings.chunk_by(|one, next| key(one) == key(next)) {
        let position = *positions.entry(key(run[0])).or_insert(lists.len());
        match lists.get_mut(position) {
            Some(cases) => cases.extend(run),
            None => lists.push(run.to_vec()),
        }
    }
    let mut merged = Vec::new();
    for mut cases in lists {
        if matches!(cases[0].headline, Headline::Workers { .. }) {
            // Two owners may report a worker while it moves between them.
            cases.sort_by_key(|case| case.scope.workers());
            cases.dedup_by_key(|case| case.scope.workers());
            if cases.len() <= MAX_SEPARATE_WORKERS {
                merged.extend(cases.into_iter().map(|case| vec![case]));
                continue;
            }
        }
        merged.push(cases);
    }
    merged.sort_by_key(|cases| !is_critical(cases[0]));
    merged
}

fn is_critical(finding: &Finding) -> bool {
    finding.severity == Severity::Critical
}

/// The number of tasks or workers that a finding stands for.
fn affected(finding: &Finding) -> usize {
    if finding.kind == ProblemKind::EventsDropped { 1 } else { finding.amount }
}

fn tally<T: PartialEq + Display>(values: impl Iterator<Item = T>) -> BTreeMap<String, u64> {
    let mut tally = Tally::default();
    for value in values {
        tally.add(value, 1);
    }
    tally.into_map()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_workers_are_listed_singly_and_many_as_one_problem() {
        let offline = |id| {
            let headline = Headline::Workers { singular: "is away", plural: "are away" };
            Finding::new(ProblemKind::WorkerOffline, headline, "").scope(Scope::Worker(NodeId::from_u128(id)))
        };
        let mut findings = vec![offline(1), offline(2), offline(1)];
        findings.extend((3..10_003).map(|id| offline(id).critical()));
        let sizes: Vec<_> = merge(&Vec::from_iter(&findings)).iter().map(Vec::len).collect();
        assert_eq!(sizes, [10_000, 1, 1]);
    }
}
