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
    pub took: Duration,
    /// Details about the peer, such as its certificate. May be empty.
    pub detail: String,
}

/// The stages recorded so far, each with its start time.
type Noted = Vec<(Instant, Stage)>;

tokio::task_local! {
    static NOTED: RefCell<Noted>;
}

/// Runs `dial` and returns its result with the recorded stages. On failure, the last stage is the one that failed.
pub(crate) async fn record<T>(dial: impl Future<Output = T>) -> (T, Vec<Stage>) {
    let traced = async {
        let result = dial.await;
        (result, NOTED.with(RefCell::take))
    };
    let (result, mut noted) = NOTED.scope(RefCell::default(), traced).await;
    let mut end = Instant::now();
    for (began, stage) in noted.iter_mut().rev() {
        stage.took = end.saturating_duration_since(*began);
        end = *began;
    }
    (result, noted.into_iter().map(|(_, stage)| stage).collect())
}

/// Starts a stage, which ends the previous one.
pub(crate) fn begin(name: &'static str) {
    // The task-local is unset outside `record`.
    let _ = NOTED.try_with(|noted| {
        noted.borrow_mut().push((Instant::now(), Stage { name, took: Duration::ZERO, detail: String::new() }));
    });
}

/// Sets the details of the current stage. `text` is called only while recording.
pub(crate) fn detail(text: impl FnOnce() -> String) {
    let _ = NOTED.try_with(|noted| {
        if let Some((_, stage)) = noted.borrow_mut().last_mut() {
            stage.detail = text();
        }
    });
}
