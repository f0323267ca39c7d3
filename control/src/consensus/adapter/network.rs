//! Implements openraft's network traits: Raft messages are sent as requests on the sessions between control nodes.

use super::convert;
use super::linger::{self, COMMIT_LINGER, SPARE_LINGER};
use super::machine_store::Snapshot;
use super::types::{RaftVote, Types};
use crate::consensus::confirm::AdvertisedCommit;
use crate::consensus::messages::{
    self, Append, AppendReply, InstallResult, SnapshotHeader, TransferLeader, TransferReply, VoteMessage, VoteReply,
};
use crate::consensus::reversion::ReversionGuard;
use crate::consensus::snapshot_transfer;
use crate::consensus::snapshot_transfer::RetainedSnapshot;
use crate::peers::Peers;
use futures_util::stream::{Stream, StreamExt as _};
use longshore_storage::{Log, SnapshotFile, Snapshots};
use longshore_wire::peer::SnapshotStream;
use longshore_wire::{Code, Failure, NodeId, class, encode};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{EmptyNode, OptionalSend};
use serde::{Serialize, de::DeserializeOwned};
use std::iter;
use std::time::Duration;
use tokio::time::sleep;

/// Delay before retrying an unreachable node. It is short because checking for a session costs nothing.
const UNREACHABLE_BACKOFF: Duration = Duration::from_millis(200);

/// Creates a [`RaftClient`] for each other member.
#[derive(Debug, Clone)]
pub(in crate::consensus) struct Network {
    pub(in crate::consensus) peers: Peers,
    pub(in crate::consensus) log: Log,
    /// The size of the log beyond which a follower may not delay a purge.
    pub(in crate::consensus) max_log_bytes: usize,
    /// The snapshot that is retained while it is being sent to a follower, so that a retry can resume it.
    pub(in crate::consensus) retained_snapshot: RetainedSnapshot,
    pub(in crate::consensus) snapshots: Snapshots,
    /// The last commit index that was sent to followers.
    pub(in crate::consensus) advertised: AdvertisedCommit,
    pub(in crate::consensus) reversion: ReversionGuard,
}

/// Sends Raft RPCs to one node.
#[derive(Debug)]
pub(in crate::consensus) struct RaftClient {
    network: Network,
    target: NodeId,
}

/// Delay before a snapshot is offered again to a node that lacked the disk space for it.
const NO_SPACE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Timeout for sending and storing entries. It replaces openraft's default, the heartbeat interval, with which entries
/// would be resent forever on a slow link. A dead link closes the session, which also cancels the wait.
const APPEND_TIMEOUT: Duration = Duration::from_secs(10);

type RpcError = RPCError<Types>;

impl RaftNetworkFactory<Types> for Network {
    type Network = RaftClient;

    async fn new_client(&mut self, target: NodeId, _node: &EmptyNode) -> RaftClient {
        RaftClient { network: self.clone(), target }
    }
}

impl RaftClient {
    /// Sends a Raft RPC to the target node and decodes the response. `class` names the kind of RPC.
    async fn send<M: Serialize, A: DeserializeOwned>(
        &self,
        class: &str,
        message: &M,
        timeout: Duration,
    ) -> Result<A, Failure> {
        let reply = self.network.peers.request(self.target, class, messages::pack(message), timeout).await?;
        messages::unpack(&reply)
    }

    /// Checks the local copy of a snapshot that the receiver reported as corrupt.
    async fn is_corrupt(&self, file: &SnapshotFile) -> bool {
        let (snapshots, file) = (self.network.snapshots.clone(), file.clone());
        longshore_spawn::spawn_blocking(move || snapshots.quarantine_if_corrupt(&file)).await.unwrap_or(false)
    }

    /// Sends a vote or pre-vote request, depending on `class`.
    async fn request_vote(
        &self,
        class: &str,
        request: &VoteRequest<Types>,
        option: &RPCOption,
    ) -> Result<VoteResponse<Types>, RpcError> {
        let message = VoteMessage {
            candidate: convert::to_stored_vote(&request.vote),
            last: request.last_log_id.as_ref().map(convert::to_position),
            leader_transfer: request.leadership_transfer_from.is_some(),
            stored: self.network.reversion.stored_by(self.target),
        };
        self.network
            .reversion
            .check_candidate(message.candidate.term, message.last)
            .map_err(|error| rpc_error(&error))?;
        let reply: VoteReply =
            self.send(class, &message, option.hard_ttl()).await.map_err(|error| rpc_error(&error))?;
        let last = reply.last.map(convert::to_log_id);
        Ok(VoteResponse::new(convert::to_raft_vote(reply.vote), last, reply.granted))
    }
}

/// Maps a failure to openraft's retry policy: retry immediately after a timeout, and back off if there is no session
/// or the request was rejected.
fn rpc_error(failure: &Failure) -> RpcError {
    match failure.code {
        Code::Timeout => RPCError::Network(NetworkError::new(failure)),
        _ => RPCError::Unreachable(Unreachable::new(failure)),
    }
}

impl RaftNetworkV2<Types> for RaftClient {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RpcError> {
        // openraft purges nothing while a stream is behind the purge. After an error it does, and sends a snapshot.
        let Network { log, max_log_bytes, retained_snapshot, .. } = &self.network;
        if rpc.entries.first().is_some_and(|first| first.log_id.index <= retained_snapshot.purge_index())
            && log.bytes_after(None) > *max_log_bytes
        {
            return Err(rpc_error(&Failure::new(Code::Unavailable, "the follower is too far behind")));
        }
        if let Some(committed) = &rpc.leader_commit {
            self.network.advertised.record(committed.index);
        }
        let timeout = if rpc.entries.is_empty() { option.hard_ttl() } else { APPEND_TIMEOUT };
        let last = rpc.last_log_id();
        let append = Append {
            leader: convert::to_stored_vote(&rpc.vote),
            previous: rpc.prev_log_id.as_ref().map(convert::to_position),
            entries: rpc.entries.into_iter().map(convert::to_stored_entry).collect(),
            committed: rpc.leader_commit.as_ref().map(convert::to_position),
            stored: self.network.reversion.stored_by(self.target),
        };
        let reply = self.send(class::RAFT_APPEND, &append, timeout).await.map_err(|error| rpc_error(&error))?;
        match (reply, rpc.prev_log_id) {
            (AppendReply::All, _) => Ok(Ok(last)),
            (AppendReply::UpTo(position), _) => Ok(Ok(position.map(convert::to_log_id))),
            (AppendReply::HigherVote(vote), _) => Ok(Err(AppendError::HigherVote(convert::to_raft_vote(vote)))),
            (AppendReply::Conflict, Some(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            (AppendReply::Conflict, None) => {
                Err(rpc_error(&Failure::new(Code::Internal, "the follower reported a conflict before the first entry")))
            }
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let (log, advertised) = (self.network.log.clone(), self.network.advertised.clone());
        let requests = linger::merge_commits(input, advertised.clone(), COMMIT_LINGER);
        Box::pin(async move {
            let responses = stream_append_sequential(self, requests, option).await?;
            let committed = move || log.committed().map(|position| position.index);
            Ok(linger::pace_spare_follower(responses, committed, advertised, SPARE_LINGER).boxed())
        })
    }

    async fn vote(&mut self, rpc: VoteRequest<Types>, option: RPCOption) -> Result<VoteResponse<Types>, RpcError> {
        self.request_vote(class::RAFT_VOTE, &rpc, &option).await
    }

    async fn pre_vote(&mut self, rpc: VoteRequest<Types>, option: RPCOption) -> Result<VoteResponse<Types>, RpcError> {
        self.request_vote(class::RAFT_PRE_VOTE, &rpc, &option).await
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RpcError> {
        let request = TransferLeader {
            leader: convert::to_stored_vote(rpc.from_leader()),
            successor: *rpc.to_node_id(),
            last: rpc.last_log_id().map(convert::to_position),
        };
        let reply =
            self.send(class::RAFT_TRANSFER, &request, option.hard_ttl()).await.map_err(|error| rpc_error(&error))?;
        Ok(match reply {
            TransferReply::Accepted => Ok(()),
            TransferReply::HigherVote(vote) => Err(TransferLeaderError::VoteChanged {
                expected: *rpc.from_leader(),
                actual: convert::to_raft_vote(vote),
            }),
            TransferReply::LogTooShort(last) => Err(TransferLeaderError::LogNotFlushed {
                expected: rpc.last_log_id().copied(),
                actual: last.map(convert::to_log_id),
            }),
        })
    }

    async fn full_snapshot(
        &mut self,
        vote: RaftVote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let head = SnapshotHeader {
            leader: convert::to_stored_vote(&vote),
            meta: convert::to_stored_snapshot_meta(&snapshot.meta),
        };
        let unreachable = |failure: &Failure| StreamingError::Unreachable(Unreachable::new(failure));
        let head = messages::pack(&head);
        let file = &snapshot.snapshot;
        let open = encode(&SnapshotStream { head, size: file.size, stamp: file.modified_nanos() });
        let send_guard = self.network.retained_snapshot.start_transfer(file);
        if let Some(applied) = file.meta.applied {
            self.network.advertised.record(applied.index);
        }
        let opened = self.network.peers.open(self.target, class::RAFT_SNAPSHOT, open).await;
        let mut stream = opened.map_err(|failure| unreachable(&failure))?;
        tracing::info!(peer = %self.target, size = file.size, "sending a snapshot");
        let sent = tokio::select! {
            sent = snapshot_transfer::send(&mut stream, &snapshot) => sent,
            closed = cancel => {
                stream.reset(Failure::new(Code::Unavailable, "the leader cancelled the snapshot transfer"));
                return Err(closed.into());
            }
        };
        let reply = sent.map_err(|error| StreamingError::Network(NetworkError::new(&error)))?;
        let installed = messages::unpack::<InstallResult>(&reply).and_then(|installed| installed);
        if installed.as_ref().is_err_and(|failure| failure.code == Code::NoSpace) {
            sleep(NO_SPACE_RETRY_DELAY).await;
        }
        if installed.as_ref().is_err_and(|failure| failure.code == Code::Corrupt) && self.is_corrupt(file).await {
            send_guard.discard();
        }
        let vote = installed.map_err(|failure| unreachable(&failure))?;
        Ok(SnapshotResponse { vote: convert::to_raft_vote(vote) })
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(iter::repeat(UNREACHABLE_BACKOFF)))
    }
}
