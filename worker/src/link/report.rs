//! Reports to the owner: everything at first, then what has changed. An owner without heartbeats gets everything, every 10 s.

use crate::log_index::LogIndex;
use crate::status::Status;
use crate::tasks::archives::Archives;
use longshore_transport::Session;
use longshore_wire::heartbeat::ReportChanges;
use longshore_wire::level::HEARTBEATS;
use longshore_wire::task::TaskStatus;
use longshore_wire::worker::{Report, ReportReply};
use longshore_wire::{Code, DecodeError, Digest, Failure, ShortId, class, decode, encode};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// Changes within this time make one report: a task that starts goes through several states.
const GATHER: Duration = Duration::from_millis(50);
/// Longest time without a report to an owner that knows no heartbeats.
const INTERVAL: Duration = Duration::from_secs(10);
/// Pause before a failed report is repeated.
const RETRY: Duration = Duration::from_secs(1);
/// Time for the owner to take a report.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A report that the owner has, and its number there.
type Base = (u64, Report);

/// Makes the reports.
#[derive(Clone)]
pub(crate) struct Reporter {
    status: watch::Receiver<Status>,
    tasks: watch::Receiver<Vec<TaskStatus>>,
    archives: watch::Receiver<BTreeSet<Digest>>,
    index: LogIndex,
    /// Changes when the owner asks for a report.
    wanted: watch::Sender<()>,
    /// The other workers with the name of this one, as last logged.
    same_name: Arc<Mutex<Vec<ShortId>>>,
}

impl Reporter {
    /// Reports the worker's state, its tasks and its archives. Each answer brings a log `index`.
    pub(crate) fn new(
        status: watch::Receiver<Status>,
        tasks: watch::Receiver<Vec<TaskStatus>>,
        archives: &Archives,
        index: LogIndex,
    ) -> Self {
        Self {
            status,
            tasks,
            archives: archives.held(),
            index,
            wanted: watch::Sender::new(()),
            same_name: Arc::default(),
        }
    }

    /// The present state.
    pub(super) fn report(&self) -> Report {
        let (tasks, archives) = (self.tasks.borrow().clone(), self.archives.borrow().iter().copied().collect());
        Report { state: self.status.borrow().reported(!tasks.is_empty()), tasks, archives }
    }

    /// Makes the next report leave though nothing has changed.
    pub(super) fn report_soon(&self) {
        self.wanted.send_replace(());
    }

    /// Takes what the owner says in each answer.
    pub(super) fn note_answer(&self, index: u64, same_name: Vec<ShortId>) {
        self.index.note(index);
        let mut known = self.same_name.lock().unwrap_or_else(PoisonError::into_inner);
        if *known != same_name {
            warn_of(&same_name);
            *known = same_name;
        }
    }

    /// Sends one full report.
    ///
    /// # Errors
    /// Why the owner did not take it.
    pub(crate) async fn send(&self, session: &Session) -> Result<(), Failure> {
        self.send_after(session, None).await.map(drop)
    }

    /// Sends the changes since a numbered report, or everything. Returns the base of the next changes, if the owner offers one.
    async fn send_after(&self, session: &Session, base: Option<Base>) -> Result<Option<Base>, Failure> {
        let report = self.report();
        let (class, body) = match base {
            Some((number, before)) => (class::CHANGES, encode(&ReportChanges::between(number, &before, &report))),
            None => (class::REPORT, encode(&report)),
        };
        let reply = session.request(class, body, TIMEOUT).await?;
        let wrong = |error: DecodeError| Failure::unknown(Code::Internal, format!("the owner's answer: {error}"));
        let ReportReply { index, same_name, number } = decode(&reply).map_err(wrong)?;
        self.note_answer(index, same_name);
        Ok(number.map(|number| (number, report)))
    }

    /// Reports over a session until it ends. The owner knows this feature level.
    pub(super) async fn run(mut self, session: Session, level: u32) {
        // The report in the attach may be older than the last change.
        self.status.mark_changed();
        let interval = (level < HEARTBEATS).then_some(INTERVAL);
        let (mut pause, mut base, mut wanted) = (interval, None, self.wanted.subscribe());
        loop {
            tokio::select! {
                _ = session.closed() => return,
                Ok(()) = self.status.changed() => {}
                Ok(()) = self.tasks.changed() => {}
                Ok(()) = self.archives.changed() => {}
                Ok(()) = wanted.changed() => {}
                () = sleep(pause.unwrap_or_default()), if pause.is_some() => {}
            }
            sleep(GATHER).await;
            self.status.mark_unchanged();
            self.tasks.mark_unchanged();
            self.archives.mark_unchanged();
            wanted.mark_unchanged();
            // The state changes by itself once the tasks have been told. Read first: that may happen while the report travels.
            let notice = self.status.borrow().notice();
            pause = match self.send_after(&session, base.take()).await {
                Ok(next) => {
                    base = next;
                    notice.or(interval)
                }
                // The owner lacks the base, and takes a full report at once.
                Err(Failure { code: Code::Conflict, .. }) => Some(Duration::ZERO),
                Err(failure) => {
                    tracing::debug!(%failure, "the owner did not take a report");
                    Some(RETRY)
                }
            };
        }
    }
}

fn warn_of(same_name: &[ShortId]) {
    if same_name.is_empty() {
        return;
    }
    let short_ids = same_name.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    tracing::warn!(short_ids, "other workers of the cluster have the name of this one; give each its own node.name");
}
