//! Runs the checks, each of which covers one part of the cluster.

mod cluster;
mod group;
mod incidents;
mod instances;
mod planned;
mod queue;
mod services;
mod sites;
mod tasks;
mod tokens;
mod waits;
mod workers;

pub use workers::disconnect_reason;

use crate::scan::{Inputs, Scan};
use planned::PlannedGaps;

/// Finds all problems. Causes come before their effects, which is the order of a list within a severity.
pub fn run_checks(inputs: Inputs) -> Scan {
    let gaps = PlannedGaps::new(&inputs);
    let mut findings = Vec::new();
    cluster::check(&inputs, &mut findings);
    workers::check(&inputs, &gaps, &mut findings);
    instances::check(&inputs, &mut findings);
    sites::check(&inputs, &mut findings);
    let task_states = tasks::check(&inputs, &mut findings);
    services::check(&inputs, &gaps, &mut findings);
    waits::check(&inputs, &mut findings);
    queue::check(&inputs, &mut findings);
    incidents::check(&inputs, &mut findings);
    findings.retain_mut(|finding| incidents::needs_attention(&inputs, finding));
    gaps.excuse(&inputs, &mut findings);
    Scan::from_findings(inputs, findings, task_states)
}
