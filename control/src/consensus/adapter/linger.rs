//! Reduces messages to followers by piggybacking a new commit index on the next entries, if any arrive within
//! [`COMMIT_LINGER`].
//!
//! Under load this adds no latency, because entries arrive continuously. Otherwise followers apply an entry up to
//! [`COMMIT_LINGER`] later than the leader. Writers do not wait for that, and a read on a follower makes the leader
//! send immediately.

use super::types::Types;
use crate::consensus::confirm::AdvertisedCommit;
use futures_util::stream::{self, Fuse, Stream, StreamExt as _};
use openraft::raft::AppendEntriesRequest;
use std::time::Duration;
use tokio::time::sleep;

/// How long an append request without entries is delayed in case one with entries follows.
pub(in crate::consensus) const COMMIT_LINGER: Duration = Duration::from_millis(1);

/// openraft's `AppendEntries` request.
type Request = AppendEntriesRequest<Types>;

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
    let next = move |(mut input, advertised): (Fuse<S>, AdvertisedCommit)| async move {
        let first = input.next().await?;
        let request = if first.entries.is_empty() {
            wait_for_entries(first, &mut input, &advertised, linger).await
        } else {
            first
        };
        Some((request, (input, advertised)))
    };
    Box::pin(stream::unfold((input.fuse(), advertised), next))
}

/// Returns the first request with entries, or the latest empty request if none arrives in time.
async fn wait_for_entries(
    mut message: Request,
    input: &mut (impl Stream<Item = Request> + Unpin),
    advertised: &AdvertisedCommit,
    linger: Duration,
) -> Request {
    let linger_over = async {
        tokio::select! {
            () = sleep(linger) => (),
            () = advertised.flush_requested() => (),
        }
    };
    tokio::pin!(linger_over);
    while message.entries.is_empty() {
        tokio::select! {
            biased;
            next = input.next() => match next {
                Some(next) => message = next,
                None => break,
            },
            () = &mut linger_over => break,
        }
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::adapter::convert;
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
    }
}
