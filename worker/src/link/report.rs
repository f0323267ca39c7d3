//! Sends reports to the owner: a full report first, then only changes.

use crate::log_index::LogIndex;
use crate::status::Status;
use crate::tasks::archives::Archives;
use longshore_transport::Session;
use longshore_wire::heartbeat::ReportChanges;
use longshore_wire::task::TaskStatus;
use longshore_wire::worker::{Report, ReportReply};
use longshore_wire::{Code, DecodeError, Digest, Failure, ShortId, class, decode, encode};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// Changes within this window are sent as one report, because a starting task passes through several states.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(50);
/// The delay before a failed report is sent again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// A report that the owner has acknowledged, with the number that it assigned. Changes are computed against it.
type BaseReport = (u64, Report);

/// Builds reports and sends them to the owner.
#[derive(Clone)]
pub(crate) struct Reporter {
    /// The worker's lifecycle state.
    status: watch::Receiver<Status>,
    tasks: watch::Receiver<Vec<TaskStatus>>,
    /// The digests of the archives in the worker's cache.
    archives: watch::Receiver<BTreeSet<Digest>>,
    /// The latest Raft log index, which each response from the owner updates.
    log_index: LogIndex,
    /// Signaled when the owner requests a report.
    report_requested: watch::Sender<()>,
    /// Other workers that have the same name as this one, as last logged.
    same_name: Arc<Mutex<Vec<ShortId>>>,
}

impl Reporter {
    /// Creates a reporter for the worker's state, tasks and archives. Every response updates `log_index`.
    pub(crate) fn new(
        status: watch::Receiver<Status>,
        tasks: watch::Receiver<Vec<TaskStatus>>,
        archives: &Archives,
        log_index: LogIndex,
    ) -> Self {
        Self {
            status,
            tasks,
            archives: archives.cached(),
            log_index,
            report_requested: watch::Sender::new(()),
            same_name: Arc::default(),
        }
    }

    /// Builds a full report of the current state.
    pub(super) fn build_report(&self) -> Report {
        let tasks = self.tasks.borrow().clone();
        let archives = self.archives.borrow().iter().copied().collect();
        Report { state: self.status.borrow().reported_state(!tasks.is_empty()), tasks, archives }
    }

    /// Triggers a report even if nothing has changed.
    pub(super) fn request_report(&self) {
        self.report_requested.send_replace(());
    }

    /// Records the log index and the name conflicts that the owner includes in every response.
    pub(super) fn record_response(&self, log_index: u64, same_name: Vec<ShortId>) {
        self.log_index.record(log_index);
        let mut logged = self.same_name.lock().unwrap_or_else(PoisonError::into_inner);
        if *logged != same_name {
            warn_about_name_conflict(&same_name);
            *logged = same_name;
        }
    }

    /// Sends one full report.
    ///
    /// # Errors
    /// Fails if the owner does not acknowledge the report.
    pub(crate) async fn send(&self, session: &Session) -> Result<(), Failure> {
        self.send_since(session, None).await.map(drop)
    }

    /// Sends the changes since `base`, or a full report without one. Returns the next base if the owner supports
    /// changes.
    async fn send_since(&self, session: &Session, base: Option<BaseReport>) -> Result<Option<BaseReport>, Failure> {
        let report = self.build_report();
        let (class, body) = match base {
            Some((number, previous)) => (class::CHANGES, encode(&ReportChanges::between(number, &previous, &report))),
            None => (class::REPORT, encode(&report)),
        };
        let reply = session.request(class, body, REPORT_TIMEOUT).await?;
        let decode_failure = |error: DecodeError| {
            Failure::unknown(Code::Internal, format!("cannot decode the owner's response: {error}"))
        };
        let ReportReply { index: log_index, same_name, number } = decode(&reply).map_err(decode_failure)?;
        self.record_response(log_index, same_name);
        Ok(number.map(|number| (number, report)))
    }

    /// Sends reports over a session until it closes.
    pub(super) async fn run(mut self, session: Session) {
        // The report inside the attach may predate the latest change.
        self.status.mark_changed();
        let mut delay: Option<Duration> = None;
        let mut base = None;
        let mut report_requested = self.report_requested.subscribe();
        loop {
            tokio::select! {
                _ = session.closed() => return,
                Ok(()) = self.status.changed() => {}
                Ok(()) = self.tasks.changed() => {}
                Ok(()) = self.archives.changed() => {}
                Ok(()) = report_requested.changed() => {}
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
            }
            sleep(DEBOUNCE_DELAY).await;
            self.status.mark_unchanged();
            self.tasks.mark_unchanged();
            self.archives.mark_unchanged();
            report_requested.mark_unchanged();
            // The reported state changes without a signal when the stop notice period expires. Read the remaining time
            // before sending, because it may expire while the report is in flight.
            let notice_remaining = self.status.borrow().notice_remaining();
            delay = match self.send_since(&session, base.take()).await {
                Ok(next) => {
                    base = next;
                    notice_remaining
                }
                // The owner does not have the base report, so send a full report immediately.
                Err(Failure { code: Code::Conflict, .. }) => Some(Duration::ZERO),
                Err(failure) => {
                    tracing::debug!(%failure, "cannot send a report to the owner");
                    Some(RETRY_DELAY)
                }
            };
        }
    }
}

fn warn_about_name_conflict(same_name: &[ShortId]) {
    if same_name.is_empty() {
        return;
    }
    let short_ids = same_name.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    tracing::warn!(
        short_ids,
        "other workers in the cluster have the same name as this one; give each a unique node.name"
    );
}
