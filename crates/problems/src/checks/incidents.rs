//! Lists the recorded losses, and decides for every past incident whether it still needs attention.

use crate::finding::{Finding, Occurrence, Scope};
use crate::scan::Inputs;
use longshore_api::status::{ProblemKind as Kind, ProblemSubject as Subject};
use longshore_state::Headline;
use longshore_state::{IncidentKey, IncidentKind, State};
use longshore_wire::NodeId;
use longshore_wire::topic::EVENTS;

pub(super) fn check(inputs: &Inputs, findings: &mut Vec<Finding>) {
    let state = &*inputs.state;
    for (key, incident) in state.incidents().iter() {
        if !incident.is_dismissed
            && !key.kind.has_expired(inputs.age_ms(incident.time_ms))
            && (key.kind != IncidentKind::ClockJumped || state.nodes().holds_deletions(inputs.now_ms))
            && let Some(finding) = describe(key)
        {
            let finding = finding.detail(incident.detail.clone());
            findings.push(finding.scope(scope(state, key.worker)).past(key.clone(), incident.time_ms));
        }
    }
    for webhook in state.webhooks().iter() {
        let Some(gap_ms) = webhook.progress.gap_ms else { continue };
        let name = &webhook.name;
        let message = format!("The webhook {name} has skipped events, so alerts may be missing");
        let finding =
            Finding::fixed(Kind::AlertsLost, message, "Read what has happened: `longshore events --since 1d`");
        let key = IncidentKey::new(IncidentKind::AlertsLost, name, None);
        findings.push(finding.about(Subject::Webhook, name).past(key, gap_ms));
    }
}

/// Returns `None` for the kinds that other checks derive from the state.
fn describe(key: &IncidentKey) -> Option<Finding> {
    let name = &key.name;
    Some(match key.kind {
        IncidentKind::RecordsLost => {
            let kinds = if name == EVENTS { "audit" } else { "outbox" };
            let advice = format!("See how many, and why: `longshore events --since 1d --kind {kinds}`");
            let finding = Finding::fixed(Kind::RecordsLost, format!("The topic {name} has lost records"), advice);
            finding.about(Subject::Topic, name).critical()
        }
        IncidentKind::DataLost => {
            let advice = format!(
                "Unless the task's note says otherwise, drain the worker, and restore a backup with `longshore data load {name} NODE FILE`"
            );
            let headline = Headline::counted(name, "task", "started empty, without the earlier data");
            Finding::new(Kind::DataLost, headline, advice).about(Subject::Instance, name).critical()
        }
        IncidentKind::RunLost => {
            let advice = format!("Check what it has done, and repeat it with `longshore flow run {name}`");
            let headline = Headline::counted(name, "task", "lost a scheduled run");
            Finding::new(Kind::RunLost, headline, advice).about(Subject::Instance, name).critical()
        }
        IncidentKind::AccessRestored => {
            let advice = match name.as_str() {
                "credentials" => {
                    "Check `longshore credential list` and `longshore cluster strict`, and repeat later revocations and rotations before you put new secrets"
                }
                "tokens" => "Check `longshore token list`, and repeat later revocations",
                _ => "Check `longshore secret list`, and put every value again that has changed since",
            };
            let message = format!("A restore may have revived {name} that were revoked or replaced");
            Finding::fixed(Kind::AccessRestored, message, advice).about(Subject::Cluster, name)
        }
        IncidentKind::AdoptionLeftovers => {
            let advice = "Point the backup jobs of those machines to the new paths, and put such images into a registry or `pack_images`";
            let headline = Headline::counted(name, "adoption", "leaving old data or a local image behind");
            Finding::new(Kind::AdoptionLeftovers, headline, advice).about(Subject::Instance, name)
        }
        IncidentKind::ClockJumped => {
            let message = "The clock has jumped ahead, so nothing is deleted by its age for a day";
            let advice = "If the clock is wrong, correct it within that time; check the time synchronization (NTP)";
            Finding::fixed(Kind::ClockJumped, message, advice).about(Subject::Cluster, name)
        }
        IncidentKind::EventsDropped
        | IncidentKind::QueueFailed
        | IncidentKind::RolloutFailed
        | IncidentKind::AlertsLost => return None,
    })
}

/// An incident outlives its worker. It then concerns the machine that has replaced it, or no site.
fn scope(state: &State, worker: Option<NodeId>) -> Scope {
    let Some(worker) = worker else { return Scope::Cluster };
    let successor = state.auth().replaced_worker(worker).and_then(|replaced| replaced.successor);
    let mut registered = [worker].into_iter().chain(successor).filter(|id| state.nodes().node(*id).is_some());
    registered.next().map_or(Scope::Placed(Vec::new()), Scope::Worker)
}

/// Returns false for a past incident that has expired or was dismissed. One that spans several sites loses the workers
/// for which their site has dismissed it.
pub(super) fn needs_attention(inputs: &Inputs, finding: &mut Finding) -> bool {
    let Some(Occurrence { key, time_ms }) = &finding.occurrence else { return true };
    let incidents = inputs.state.incidents();
    if key.kind.has_expired(inputs.age_ms(*time_ms)) || incidents.is_dismissed(key, *time_ms) {
        return false;
    }
    match &mut finding.scope {
        Scope::Placed(workers) if !workers.is_empty() => {
            let on = |worker| IncidentKey { worker: Some(worker), ..key.clone() };
            workers.retain(|worker| !incidents.is_dismissed(&on(*worker), *time_ms));
            !workers.is_empty()
        }
        _ => true,
    }
}
