//! Announces a loss of the quorum once it is over, because nothing can be committed before that.

use super::events::new_event;
use crate::scan::Inputs;
use longshore_api::status::{ProblemKind, ProblemSubject};
use longshore_state::{CaseFacts, Headline, ProblemCommand, ProblemId};
use std::sync::Arc;
use std::time::Duration;

/// For how long the cluster was without a quorum, if that has just ended. A gap of only some nodes was a partition.
pub(super) fn recent_outage_ms(inputs: &Inputs) -> Option<u64> {
    if inputs.reports().count() * 2 <= inputs.controls.len() {
        return None;
    }
    inputs.reports().map(|(_, report)| report.quorum_gap_ms).min().flatten()
}

pub(super) fn announce(outage_ms: u64) -> [ProblemCommand; 2] {
    let (kind, subject) = (ProblemKind::NoQuorum.to_string(), ProblemSubject::Cluster.to_string());
    let problem = Arc::new(ProblemId { kind, is_critical: true, subject, name: None });
    let length = humantime::format_duration(Duration::from_secs(outage_ms / 1000));
    let message = format!("The control nodes had no quorum for {length}, and could send no alert");
    let event = |kind, text| {
        new_event(kind, text, &problem, None).with("count", 1).with("message", &message).with("duration_ms", outage_ms)
    };
    let advice = "See what is down now with `longshore status`";
    let facts = CaseFacts { amount: 1, worker_name: None, occurred_ms: None, services: Vec::new() };
    [
        ProblemCommand::Open {
            problem: Arc::clone(&problem),
            headline: Arc::new(Headline::Fixed(message.clone())),
            cases: vec![(None, facts)],
            event: event("problem.opened", message.clone()).with("advice", advice),
        },
        ProblemCommand::Close {
            problem: Arc::clone(&problem),
            cases: vec![None],
            event: Some(event("problem.resolved", format!("resolved: {message}")).with("ending", "recovered")),
        },
    ]
}
