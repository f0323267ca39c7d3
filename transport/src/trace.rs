//! Records the stages of a dial (TCP, TLS, WebSocket), for `longshore doctor`.
//!
//! Every dial reports its stages here. Outside [`record`], as in a running node, the reports are discarded.

use std::cell::RefCell;
use std::time::{Duration, Instant};

/// One stage of a dial.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stage {
    /// The name of the stage, for example `TLS`.
    pub name: &'static str,
    pub duration: Duration,
    /// Details about the peer, such as its certificate. May be empty.
    pub detail: String,
}

/// The stages recorded so far, each with its start time.
type StageLog = Vec<(Instant, Stage)>;

tokio::task_local! {
    static STAGES: RefCell<StageLog>;
}

/// Runs `dial` and returns its result with the recorded stages. On failure, the last stage is the one that failed.
pub(crate) async fn record<T>(dial: impl Future<Output = T>) -> (T, Vec<Stage>) {
    let traced = async {
        let result = dial.await;
        (result, STAGES.with(RefCell::take))
    };
    let (result, mut stages) = STAGES.scope(RefCell::default(), traced).await;
    let mut end = Instant::now();
    for (started, stage) in stages.iter_mut().rev() {
        stage.duration = end.saturating_duration_since(*started);
        end = *started;
    }
    (result, stages.into_iter().map(|(_, stage)| stage).collect())
}

/// Starts a stage, which ends the previous one.
pub(crate) fn start_stage(name: &'static str) {
    // The task-local is unset outside `record`.
    let _ = STAGES.try_with(|stages| {
        stages.borrow_mut().push((Instant::now(), Stage { name, duration: Duration::ZERO, detail: String::new() }));
    });
}

/// Sets the details of the current stage. `text` is called only while recording.
pub(crate) fn set_detail(text: impl FnOnce() -> String) {
    let _ = STAGES.try_with(|stages| {
        if let Some((_, stage)) = stages.borrow_mut().last_mut() {
            stage.detail = text();
        }
    });
}
