//! Merges like findings into problems, and describes those.

use crate::finding::{Finding, Occurrence, Scope, format_count};
use longshore_api::status::{ProblemKind, StatusProblem};
use longshore_state::{Headline, State, list_names};
use longshore_wire::service::SITE_LABEL;
use longshore_wire::{NodeId, shorten};
use std::collections::{BTreeSet, HashMap};

/// Up to this many workers with the same fault are listed one by one.
pub(crate) const MAX_SEPARATE_WORKERS: usize = 5;
const MAX_DETAIL_BYTES: usize = 1024;
const MAX_LISTED_SITES: usize = 5;

/// Collects like cases into non-empty lists, critical ones first.
pub fn merge<'a>(findings: &[&'a Finding]) -> Vec<Vec<&'a Finding>> {
    let mut positions = HashMap::new();
    let mut lists: Vec<Vec<&Finding>> = Vec::new();
    let key = |finding: &'a Finding| {
        (&finding.name, &finding.headline, finding.is_critical(), finding.is_told_by_detail.then_some(&finding.detail))
    };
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
    merged.sort_by_key(|cases| !cases[0].is_critical());
    merged
}

/// Describes like cases as one problem, with the first as its example.
pub fn describe(state: &State, cases: &[&Finding]) -> StatusProblem {
    let example = cases[0];
    let amount = cases.iter().map(|case| case.amount).fold(0, usize::saturating_add);
    let worker = if let Scope::Worker(worker) = example.scope { Some(worker) } else { None };
    let names = || list_names(&names_of(state, cases.iter().flat_map(|case| case.scope.workers())));
    let (mut name, mut detail) = (example.name.clone(), example.detail.clone());
    match (&example.headline, worker, &example.detail) {
        (Headline::Workers { .. }, ..) if cases.len() == 1 => name = Some(names()),
        (Headline::Workers { .. }, ..) => detail = Some(names()),
        // These name their worker, which may have been replaced since.
        _ if matches!(example.kind, ProblemKind::RecordsLost | ProblemKind::DataLost | ProblemKind::RunLost) => {}
        (_, _, Some(cause)) if example.is_told_by_detail => detail = Some(format!("On {}: {cause}", names())),
        (_, Some(worker), Some(cause)) => detail = Some(format!("On {}: {cause}", state.nodes().node_name(worker))),
        (_, Some(_), None) => detail = Some(format!("On {}", names())),
        (_, None, _) => {}
    }
    let times = cases.iter().filter_map(|case| case.since_ms);
    let is_uniform = cases.iter().all(|case| case.list_filter == example.list_filter);
    let mut advice = with_dismissal(&example.advice, example);
    if example.kind == ProblemKind::TaskMissing && cases.len() > 1 {
        advice = advise_each(cases);
    }
    let affected = cases.iter().flat_map(|case| case.scope.affected_workers());
    let sites: BTreeSet<&str> = affected.filter_map(|worker| state.nodes().node(*worker)?.label(SITE_LABEL)?).collect();
    StatusProblem {
        kind: example.kind,
        severity: example.severity,
        subject: example.subject,
        count: cases.iter().map(|case| case.affected()).sum(),
        message: render(&example.headline, amount, name.as_deref().unwrap_or_default()),
        name,
        detail: detail.map(|detail| shorten(detail, MAX_DETAIL_BYTES)),
        advice,
        node: worker.map(|worker| worker.to_string()),
        sites: sites.iter().take(MAX_LISTED_SITES).map(|site| (*site).to_owned()).collect(),
        more_sites: sites.len().saturating_sub(MAX_LISTED_SITES),
        task: example.task.as_ref().filter(|id| state.flows().task(id).is_some()).map(ToString::to_string),
        state: if is_uniform { example.list_filter.clone() } else { None },
        since: if example.occurrence.is_some() { times.max() } else { times.min() },
        dismissible: example.is_dismissible(),
    }
}

/// Joins the advice of cases whose commands each name their own worker.
fn advise_each(cases: &[&Finding]) -> String {
    const MAX_ADVISED: usize = 3;
    let mut advice = Vec::from_iter(cases.iter().take(MAX_ADVISED).map(|case| with_dismissal(&case.advice, case)));
    if cases.len() > MAX_ADVISED {
        advice.push("For the other workers, see `longshore status --where name=WORKER`".to_owned());
    }
    advice.join(". ")
}

/// Adds how to dismiss a finding to some advice, if it is a past incident.
pub fn with_dismissal(advice: &str, finding: &Finding) -> String {
    match &finding.occurrence {
        Some(Occurrence { key, .. }) => {
            format!("{advice}. To dismiss this: `longshore status ack {} {}`", finding.kind, key.name)
        }
        None => advice.to_owned(),
    }
}

/// Completes a headline. `worker` is the name of the worker, if only one has the problem.
pub(crate) fn render(headline: &Headline, amount: usize, worker: &str) -> String {
    match headline {
        Headline::Fixed(message) => message.clone(),
        Headline::Counted { prefix, noun, predicate } => {
            format!("{prefix}: {} {predicate}", format_count(amount, noun))
        }
        Headline::Workers { singular, .. } if amount == 1 => format!("{worker} {singular}"),
        Headline::Workers { plural, .. } => format!("{amount} workers {plural}"),
    }
}

pub(crate) fn names_of<'a>(state: &State, workers: impl IntoIterator<Item = &'a NodeId>) -> Vec<String> {
    workers.into_iter().map(|worker| state.nodes().node_name(*worker)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_workers_are_listed_singly_and_many_as_one_problem() {
        let offline = |id| {
            let headline = Headline::workers(["is away", "are away"]);
            Finding::new(ProblemKind::WorkerOffline, headline, "").scope(Scope::Worker(NodeId::from_u128(id)))
        };
        let mut findings = vec![offline(1), offline(2), offline(1)];
        findings.extend((3..10_003).map(|id| offline(id).critical()));
        let sizes: Vec<_> = merge(&Vec::from_iter(&findings)).iter().map(Vec::len).collect();
        assert_eq!(sizes, [10_000, 1, 1]);
    }
}
