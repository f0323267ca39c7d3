//! Announces a loss of the quorum once it is over, because nothing can be committed before that. The case then ends like
//! any other that no scan finds.

use super::CRITICAL_DELAY_MS;
use super::events::new_event;
use crate::scan::Inputs;
use longshore_api::status::{ProblemKind, ProblemSubject};
use longshore_state::{CaseFacts, Headline, ProblemCommand, ProblemId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub(super) fn due_command(inputs: &Inputs) -> Option<ProblemCommand> {
    let outage_ms = recent_outage_ms(inputs).filter(|outage_ms| *outage_ms >= CRITICAL_DELAY_MS)?;
    let (kind, subject) = (ProblemKind::NoQuorum.to_string(), ProblemSubject::Cluster.to_string());
    let problem = Arc::new(ProblemId { kind, is_critical: true, subject, name: None });
    if inputs.state.open_problems().contains(&(Arc::clone(&problem), None)) {
        return None;
    }
    let length = longshore_input::format_duration(Duration::from_secs(outage_ms / 1000));
    let message = format!("The control nodes had no quorum for about {length}, and could send no alert");
    let event = new_event("problem.opened", message.clone(), &problem, None)
        .with("count", 1)
        .with("message", &message)
        .with("advice", "See what is down now with `longshore status`")
        .with("duration_ms", outage_ms);
    let facts = CaseFacts { amount: 1, worker_name: None, occurred_ms: None, services: BTreeSet::new() };
    let headline = Arc::new(Headline::Fixed(message));
    Some(ProblemCommand::Open { problem, headline, cases: vec![(None, facts)], event })
}

/// For how long the cluster was without a quorum, if that has just ended. A gap of only some nodes was a partition.
fn recent_outage_ms(inputs: &Inputs) -> Option<u64> {
    if inputs.reports().count() * 2 <= inputs.controls.len() {
        return None;
    }
    inputs.reports().map(|(_, report)| report.quorum_gap_ms).min().flatten()
}
