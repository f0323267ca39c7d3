//! Words the events that announce a problem and its end.

use super::ending::Ending;
use crate::finding::{Finding, Scope};
use crate::summary::{self, names_of};
use longshore_api::status::{ProblemSubject, Severity};
use longshore_state::{CaseFacts, Category, Headline, NewEvent, ProblemId, State, list_names};
use longshore_wire::NodeId;

/// A finding has a case for each worker that has the problem itself, or else a single one.
pub(super) fn case_workers(finding: &Finding) -> impl Iterator<Item = Option<NodeId>> {
    let workers = finding.scope.affected_workers();
    workers.iter().copied().map(Some).chain(workers.is_empty().then_some(None))
}

/// Describes the cases of a finding. The first has its whole amount.
pub(super) fn cases(state: &State, finding: &Finding) -> impl Iterator<Item = (Option<NodeId>, CaseFacts)> {
    case_workers(finding).enumerate().map(|(index, worker)| {
        let facts = CaseFacts {
            amount: if index == 0 { finding.amount } else { 0 },
            worker_name: worker.map(|worker| state.nodes().node_name(worker)),
            occurred_ms: finding.occurrence.as_ref().map(|occurrence| occurrence.time_ms),
            services: finding.services.iter().cloned().collect(),
        };
        (worker, facts)
    })
}

pub(super) fn opened(state: &State, problem: &ProblemId, findings: &[&Finding]) -> NewEvent {
    let described = summary::describe(state, findings);
    let workers = Vec::from_iter(findings.iter().flat_map(|finding| finding.scope.affected_workers()).copied());
    let mut text = described.message.clone();
    // The detail names only the worker of its example.
    if workers.len() > 1 && findings[0].detail.is_some() && described.subject != ProblemSubject::Worker {
        text += &format!(" on {}", list_names(&names_of(state, &workers)));
    }
    if let Some(detail) = &described.detail {
        text += &format!(". {detail}");
    }
    let kind = if problem.is_critical { "problem.opened" } else { "problem.warned" };
    let event = new_event(kind, text, problem, described.name.as_deref())
        .with("count", described.count)
        .with("message", described.message)
        .with("detail", described.detail)
        .with("advice", described.advice)
        .with("task", described.task.filter(|_| findings.len() == 1));
    match (&findings[0].scope, &workers[..]) {
        // The site of an event's `node` sees all of it, and only this scope promises texts that name no other node.
        (Scope::Worker(_), [worker]) => event.with_node(*worker, &state.nodes().node_name(*worker)),
        _ => with_workers(event, &workers, names_of(state, &workers)),
    }
}

pub(super) fn resolved(
    problem: &ProblemId,
    headline: &Headline,
    ending: Ending,
    cases: &[(Option<NodeId>, &CaseFacts)],
) -> NewEvent {
    let (workers, all_names): (Vec<_>, Vec<_>) =
        cases.iter().filter_map(|(worker, facts)| worker.zip(facts.worker_name.clone())).unzip();
    let amount = cases.iter().map(|(_, facts)| facts.amount).fold(0, usize::saturating_add);
    let names = list_names(&all_names);
    let (label, message) = (ending.label(), summary::render(headline, amount.max(1), &names));
    let (text, name) = match (headline, workers.len()) {
        (Headline::Workers { .. }, 1) => (format!("{label}: {message}"), Some(&names)),
        (Headline::Workers { .. }, _) => (format!("{label}: {message}: {names}"), None),
        (_, 0) => (format!("{label}: {message}"), problem.name.as_ref()),
        _ => (format!("{label}: {message} on {names}"), problem.name.as_ref()),
    };
    let event = new_event("problem.resolved", text, problem, name.map(String::as_str));
    let event = event.with("count", cases.len()).with("message", message).with("ending", ending.name());
    match workers[..] {
        [worker] => event.with_node(worker, &names),
        _ => with_workers(event, &workers, all_names),
    }
}

pub(super) fn new_event(kind: &str, text: String, problem: &ProblemId, name: Option<&str>) -> NewEvent {
    let is_of_instance = problem.subject == ProblemSubject::Instance.to_string();
    NewEvent::new(Category::Nodes, kind, text)
        .with("problem", &problem.kind)
        .with("severity", if problem.is_critical { Severity::Critical } else { Severity::Warning })
        .with("subject", &problem.subject)
        .with("name", name)
        .with("instance", if is_of_instance { name } else { None })
}

fn with_workers(event: NewEvent, workers: &[NodeId], names: Vec<String>) -> NewEvent {
    if workers.is_empty() { event } else { event.with("nodes", names).with_node_ids(workers) }
}
