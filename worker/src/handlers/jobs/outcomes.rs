//! The results of recent requests, keyed by the caller's request id, for `longshore outcome` and for retries.
//!
//! The table is in memory and bounded. A request is reported as never received only if this process would still have a
//! record of it. If such a request arrives later, it is rejected.

use super::{Chunk, JobOutput};
use longshore_wire::job::{OutcomeQuery, ResponsePart};
use longshore_wire::{Code, Failure, Outcome, RequestId};
use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::mpsc;

/// Limit for the number of retained results.
const MAX_RESULTS: usize = 1024;
/// Limit for the total size of retained results.
const MAX_TOTAL_BYTES: usize = 1024 * 1024;
/// Larger replies are not retained.
const MAX_REPLY_BYTES: usize = 64 * 1024;
/// The maximum number of ids that are recorded as never received. They are never evicted, so beyond this limit the
/// outcome of an unseen id is reported as unknown.
const MAX_REJECTED_IDS: usize = 4096;

/// The results of recent requests, by request id. It deduplicates retries, and serves `longshore outcome`.
pub(crate) struct Outcomes {
    /// Identifies this worker process; changes on every restart.
    boot_id: RequestId,
    table: Mutex<OutcomeTable>,
}

/// The stored results of recent requests, and the ids of requests that must not run anymore.
#[derive(Default)]
struct OutcomeTable {
    /// The stored response of each request. [`ResponsePart::More`] marks a request that is still running.
    results: HashMap<RequestId, ResponsePart>,
    /// The ids and result sizes of finished requests, oldest first.
    finished: VecDeque<(RequestId, usize)>,
    /// The total size of the stored results.
    total_bytes: usize,
    /// Whether any result has been evicted. If so, an unknown id may belong to a request that has run.
    has_evicted: bool,
    /// The ids that were reported as never received. Such a request is rejected if it arrives later.
    rejected: HashSet<RequestId>,
}

/// Stores a request's result when dropped, so that a cancelled request does not appear to be running.
struct ResultGuard<'a> {
    outcomes: &'a Outcomes,
    id: RequestId,
    result: ResponsePart,
}

impl Outcomes {
    pub(crate) fn new(boot_id: RequestId) -> Self {
        Self { boot_id, table: Mutex::default() }
    }

    fn table(&self) -> MutexGuard<'_, OutcomeTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `work` at most once per id; a retry gets the first result. `exec` requests have no id, because their guards
    /// produce the response.
    pub(crate) async fn run_once<F: Future<Output = Result<(), Failure>>>(
        &self,
        id: Option<RequestId>,
        output: JobOutput,
        work: impl FnOnce(JobOutput) -> F,
    ) -> Result<(), Failure> {
        let Some(id) = id else { return work(output).await };
        let cached_reply = self.table().start(id)?;
        if let Some(reply) = cached_reply {
            output.write(&reply).await;
            return Ok(());
        }
        let cancelled = Failure::unknown(Code::Unavailable, "the request was stopped before it finished");
        let mut result_guard = ResultGuard { outcomes: self, id, result: ResponsePart::Failed(cancelled) };
        let (sender, mut chunks) = mpsc::channel(1);
        let mut reply = Vec::new();
        let copying = async {
            while let Some(Chunk::Bytes(bytes)) = chunks.recv().await {
                if reply.len() <= MAX_REPLY_BYTES {
                    reply.extend_from_slice(&bytes);
                }
                output.write_chunk(bytes).await;
            }
        };
        let (result, ()) = tokio::join!(work(JobOutput { job_id: output.job_id, chunks: sender }), copying);
        result_guard.finish(&result, reply);
        result
    }

    /// Looks up a request's result. An id that is reported as never received is rejected from then on.
    pub(crate) fn find(&self, OutcomeQuery { id, boot: boot_id }: OutcomeQuery) -> ResponsePart {
        let mut table = self.table();
        if let Some(result) = table.results.get(&id) {
            return result.clone();
        }
        if boot_id == Some(self.boot_id) && !table.has_evicted && table.rejected.len() < MAX_REJECTED_IDS {
            table.rejected.insert(id);
        }
        if table.rejected.contains(&id) { ResponsePart::NeverReceived } else { ResponsePart::Forgotten }
    }
}

impl OutcomeTable {
    /// Returns the stored reply for this id. If the id is new, marks it as running and returns `None`.
    fn start(&mut self, id: RequestId) -> Result<Option<Vec<u8>>, Failure> {
        match self.results.get(&id) {
            Some(ResponsePart::Last(reply)) => Ok(Some(reply.clone())),
            Some(ResponsePart::Failed(failure)) => Err(failure.clone()),
            Some(_) => Err(Failure::unknown(Code::Conflict, format!("request {id} is still running"))),
            None if self.rejected.contains(&id) => Err(Failure::new(
                Code::Conflict,
                format!(
                    "request {id} is rejected because its outcome was already reported as 'not done'; retry with a new request id"
                ),
            )),
            None => {
                self.results.insert(id, ResponsePart::More(Vec::new()));
                Ok(None)
            }
        }
    }
}

impl ResultGuard<'_> {
    /// Sets the result to store for the request. A reply over `MAX_REPLY_BYTES` is replaced by a failure with the
    /// outcome *done*.
    fn finish(&mut self, result: &Result<(), Failure>, reply: Vec<u8>) {
        self.result = match result {
            Ok(()) if reply.len() <= MAX_REPLY_BYTES => ResponsePart::Last(reply),
            Ok(()) => {
                let failure =
                    Failure::new(Code::Forgotten, "the request succeeded, but its reply was too large to store");
                ResponsePart::Failed(Failure { outcome: Outcome::Done, ..failure })
            }
            Err(failure) => ResponsePart::Failed(failure.clone()),
        };
    }
}

impl Drop for ResultGuard<'_> {
    fn drop(&mut self) {
        let size = match &self.result {
            ResponsePart::Last(reply) => reply.len(),
            ResponsePart::Failed(failure) => failure.message.len(),
            _ => 0,
        };
        let mut table = self.outcomes.table();
        table.results.insert(self.id, std::mem::replace(&mut self.result, ResponsePart::Forgotten));
        table.finished.push_back((self.id, size));
        table.total_bytes += size;
        while (table.finished.len() > MAX_RESULTS || table.total_bytes > MAX_TOTAL_BYTES)
            && let Some((oldest, size)) = table.finished.pop_front()
        {
            table.results.remove(&oldest);
            table.total_bytes -= size;
            table.has_evicted = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The boot id of the worker process under test.
    const BOOT: RequestId = RequestId::from_u128(u128::MAX);

    /// Returns a job output that discards everything written to it.
    fn discarding_output() -> JobOutput {
        JobOutput { job_id: BOOT, chunks: mpsc::channel(1).0 }
    }

    /// Runs a request with this id whose handler replies with `body`.
    async fn echo(outcomes: &Outcomes, id: u128, body: &[u8]) -> Result<(), Failure> {
        let work = |output: JobOutput| async move {
            output.write(body).await;
            Ok(())
        };
        outcomes.run_once(Some(RequestId::from_u128(id)), discarding_output(), work).await
    }

    /// Looks up the stored outcome of the request with this id.
    fn find(outcomes: &Outcomes, id: u128) -> ResponsePart {
        outcomes.find(OutcomeQuery { id: RequestId::from_u128(id), boot: Some(BOOT) })
    }

    #[tokio::test]
    async fn only_a_request_that_never_runs_is_reported_as_not_done() {
        let outcomes = Outcomes::new(BOOT);
        assert_eq!(find(&Outcomes::new(RequestId::default()), 0), ResponsePart::Forgotten, "after a restart");
        assert_eq!(find(&outcomes, 0), ResponsePart::NeverReceived);
        for id in 1..=MAX_RESULTS as u128 + 1 {
            echo(&outcomes, id, b"first").await.unwrap();
        }
        echo(&outcomes, 2, b"retry").await.unwrap();
        assert_eq!(
            [1, 2].map(|id| find(&outcomes, id)),
            [ResponsePart::Forgotten, ResponsePart::Last(b"first".into())]
        );
        assert_eq!(echo(&outcomes, 0, b"late").await.unwrap_err().outcome, Outcome::NotDone);
    }

    #[tokio::test]
    async fn cancelled_request_is_unknown_and_oversized_reply_is_done() {
        let outcomes = Outcomes::new(BOOT);
        tokio::select! {
            biased;
            _ = outcomes.run_once(Some(RequestId::from_u128(1)), discarding_output(), |_| std::future::pending()) => unreachable!(),
            part = async { find(&outcomes, 1) } => assert_eq!(part, ResponsePart::More(Vec::new())),
        }
        assert!(matches!(find(&outcomes, 1), ResponsePart::Failed(Failure { outcome: Outcome::Unknown, .. })));
        echo(&outcomes, 2, &vec![0; MAX_REPLY_BYTES + 1]).await.unwrap();
        assert!(matches!(find(&outcomes, 2), ResponsePart::Failed(Failure { outcome: Outcome::Done, .. })));
    }
}
