//! Gathers the inputs of the checks (`longshore_problems`), runs them, and shares the result among all readers.

use crate::clock::now_ms;
use crate::diagnostics::DiagnosticsCollector;
use longshore_problems::{Inputs, Scan, run_checks};
use longshore_spawn::spawn_blocking;
use longshore_wire::task::NodeState;
use longshore_wire::{Code, Failure};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

/// How long a scan is reused.
pub(crate) const MAX_SCAN_AGE: Duration = Duration::from_secs(2);
/// A pause of this multiple of a scan's duration follows it, so that many callers cannot keep a CPU busy.
const PAUSE_FACTOR: u32 = 4;

/// Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Problems {
    pub(crate) diagnostics: DiagnosticsCollector,
    /// The lock is held during a scan, so that concurrent callers share the next one.
    latest: Arc<Mutex<Option<TimedScan>>>,
}

#[derive(Debug, Clone)]
pub(crate) struct TimedScan {
    pub(crate) scan: Arc<Scan>,
    pub(crate) started: Instant,
    /// The time that the checks have taken.
    pub(crate) cost: Duration,
    pause_until: Instant,
}

impl Problems {
    pub(crate) fn new(diagnostics: DiagnosticsCollector) -> Self {
        Self { diagnostics, latest: Arc::default() }
    }

    /// Returns a recent scan of a state that includes the log entry `applied`, which this node must have applied.
    pub(crate) async fn scan(&self, applied: u64) -> Result<TimedScan, Failure> {
        let requested = Instant::now();
        let mut latest = Arc::clone(&self.latest).lock_owned().await;
        if let Some(latest) = &*latest {
            let inputs = &latest.scan.inputs;
            let is_recent = requested < latest.started + MAX_SCAN_AGE;
            if is_recent && inputs.state.applied() >= applied && inputs.quorum == self.has_quorum() {
                return Ok(latest.clone());
            }
            sleep_until(latest.pause_until).await;
        }
        let started = Instant::now();
        let (health, diagnostics) = tokio::join!(self.diagnostics.group.health_of_all(), self.diagnostics.collect());
        let problems = self.clone();
        // The lock moves into the blocking task, which keeps running if the caller disconnects.
        let task = spawn_blocking(move || {
            let checks_started = Instant::now();
            let scan = Arc::new(run_checks(problems.complete(Inputs { health, diagnostics, ..Inputs::default() })));
            let cost = checks_started.elapsed();
            let pause_until = Instant::now() + (cost * PAUSE_FACTOR).min(MAX_SCAN_AGE);
            latest.insert(TimedScan { scan, started, cost, pause_until }).clone()
        });
        task.await.map_err(|error| Failure::new(Code::Internal, error.to_string()))
    }

    /// Adds what this node knows to the reports of all control nodes.
    fn complete(&self, reports: Inputs) -> Inputs {
        let node = &self.diagnostics;
        let (state, raft) = (node.group.state(), node.group.status());
        let mut worker_states: HashMap<_, _> =
            state.nodes().workers().filter_map(|worker| Some((worker.id, node.node_state(&state, worker)?))).collect();
        for worker in reports.reports().flat_map(|(_, report)| &report.awaited) {
            worker_states.entry(*worker).and_modify(|known| *known = NodeState::Connecting);
        }
        Inputs {
            me: node.me,
            now_ms: now_ms(),
            quorum: self.has_quorum(),
            controls: state
                .nodes()
                .controls()
                .map(|node| &node.id)
                .chain(&raft.voters)
                .chain(&raft.learners)
                .copied()
                .collect(),
            voters: raft.voters,
            worker_states,
            state,
            ..reports
        }
    }

    fn has_quorum(&self) -> bool {
        let group = &self.diagnostics.group;
        group.is_fresh() && group.leadership().borrow().leader.is_some()
    }
}
