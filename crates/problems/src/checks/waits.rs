//! Checks the rollouts and reboots that a closed gate keeps waiting.

use crate::finding::{Finding, Scope};
use crate::scan::Inputs;
use longshore_api::status::{ProblemKind as Kind, ProblemSubject as Subject};
use longshore_state::Headline;
use longshore_state::gate::{RebootGate, Wait};
use longshore_state::queue::{Action, Phase, TargetState};
use longshore_wire::NodeId;
use std::cell::LazyCell;

/// A wait for a change, a reboot or a run is normal until that has lasted this long.
const PATIENCE_MS: u64 = 600_000;

pub(super) fn check(inputs: &Inputs, findings: &mut Vec<Finding>) {
    let state = &*inputs.state;
    let lasts = |wait: &Wait| wait.is_for_fault() || wait.since_ms.is_some_and(|it| inputs.age_ms(it) >= PATIENCE_MS);
    let explain = |finding: Finding, worker: NodeId, wait: &Wait| {
        let detail = format!("{} waits {}", state.nodes().node_name(worker), wait.describe(state));
        finding.detail(detail).scope(Scope::Candidates(vec![worker, wait.worker]))
    };
    for instance in state.flows().instances().iter() {
        let name = &instance.name;
        for (worker, wait) in state.rollouts().waits(instance).iter().filter(|(_, wait)| lasts(wait)) {
            let advice = format!(
                "Repair or stop the task that blocks the rollout, or use `flow upgrade` with `--batch 100%`; see `longshore flow show {name}`"
            );
            let finding =
                Finding::new(Kind::RolloutStalled, Headline::counted(name, "task", "waiting for a change"), advice);
            findings.push(explain(finding, *worker, wait).about(Subject::Instance, name));
        }
    }
    let gate = LazyCell::new(|| RebootGate::new(state, inputs.now_ms));
    for entry in state.queue().entries().filter(|entry| entry.is_reboot() && entry.counts[TargetState::Waiting] > 0) {
        let id = entry.request.id.to_string();
        let waiting = entry
            .targets(None)
            .filter(|(worker, it)| it.phase == Phase::Waiting && inputs.is_worker_connected(*worker));
        // Short runs that follow each other closely can keep a gate closed for ever.
        let is_idle = entry.counts[TargetState::Started] == 0
            && inputs.age_ms(entry.created_ms) >= PATIENCE_MS
            && matches!(&entry.request.action, Action::Reboot { options, .. } if options.window.is_none());
        for (worker, _) in waiting {
            let Some(wait) = gate.wait(worker, &entry.request.action).filter(|wait| is_idle || lasts(wait)) else {
                continue;
            };
            let advice = format!(
                "Repair or stop the task that blocks the reboot, or cancel the entry and reboot with `--force`; see `longshore queue show {id}`"
            );
            let finding =
                Finding::new(Kind::QueueStalled, Headline::counted("Queued node reboot", "worker", "waiting"), advice);
            findings.push(explain(finding, worker, &wait).about(Subject::Queue, &id));
        }
    }
}
