//! Routes proposals and reads to the leader, which may be this node.

use super::adapter::convert;
use super::adapter::types::Batch;
use super::confirm::{self, ResponsiveVoters};
use super::disk_guard;
use super::engine::{Engine, no_quorum_failure};
use super::messages;
use super::status::Leadership;
use bytes::Bytes;
use longshore_state::Outcome;
use longshore_wire::peer::{ReadIndex, ReadIndexRequest};
use longshore_wire::{Code, Failure, NodeId, class, decode, encode};
use openraft::ReadPolicy;
use openraft::errors::{ClientWriteError, LinearizableReadError, RaftError};
use openraft::impls::ProgressResponder;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Delay between attempts, during which this node may learn of a new leader.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Timeout for one read index request. The request has no side effects, so it is safe to retry.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);

/// Commits a batch. Retries with the same bytes until the deadline; the state machine applies each request only once.
pub(super) async fn commit(engine: &Engine, batch: Bytes, deadline: Instant) -> Result<Vec<Outcome>, Failure> {
    let mut is_unknown = false;
    loop {
        let attempt = match engine.wait_for_leader(deadline).await {
            Ok(leadership) => tokio::select! {
                biased;
                outcomes = try_commit(engine, leadership, &batch, deadline) => outcomes,
                () = wait_for_leader_change(engine, leadership) => Err(leader_changed_failure()),
            },
            Err(failure) => Err(failure),
        };
        let mut failure = match attempt {
            Ok(outcomes) => return Ok(outcomes),
            Err(failure) => failure,
        };
        is_unknown |= failure.outcome != longshore_wire::Outcome::NotDone;
        if !is_retryable(&failure) || Instant::now() + RETRY_DELAY >= deadline {
            if is_unknown {
                failure.outcome = longshore_wire::Outcome::Unknown;
            }
            return Err(failure);
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Makes one attempt to commit a batch: locally on the leader, otherwise by forwarding it to the leader.
async fn try_commit(
    engine: &Engine,
    leadership: Leadership,
    batch: &Bytes,
    deadline: Instant,
) -> Result<Vec<Outcome>, Failure> {
    match leadership.leader {
        Some(leader) if !leadership.is_leader => forward_to_leader(engine, leader, batch, deadline).await,
        _ => commit_as_leader(engine, None, batch.clone(), deadline).await,
    }
}

/// Resolves when the leader changes or is lost, so that an unresponsive leader does not use up the deadline.
async fn wait_for_leader_change(engine: &Engine, initial: Leadership) {
    let mut leadership = engine.leadership.subscribe();
    let _ =
        leadership.wait_for(|current| current.leader != initial.leader || current.is_leader != initial.is_leader).await;
}

/// Builds the error, with an unknown outcome, for a request during which the leader changed.
fn leader_changed_failure() -> Failure {
    Failure::unknown(Code::NoQuorum, "the Raft leader changed while the request was in progress")
}

fn is_retryable(failure: &Failure) -> bool {
    matches!(failure.code, Code::NoQuorum | Code::Unavailable | Code::Timeout | Code::Busy)
}

/// Commits a batch if this node is the leader. If `term` is given, it must be the leader of that term.
pub(super) async fn commit_as_leader(
    engine: &Engine,
    term: Option<u64>,
    batch: Bytes,
    deadline: Instant,
) -> Result<Vec<Outcome>, Failure> {
    disk_guard::admit_as_leader(engine, &batch)?;
    let (responder, written) = ProgressResponder::complete_only();
    let mut request = engine.raft.write(Batch(batch)).responder(responder);
    if let Some(term) = term {
        request = request.with_leader(convert::leader_id(term, engine.node));
    }
    let writing = async {
        request.await.map_err(|fatal| Failure::unknown(Code::Internal, fatal.to_string()))?;
        written.await.map_err(|_| Failure::unknown(Code::Unavailable, "this control node is stopping"))
    };
    match timeout_at(deadline, writing).await {
        Ok(Ok(Ok(written))) => Ok(written.data.0),
        Ok(Ok(Err(ClientWriteError::ForwardToLeader(_)))) => Err(not_leader_failure()),
        Ok(Ok(Err(ClientWriteError::LogEntryDiscarded(_)))) => Err(leader_changed_failure()),
        Ok(Ok(Err(error))) => Err(Failure::new(Code::Internal, error.to_string())),
        Ok(Err(failure)) => Err(failure),
        Err(_) => Err(Failure::unknown(
            Code::NoQuorum,
            "timed out waiting for a majority of the Raft voters to confirm the write; see `longshore cluster status`",
        )),
    }
}

async fn forward_to_leader(
    engine: &Engine,
    leader: NodeId,
    batch: &Bytes,
    deadline: Instant,
) -> Result<Vec<Outcome>, Failure> {
    let remaining = deadline.saturating_duration_since(Instant::now());
    let reply = engine.peers.request(leader, class::RAFT_PROPOSE, batch.clone(), remaining).await?;
    messages::unpack(&reply).map_err(|failure| Failure::unknown(failure.code, failure.message))
}

/// Obtains a read index (Raft §6.4). A node that has applied it can serve any read that started before this call.
pub(super) async fn read_index(
    engine: &Engine,
    responsive: &mut ResponsiveVoters,
    deadline: Instant,
) -> Result<Option<u64>, Failure> {
    loop {
        let attempt = match engine.wait_for_leader(deadline).await {
            Ok(leadership) if leadership.is_leader => local_read_index(engine, responsive).await,
            Ok(leadership) => request_read_index(engine, leadership.leader.unwrap_or(engine.node)).await,
            Err(failure) => Err(failure),
        };
        match attempt {
            Ok(index) => return Ok(index),
            // A read changes nothing, so its outcome is never unknown.
            Err(failure) if !is_retryable(&failure) || Instant::now() + RETRY_DELAY >= deadline => {
                return Err(Failure::new(failure.code, failure.message));
            }
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
}

/// Obtains the read index on the leader by querying a majority. The leader lease is never used: a leadership transfer,
/// or a restarted voter of an older release, can elect another node before the lease ends.
async fn local_read_index(engine: &Engine, responsive: &mut ResponsiveVoters) -> Result<Option<u64>, Failure> {
    if let Some(index) = confirm::read_index(engine, responsive).await {
        return Ok(Some(index));
    }
    match timeout(READ_INDEX_TIMEOUT, engine.raft.get_read_log_id(ReadPolicy::ReadIndex)).await {
        Ok(Ok((read, _))) => Ok(Some(read.index())),
        Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_)))) => Err(not_leader_failure()),
        Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) | Err(_) => Err(no_quorum_failure()),
        Ok(Err(RaftError::Fatal(fatal))) => Err(Failure::new(Code::Internal, fatal.to_string())),
    }
}

async fn request_read_index(engine: &Engine, leader: NodeId) -> Result<Option<u64>, Failure> {
    let request = ReadIndexRequest { last_read_age_ms: engine.read_age_ms() };
    let reply = engine.peers.request(leader, class::RAFT_READ_INDEX, encode(&request), READ_INDEX_TIMEOUT).await?;
    let read: ReadIndex = decode(&reply).map_err(|error| Failure::new(Code::Unsupported, error.to_string()))?;
    Ok(read.index)
}

pub(super) fn not_leader_failure() -> Failure {
    Failure::new(Code::Unavailable, "this control node is not the leader")
}
