//! The results of recent requests, keyed by the caller's request id, for `longshore outcome` and for retries.
//!
//! The table is in memory and bounded. A request is reported as never received only if this process would still have a
//! record of it. If such a request arrives later, it is rejected.

use super::{Output, Piece};
use longshore_wire::ask::{OutcomeQuery, Part};
use longshore_wire::{Code, Failure, Outcome, RequestId};
use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::mpsc;

/// Limit for the number of retained results.
const MAX_RESULTS: usize = 1024;
/// Limit for the total size of retained results.
const MAX_BYTES: usize = 1024 * 1024;
/// Larger replies are not retained.
const MAX_REPLY: usize = 64 * 1024;
/// Rejected ids are never evicted, so beyond this limit the outcome of an unseen id is reported as unknown.
const MAX_REFUSED: usize = 4096;

pub(crate) struct Outcomes {
    boot: RequestId,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    /// [`Part::More`] marks a request that is still running.
    results: HashMap<RequestId, Part>,
    /// The ids and result sizes of finished requests, oldest first.
    finished: VecDeque<(RequestId, usize)>,
    bytes: usize,
    has_evicted: bool,
    refused: HashSet<RequestId>,
}

/// Stores a request's result when dropped, so that a cancelled request does not appear to be running.
struct Attempt<'a> {
    outcomes: &'a Outcomes,
    id: RequestId,
    result: Part,
}

impl Outcomes {
    pub(crate) fn new(boot: RequestId) -> Self {
        Self { boot, table: Mutex::default() }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `work` at most once per id; a retry gets the first result. `exec` requests have no id, because their guards
    /// produce the response.
    pub(crate) async fn once<F: Future<Output = Result<(), Failure>>>(
        &self,
        id: Option<RequestId>,
        output: Output,
        work: impl FnOnce(Output) -> F,
    ) -> Result<(), Failure> {
        let Some(id) = id else { return work(output).await };
        let first = self.table().begin(id)?;
        if let Some(reply) = first {
            output.write(&reply).await;
            return Ok(());
        }
        let cancelled = Failure::unknown(Code::Unavailable, "the request was stopped before it finished");
        let mut attempt = Attempt { outcomes: self, id, result: Part::Failed(cancelled) };
        let (sender, mut chunks) = mpsc::channel(1);
        let mut reply = Vec::new();
        let copying = async {
            while let Some(Piece::Bytes(bytes)) = chunks.recv().await {
                if reply.len() <= MAX_REPLY {
                    reply.extend_from_slice(&bytes);
                }
                output.piece(bytes).await;
            }
        };
        let (result, ()) = tokio::join!(work(Output { job: output.job, pieces: sender }), copying);
        attempt.finish(&result, reply);
        result
    }

    pub(crate) fn find(&self, OutcomeQuery { id, boot }: OutcomeQuery) -> Part {
        let mut table = self.table();
        if let Some(result) = table.results.get(&id) {
            return result.clone();
        }
        if boot == Some(self.boot) && !table.has_evicted && table.refused.len() < MAX_REFUSED {
            table.refused.insert(id);
        }
        if table.refused.contains(&id) { Part::NeverAsked } else { Part::Forgotten }
    }
}

impl Table {
    /// Returns the stored reply for this id. If the id is new, marks it as running and returns `None`.
    fn begin(&mut self, id: RequestId) -> Result<Option<Vec<u8>>, Failure> {
        match self.results.get(&id) {
            Some(Part::Last(reply)) => Ok(Some(reply.clone())),
            Some(Part::Failed(failure)) => Err(failure.clone()),
            Some(_) => Err(Failure::unknown(Code::Conflict, format!("request {id} is still running"))),
            None if self.refused.contains(&id) => {
                Err(Failure::new(Code::Conflict, format!("request {id} was reported as not done; use a new id")))
            }
            None => {
                self.results.insert(id, Part::More(Vec::new()));
                Ok(None)
            }
        }
    }
}

impl Attempt<'_> {
    fn finish(&mut self, result: &Result<(), Failure>, reply: Vec<u8>) {
        self.result = match result {
            Ok(()) if reply.len() <= MAX_REPLY => Part::Last(reply),
            Ok(()) => {
                let failure =
                    Failure::new(Code::Forgotten, "the request succeeded, but its reply was too large to store");
                Part::Failed(Failure { outcome: Outcome::Done, ..failure })
            }
            Err(failure) => Part::Failed(failure.clone()),
        };
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        let size = match &self.result {
            Part::Last(reply) => reply.len(),
            Part::Failed(failure) => failure.message.len(),
            _ => 0,
        };
        let mut table = self.outcomes.table();
        table.results.insert(self.id, std::mem::replace(&mut self.result, Part::Forgotten));
        table.finished.push_back((self.id, size));
        table.bytes += size;
        while (table.finished.len() > MAX_RESULTS || table.bytes > MAX_BYTES)
            && let Some((oldest, size)) = table.finished.pop_front()
        {
            table.results.remove(&oldest);
            table.bytes -= size;
            table.has_evicted = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOOT: RequestId = RequestId::from_u128(u128::MAX);

    fn discard() -> Output {
        Output { job: BOOT, pieces: mpsc::channel(1).0 }
    }

    async fn echo(outcomes: &Outcomes, id: u128, body: &[u8]) -> Result<(), Failure> {
        let work = |output: Output| async move {
            output.write(body).await;
            Ok(())
        };
        outcomes.once(Some(RequestId::from_u128(id)), discard(), work).await
    }

    fn find(outcomes: &Outcomes, id: u128) -> Part {
        outcomes.find(OutcomeQuery { id: RequestId::from_u128(id), boot: Some(BOOT) })
    }

    #[tokio::test]
    async fn only_a_request_that_never_runs_is_reported_as_not_done() {
        let outcomes = Outcomes::new(BOOT);
        assert_eq!(find(&Outcomes::new(RequestId::default()), 0), Part::Forgotten, "after a restart");
        assert_eq!(find(&outcomes, 0), Part::NeverAsked);
        for id in 1..=MAX_RESULTS as u128 + 1 {
            echo(&outcomes, id, b"first").await.unwrap();
        }
        echo(&outcomes, 2, b"retry").await.unwrap();
        assert_eq!([1, 2].map(|id| find(&outcomes, id)), [Part::Forgotten, Part::Last(b"first".into())]);
        assert_eq!(echo(&outcomes, 0, b"late").await.unwrap_err().outcome, Outcome::NotDone);
    }

    #[tokio::test]
    async fn cancelled_request_is_unknown_and_oversized_reply_is_done() {
        let outcomes = Outcomes::new(BOOT);
        tokio::select! {
            biased;
            _ = outcomes.once(Some(RequestId::from_u128(1)), discard(), |_| std::future::pending()) => unreachable!(),
            part = async { find(&outcomes, 1) } => assert_eq!(part, Part::More(Vec::new())),
        }
        assert!(matches!(find(&outcomes, 1), Part::Failed(Failure { outcome: Outcome::Unknown, .. })));
        echo(&outcomes, 2, &vec![0; MAX_REPLY + 1]).await.unwrap();
        assert!(matches!(find(&outcomes, 2), Part::Failed(Failure { outcome: Outcome::Done, .. })));
    }
}
