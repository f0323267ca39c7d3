//! Judges a reboot or a change of settings. It has failed if it leaves a task missing, or a critical problem on its
//! machine that was not there before.

use crate::finding::{Finding, PROCESS_KINDS};
use crate::scan::Scan;
use crate::summary;
use longshore_api::status::ProblemKind;
use longshore_state::queue::MachineHealth;
use longshore_state::{DesiredInstanceState, Distribution, Node, Selector, Task};
use longshore_wire::NodeId;
use longshore_wire::condition::{Activity, OutageCause};
use longshore_wire::task::DesiredNodeState;

/// How a machine compares with what it was before.
#[derive(Debug, PartialEq, Eq)]
pub enum Recovery {
    /// Everything works that did, after this many restarts of its tasks in total.
    Complete { restarts: u64 },
    /// A task has no problem, but does not work yet.
    Pending(String),
    /// It has this new problem, which may pass.
    Broken(String),
    /// It has lost something.
    Failed(String),
}

/// Records what works on a worker's machine, and what does not.
pub fn health(scan: &Scan, worker: NodeId) -> MachineHealth {
    let is_broken =
        |task: &Task| problems(scan, worker).any(|it| it.is_about(task) && PROCESS_KINDS.contains(&it.kind));
    let tasks = scan.inputs.state.flows().tasks().on(worker);
    let working = tasks.filter(|task| is_up(scan, task) && !is_broken(task));
    MachineHealth {
        working: working.map(|task| task.instance.clone()).collect(),
        problems: problems(scan, worker).flat_map(|finding| identify(scan, finding)).collect(),
    }
}

/// Compares a worker's machine with its earlier health.
pub fn recovery(scan: &Scan, worker: NodeId, before: &MachineHealth) -> Recovery {
    let state = &scan.inputs.state;
    let Some(node) = state.nodes().node(worker).filter(|_| scan.inputs.is_worker_connected(worker)) else {
        return Recovery::Pending("its worker is not connected".to_owned());
    };
    // Settings fill no disk. The worker's restart only measures it sooner.
    let is_configured = state.queue().due(state.nodes(), worker).first().is_some_and(|entry| !entry.is_reboot());
    let is_new = |finding: &&Finding| {
        !(is_configured && finding.kind == ProblemKind::DiskFull)
            && identify(scan, finding).iter().any(|id| !before.problems.contains(id))
    };
    if let Some(finding) = problems(scan, worker).filter(is_new).min_by_key(|finding| finding.occurrence.is_none()) {
        let message = summary::describe(state, &[finding]).message;
        let text = finding.detail.as_ref().map_or(message.clone(), |detail| format!("{message} ({detail})"));
        return if finding.occurrence.is_some() { Recovery::Failed(text) } else { Recovery::Broken(text) };
    }
    let mut restarts = 0;
    for instance in before.working.iter().filter(|instance| is_wanted_on(scan, instance, node)) {
        match state.flows().tasks().at(instance, worker).filter(|task| task.assigned) {
            None if has_moved(scan, instance) => {}
            None => return Recovery::Broken(format!("{instance} has no task there any more")),
            Some(task) if !is_up(scan, task) => return Recovery::Pending(format!("{instance} is not ready")),
            Some(task) => restarts += task.current_status().map_or(0, |status| u64::from(status.restarts)),
        }
    }
    Recovery::Complete { restarts }
}

/// The findings of a machine that are critical, or would be if its maintenance did not excuse them.
fn problems(scan: &Scan, worker: NodeId) -> impl Iterator<Item = &Finding> {
    scan.findings_on(worker).filter(|finding| finding.is_critical() || finding.is_planned)
}

/// Names a problem, so that it is recognized afterwards. A broken task may fail in another way then, but each further
/// service of it is a new problem, and so is a later incident.
fn identify(scan: &Scan, finding: &Finding) -> Vec<String> {
    let name = finding.name.as_deref().unwrap_or_default();
    match (&finding.occurrence, finding.task.as_ref().and_then(|id| scan.inputs.state.flows().task(id))) {
        (Some(occurrence), _) => vec![format!("{} {name} {}", finding.kind, occurrence.time_ms)],
        (None, Some(task)) if PROCESS_KINDS.contains(&finding.kind) => {
            let services = task.down_services().iter().map(|service| format!("task {name}/{service}"));
            services.chain([format!("task {name}")]).collect()
        }
        (None, _) => vec![format!("{} {name}", finding.kind)],
    }
}

/// Whether a task is neither starting nor stopping. If it has ended unexpectedly, that is a problem of its own.
fn is_up(scan: &Scan, task: &Task) -> bool {
    let inputs = &scan.inputs;
    let (_, condition) = inputs.state.flows().condition(task, inputs.worker_state(task.node), (inputs.now_ms, 0));
    match condition.activity {
        _ if !task.assigned => false,
        Activity::Down(outage) => matches!(outage.cause, OutageCause::Stopped | OutageCause::Exited),
        activity => activity != Activity::Changing,
    }
}

/// Returns false if an operator has taken an instance off a worker in the meantime.
fn is_wanted_on(scan: &Scan, instance: &str, node: &Node) -> bool {
    let Some(instance) = scan.inputs.state.flows().instances().get(instance) else { return false };
    let selector = Selector::parse_for_flow(&instance.for_placement().selector).unwrap_or_default();
    instance.desired_state != DesiredInstanceState::Stopped
        && node.desired_state != DesiredNodeState::Drained
        && selector.matches(node, node.state)
}

/// Whether another worker has taken the place of this one, as it does when a lease runs out during a reboot.
fn has_moved(scan: &Scan, instance: &str) -> bool {
    let state = &scan.inputs.state;
    let instance = state.flows().instances().get(instance).filter(|instance| instance.on != Distribution::All);
    instance.is_some_and(|instance| state.unplaced(instance, scan.inputs.now_ms).is_none())
}
