//! Checks the outcomes of the queue's entries. Arguments and output are for admins, and never appear here.

use crate::finding::{Finding, Scope};
use crate::scan::Inputs;
use longshore_api::status::{ProblemKind, ProblemSubject};
use longshore_state::Headline;
use longshore_state::queue::{End, Entry, Phase, TargetState};
use longshore_state::{INCIDENT_LIFETIME_MS, IncidentKey, IncidentKind};

/// A failure is a past incident, which also ends when a repetition of the request has succeeded on that worker.
pub(super) fn check(inputs: &Inputs, findings: &mut Vec<Finding>) {
    let is_recent = |time_ms| inputs.age_ms(time_ms) < INCIDENT_LIFETIME_MS;
    let entries: Vec<_> =
        inputs.state.queue().entries().filter(|entry| entry.finished_ms.is_none_or(is_recent)).collect();
    for (index, entry) in entries.iter().enumerate().rev() {
        let counts = &entry.counts;
        if entry.must_stop || counts[TargetState::Done] + counts.unfinished() == counts.total() {
            continue;
        }
        let repetitions: Vec<_> = entries[index + 1..].iter().filter(|later| is_repetition(later, entry)).collect();
        let id = entry.request.id.to_string();
        let title = format!("Queued {:.80}", entry.request.action.name());
        for (worker, target) in entry.targets(None) {
            let Phase::Ended { end, time_ms, .. } = &target.phase else { continue };
            let Some(predicate) = describe_failure(end) else { continue };
            // A later failure is reported in its own right.
            let mut later_ends = repetitions.iter().filter_map(|later| later.target(worker)?.end());
            let is_superseded =
                later_ends.any(|end| end.state() == TargetState::Done || describe_failure(end).is_some());
            if !is_superseded {
                let advice = format!("Read the outcome before you queue it again: `longshore queue show {id}`");
                let finding =
                    Finding::new(ProblemKind::QueueFailed, Headline::counted(&title, "worker", predicate), advice);
                let key = IncidentKey::new(IncidentKind::QueueFailed, &id, Some(worker));
                findings
                    .push(finding.about(ProblemSubject::Queue, &id).scope(Scope::Worker(worker)).past(key, *time_ms));
            }
        }
    }
}

fn is_repetition(later: &Entry, entry: &Entry) -> bool {
    let (action, earlier) = (&later.request.action, &entry.request.action);
    if earlier.is_maintenance() {
        // A failed change is corrected with other values.
        return action.name() == earlier.name() && action.keys() == earlier.keys();
    }
    action == earlier && later.request.blob == entry.request.blob
}

/// Returns `None` for a success, and for an end that an operator has ordered.
fn describe_failure(end: &End) -> Option<&'static str> {
    match (end, end.state()) {
        (End::Cancelled | End::TokenRevoked | End::Removed, _) | (_, TargetState::Done) => None,
        (End::Halted, _) => Some("not reached after failures on others"),
        (End::Expired, _) => Some("not reached before it expired"),
        (_, TargetState::Unknown) => Some("with an unknown outcome"),
        (_, TargetState::NotDone) => Some("did not carry it out"),
        _ => Some("reported a failure"),
    }
}
