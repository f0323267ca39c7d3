//! The results of recent requests by the caller's id, for `longshore outcome` and for retries.
//!
//! Kept in memory and bounded. A request is reported as never received only if this process would remember it, and is then refused.

use super::{Output, Piece};
use longshore_wire::ask::{OutcomeQuery, Part};
use longshore_wire::{Code, Failure, Outcome, RequestId};
use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::mpsc;

/// Results that are kept, their bytes in all, and the bytes of one.
const MAX_RESULTS: usize = 1024;
const MAX_BYTES: usize = 1024 * 1024;
const MAX_REPLY: usize = 64 * 1024;
/// Refused ids are never evicted, so the answer for further ones is "unknown".
const MAX_REFUSED: usize = 4096;

pub(crate) struct Outcomes {
    boot: RequestId,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    /// [`Part::More`] stands for a request that still runs.
    results: HashMap<RequestId, Part>,
    /// The finished ones with their sizes, oldest first.
    finished: VecDeque<(RequestId, usize)>,
    bytes: usize,
    has_evicted: bool,
    refused: HashSet<RequestId>,
}

/// Stores its result when dropped, so a cancelled request does not count as running.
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

    /// Runs `work`, unless the id is known: a retry gets the first result. Commands, whose guards answer, have no id.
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
        let cancelled = Failure::unknown(Code::Unavailable, "the request was stopped before it ended");
        let mut attempt = Attempt { outcomes: self, id, result: Part::Failed(cancelled) };
        let ((sender, mut pieces), mut reply) = (mpsc::channel(1), Vec::new());
        let copying = async {
            while let Some(Piece::Bytes(bytes)) = pieces.recv().await {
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
    /// The first reply to this id, or `None` after marking it as running.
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
                    Failure::new(Code::Forgotten, "the request succeeded, but its reply was too large to keep");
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
    async fn a_cancelled_request_is_unknown_and_one_with_a_long_reply_is_done() {
        let outcomes = Outcomes::new(BOOT);
        tokio::select! {
            biased;
            _ = outcomes.once(Some(RequestId::from_u128(1)), discard(), |_| std::future::pending()) => unreachable!(),
            found = async { find(&outcomes, 1) } => assert_eq!(found, Part::More(Vec::new())),
        }
        assert!(matches!(find(&outcomes, 1), Part::Failed(Failure { outcome: Outcome::Unknown, .. })));
        echo(&outcomes, 2, &vec![0; MAX_REPLY + 1]).await.unwrap();
        assert!(matches!(find(&outcomes, 2), Part::Failed(Failure { outcome: Outcome::Done, .. })));
    }
}
