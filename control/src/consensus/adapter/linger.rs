//! Reduces messages to followers by delaying those that no writer waits for.
//!
//! A new commit index is piggybacked on the next entries, and a follower that the majority does not need gets its
//! entries in larger batches. So a follower may apply an entry a few milliseconds later than the leader. A read on a
//! follower makes the leader send immediately.

use super::types::Types;
use crate::consensus::confirm::AdvertisedCommit;
use futures_util::stream::{self, Fuse, Stream, StreamExt as _};
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use std::time::Duration;
use tokio::sync::futures::OwnedNotified;
use tokio::time::timeout;

/// How long an append request without entries is delayed in case one with entries follows.
pub(in crate::consensus) const COMMIT_LINGER: Duration = Duration::from_millis(3);
/// The pause for a follower whose last entries were committed without it. If a faster follower fails, one write waits
/// this much longer.
pub(in crate::consensus) const SPARE_LINGER: Duration = Duration::from_millis(4);

/// openraft's `AppendEntries` request.
type Request = AppendEntriesRequest<Types>;
/// The outcome of an append request. On success it has the follower's last entry.
type Response = Result<AppendResult<Types>, RPCError<Types>>;

/// Pauses after each response that acknowledges new entries which are already `committed`. Polling `responses` sends
/// the next request, so that one then has all the entries that were added meanwhile.
///
/// The followers that formed the latest majority never pause, because the commit waited for them.
pub(in crate::consensus) fn pace_spare_follower<'a>(
    responses: impl Stream<Item = Response> + Unpin + Send + 'a,
    committed: impl Fn() -> Option<u64> + Send + 'a,
    advertised: AdvertisedCommit,
    linger: Duration,
) -> impl Stream<Item = Response> + Send + 'a {
    let start = (responses, committed, advertised, None, None);
    stream::unfold(start, move |(mut responses, committed, advertised, before, pause)| async move {
        if let Some(flush_requested) = pause {
            let _ = timeout(linger, flush_requested).await;
        }
        // Subscribe before sending, so that a read during the request cancels the pause after it.
        let flush_requested = advertised.flush_requested();
        let response = responses.next().await?;
        let matched = if let Ok(Ok(Some(last))) = &response { Some(last.index) } else { None };
        let is_spare = before.is_some() && before < matched && matched <= committed();
        Some((response, (responses, committed, advertised, matched, is_spare.then_some(flush_requested))))
    })
}

/// Drops empty append requests that the next request supersedes. The next one has a later commit index, and its
/// response covers both.
pub(in crate::consensus) fn merge_commits<S>(
    input: S,
    advertised: AdvertisedCommit,
    linger: Duration,
) -> impl Stream<Item = Request> + Unpin + Send + 'static
where
    S: Stream<Item = Request> + Unpin + Send + 'static,
{
    let next = move |(mut input, advertised, flush): (Fuse<S>, AdvertisedCommit, OwnedNotified)| async move {
        let first = input.next().await?;
        let request =
            if first.entries.is_empty() { wait_for_entries(first, &mut input, flush, linger).await } else { first };
        // Subscribe before sending, so that a read during this request also flushes the next one.
        let flush = advertised.flush_requested();
        Some((request, (input, advertised, flush)))
    };
    let flush = advertised.flush_requested();
    Box::pin(stream::unfold((input.fuse(), advertised, flush), next))
}

/// Returns the first request with entries, or the latest empty request if none arrives in time.
async fn wait_for_entries(
    mut message: Request,
    input: &mut (impl Stream<Item = Request> + Unpin),
    flush: OwnedNotified,
    linger: Duration,
) -> Request {
    let linger_over = timeout(linger, flush);
    tokio::pin!(linger_over);
    while message.entries.is_empty() {
        tokio::select! {
            biased;
            next = input.next() => match next {
                Some(next) => message = next,
                None => break,
            },
            _ = &mut linger_over => break,
        }
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::adapter::convert;
    use futures_util::FutureExt as _;
    use longshore_storage::{Entry, Payload, Position, Vote};
    use longshore_wire::NodeId;
    use tokio::sync::mpsc;

    /// Returns the log position with this index, in term 1.
    fn position(index: u64) -> Position {
        Position { term: 1, leader: NodeId::from(1), index }
    }

    /// Builds an append request with blank entries at these indexes, and with this commit index.
    fn message(entries: &[u64], committed: u64) -> Request {
        let entry = |index: &u64| convert::to_raft_entry(Entry { position: position(*index), payload: Payload::Blank });
        Request {
            vote: convert::to_raft_vote(Vote { term: 1, node: NodeId::from(1), committed: true }),
            prev_log_id: None,
            entries: entries.iter().map(entry).collect(),
            leader_commit: Some(convert::to_log_id(position(committed))),
        }
    }

    /// Creates a channel of append requests, with its receiver as a stream.
    fn messages() -> (mpsc::Sender<Request>, impl Stream<Item = Request> + Unpin + Send + 'static) {
        let (sender, receiver) = mpsc::channel(8);
        (sender, Box::pin(stream::unfold(receiver, |mut receiver| async { Some((receiver.recv().await?, receiver)) })))
    }

    /// Returns the number of entries and the commit index of an append request.
    fn entry_count_and_commit(request: Option<Request>) -> (usize, u64) {
        let request = request.expect("a message");
        (request.entries.len(), request.leader_commit.expect("a commit").index)
    }

    /// Long enough that it never elapses in these tests.
    const LONG_LINGER: Duration = Duration::from_secs(3600);

    /// Paces a follower that acknowledges these indexes, while the commit index is 5.
    fn paced(matched: &[u64], advertised: &AdvertisedCommit, linger: Duration) -> impl Stream<Item = Response> + Unpin {
        let response = |index: &u64| Ok(Ok(Some(convert::to_log_id(position(*index)))));
        let responses = stream::iter(matched.iter().map(response));
        Box::pin(pace_spare_follower(responses, || Some(5), advertised.clone(), linger))
    }

    /// Counts the responses that arrive without a pause.
    fn count_ready(responses: &mut (impl Stream<Item = Response> + Unpin)) -> usize {
        std::iter::from_fn(|| responses.next().now_or_never().flatten()).count()
    }

    #[tokio::test]
    async fn follower_pauses_only_after_new_entries_that_were_committed_without_it() {
        let advertised = AdvertisedCommit::default();
        let ready = |matched| count_ready(&mut paced(matched, &advertised, LONG_LINGER));
        assert_eq!(ready(&[5, 6, 7, 8]), 4, "the commit waits for this follower");
        assert_eq!(ready(&[5, 5, 5, 6]), 4, "these requests had only a commit index");
        assert_eq!(ready(&[3, 5, 6, 7]), 2);
    }

    #[tokio::test]
    async fn pause_ends_after_the_linger_or_for_a_follower_read() {
        let advertised = AdvertisedCommit::default();
        assert_eq!(paced(&[3, 4, 5, 6], &advertised, SPARE_LINGER).count().await, 4);

        let mut responses = paced(&[3, 5, 6, 7], &advertised, LONG_LINGER);
        assert!(responses.next().await.is_some() && responses.next().await.is_some());
        advertised.request_flush();
        assert_eq!(count_ready(&mut responses), 2);
    }

    #[tokio::test]
    async fn commit_index_is_piggybacked_on_the_next_entries() {
        let (sender, input) = messages();
        let mut merged = merge_commits(input, AdvertisedCommit::default(), LONG_LINGER);
        for request in [message(&[1], 0), message(&[], 1), message(&[], 2), message(&[3], 2), message(&[], 3)] {
            sender.send(request).await.unwrap();
        }
        drop(sender);
        assert_eq!(entry_count_and_commit(merged.next().await), (1, 0));
        assert_eq!(entry_count_and_commit(merged.next().await), (1, 2));
        assert_eq!(entry_count_and_commit(merged.next().await), (0, 3), "the last commit index is still sent");
        assert!(merged.next().await.is_none());
    }

    #[tokio::test]
    async fn commit_index_is_sent_alone_when_the_linger_elapses() {
        let (sender, input) = messages();
        let mut merged = merge_commits(input, AdvertisedCommit::default(), COMMIT_LINGER);
        sender.send(message(&[], 1)).await.unwrap();
        assert_eq!(entry_count_and_commit(merged.next().await), (0, 1));
    }

    #[tokio::test]
    async fn commit_index_is_sent_immediately_for_a_follower_read() {
        let (sender, input) = messages();
        let advertised = AdvertisedCommit::default();
        let mut merged = merge_commits(input, advertised.clone(), LONG_LINGER);
        sender.send(message(&[], 1)).await.unwrap();
        let follower_read = async {
            tokio::task::yield_now().await;
            advertised.request_flush();
        };
        let (request, ()) = tokio::join!(merged.next(), follower_read);
        assert_eq!(entry_count_and_commit(request), (0, 1));

        advertised.request_flush();
        sender.send(message(&[], 2)).await.unwrap();
        let request = merged.next().now_or_never().expect("a read during the previous request flushes too");
        assert_eq!(entry_count_and_commit(request), (0, 2));
    }
}
