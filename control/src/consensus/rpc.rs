//! Handles Raft requests from other control nodes.

use super::adapter::convert;
use super::adapter::machine_store::Snapshot;
use super::adapter::types::Types;
use super::confirm;
use super::disk_guard::space_priority;
use super::forward::not_leader_failure;
use super::group::Group;
use super::join;
use super::messages::{
    self, Append, AppendReply, InstallResult, SnapshotHeader, TransferLeader, TransferReply, VoteMessage, VoteReply,
};
use super::proposals;
use super::reversion;
use super::snapshot_transfer::{self, IncomingSnapshot};
use bytes::Bytes;
use longshore_state::SpacePriority;
use longshore_storage::{Entry, Payload, SnapshotFile, SpaceLevel};
use longshore_transport::{Head, Request, Session, SessionHandler, Stream};
use longshore_wire::peer::{ConfirmLeaderReply, ConfirmLeaderRequest, ReadIndex, ReadIndexRequest, SnapshotStream};
use longshore_wire::{Code, Failure, NodeId, class, decode, encode};
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderError, TransferLeaderRequest, VoteRequest};
use std::fmt;

impl SessionHandler for Group {
    fn request(&self, session: &Session, request: Request) {
        match request.class.as_str() {
            class::RAFT_CONFIRM => {
                let reply =
                    decode::<ConfirmLeaderRequest>(&request.body).map(|query| self.handle_confirm(query).into());
                request.reply(reply.map_err(|error| Failure::new(Code::Unsupported, error.to_string())));
            }
            class::RAFT_PROPOSE => {
                let group = self.clone();
                let body = request.body.clone();
                request.spawn(async move { group.handle_proposals(&body).await.map(Bytes::from) });
            }
            _ => {
                let group = self.clone();
                let from = session.peer().node;
                let class = request.class.clone();
                let body = request.body.clone();
                request.spawn(async move { group.handle_request(from, &class, &body).await.map(Bytes::from) });
            }
        }
    }

    fn open(&self, session: &Session, head: Head<'_>, body: Bytes, stream: Stream) {
        if head.class != class::RAFT_SNAPSHOT {
            return stream.reset(unknown_class(head.class));
        }
        let group = self.clone();
        let from = session.peer().node;
        let stop = self.engine().stop.clone();
        self.spawn(async move {
            let receiving = group.receive_snapshot(from, &body, stream);
            stop.run_until_cancelled(receiving).await;
        });
    }
}

/// Builds the error for a Raft request of a kind that this release does not know.
fn unknown_class(class: &str) -> Failure {
    Failure::new(Code::Unsupported, format!("unknown Raft request class '{class}'; the peer may run a newer release"))
}

fn internal_failure(error: impl fmt::Display) -> Failure {
    Failure::unknown(Code::Internal, error.to_string())
}

impl Group {
    /// Dispatches a Raft request from another control node by its kind (`class`), and returns the encoded response.
    async fn handle_request(&self, from: NodeId, class: &str, body: &[u8]) -> Result<Vec<u8>, Failure> {
        match class {
            class::RAFT_APPEND => self.handle_append(messages::unpack(body)?).await,
            class::RAFT_VOTE | class::RAFT_PRE_VOTE => self.handle_vote(class, &messages::unpack(body)?).await,
            class::RAFT_TRANSFER => self.handle_transfer_leader(&messages::unpack(body)?).await,
            class::RAFT_READ_INDEX => self.handle_read_index(from, body).await,
            class::RAFT_HEALTH => Ok(encode(&self.health())),
            class::RAFT_JOIN => {
                let joiner = decode(body).map_err(|error| Failure::new(Code::Unsupported, error.to_string()))?;
                join::handle_join_request(self, from, joiner).await.map(|()| Vec::new())
            }
            other => Err(unknown_class(other)),
        }
    }

    async fn handle_append(&self, message: Append) -> Result<Vec<u8>, Failure> {
        reversion::check_not_diverged(self, &message)?;
        self.engine().reversion.compare(self.engine().last_index(), message.stored);
        self.engine().reversion.check_leader(message.leader.term)?;
        // Only proposals count: blank and membership entries are small, and must be stored even when the disk is full.
        // The same holds for proposals that free space.
        let disk = &self.engine().disk;
        if disk.level() == SpaceLevel::Full {
            let needs_space = |entry: &&Entry| match &entry.payload {
                Payload::Proposals(proposals) => space_priority(proposals) <= SpacePriority::None,
                Payload::Blank | Payload::Members(_) => false,
            };
            disk.admit_entries(message.entries.iter().filter(needs_space).map(Entry::size).sum())?;
        }
        let request = AppendEntriesRequest::<Types> {
            vote: convert::to_raft_vote(message.leader),
            prev_log_id: message.previous.map(convert::to_log_id),
            entries: message.entries.into_iter().map(convert::to_raft_entry).collect(),
            leader_commit: message.committed.map(convert::to_log_id),
        };
        let last = request.last_log_id();
        let reply = match self.engine().raft.append_entries(request).await.map_err(internal_failure)? {
            Ok(stored) if stored == last => {
                self.engine().record_leader_contact();
                AppendReply::All
            }
            Ok(stored) => AppendReply::UpTo(stored.as_ref().map(convert::to_position)),
            Err(AppendError::Conflict { .. }) => AppendReply::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendReply::HigherVote(convert::to_stored_vote(&vote)),
        };
        Ok(messages::pack(&reply))
    }

    async fn handle_vote(&self, class: &str, message: &VoteMessage) -> Result<Vec<u8>, Failure> {
        let guard = &self.engine().reversion;
        guard.compare(self.engine().last_index(), message.stored);
        guard.check_candidate(message.candidate.term, message.last)?;
        let mut request =
            VoteRequest::new(convert::to_raft_vote(message.candidate), message.last.map(convert::to_log_id));
        if message.leader_transfer {
            // The message does not say which leader asked for the transfer, so assume the one that this node follows.
            // A stale transfer can then cost an election, but no read relies on a leader's lease.
            request.leadership_transfer_from = self.engine().log.vote().map(convert::to_raft_vote);
        }
        let raft = &self.engine().raft;
        let response = match class {
            class::RAFT_PRE_VOTE => raft.pre_vote(request).await,
            _ => raft.vote(request).await,
        };
        let response = response.map_err(internal_failure)?;
        let last = response.last_log_id.as_ref().map(convert::to_position);
        Ok(messages::pack(&VoteReply {
            vote: convert::to_stored_vote(&response.vote),
            granted: response.vote_granted,
            last,
        }))
    }

    async fn handle_transfer_leader(&self, message: &TransferLeader) -> Result<Vec<u8>, Failure> {
        let leader = convert::to_raft_vote(message.leader);
        let request = TransferLeaderRequest::new(leader, message.successor, message.last.map(convert::to_log_id));
        let reply = match self.engine().raft.handle_transfer_leader(request).await.map_err(internal_failure)? {
            Ok(()) => TransferReply::Accepted,
            Err(TransferLeaderError::VoteChanged { actual, .. }) => {
                TransferReply::HigherVote(convert::to_stored_vote(&actual))
            }
            Err(TransferLeaderError::LogNotFlushed { actual, .. }) => {
                TransferReply::LogTooShort(actual.as_ref().map(convert::to_position))
            }
        };
        Ok(messages::pack(&reply))
    }

    /// Commits proposals forwarded by another node. A non-leader rejects them, because forwarding again could loop
    /// forever.
    async fn handle_proposals(&self, body: &[u8]) -> Result<Vec<u8>, Failure> {
        if !self.is_leader() {
            return Err(not_leader_failure());
        }
        let (count, proposals) = proposals::unpack(body)?;
        Ok(messages::pack(&self.submit(count, proposals).await?))
    }

    async fn handle_read_index(&self, from: NodeId, body: &[u8]) -> Result<Vec<u8>, Failure> {
        if !self.is_leader() {
            return Err(not_leader_failure());
        }
        let request: ReadIndexRequest =
            decode(body).map_err(|error| Failure::new(Code::Unsupported, error.to_string()))?;
        self.engine().record_read_age(from, request.last_read_age_ms);
        let index = self.fetch_read_index().await?;
        // The requesting node waits until it has applied this index, so send it the commit index now.
        self.engine().advertised.request_flush();
        Ok(encode(&ReadIndex { index }))
    }

    /// Responds to a leader's query whether this node's vote is still for it.
    fn handle_confirm(&self, request: ConfirmLeaderRequest) -> Vec<u8> {
        let may_confirm = self.engine().reversion.check_leader(request.term).is_ok();
        encode(&ConfirmLeaderReply { confirmed: may_confirm && confirm::has_voted_for(self.engine(), request) })
    }

    /// Receives and installs a snapshot, and sends the result back.
    async fn receive_snapshot(&self, from: NodeId, body: &[u8], mut stream: Stream) {
        let incoming = decode(body)
            .map_err(|error| Failure::new(Code::Unsupported, error.to_string()))
            .and_then(|SnapshotStream { head, size, stamp }| IncomingSnapshot::new(from, &head, size, stamp));
        let installed: InstallResult = match incoming {
            Ok(incoming) => self.receive_and_install(&incoming, &mut stream).await,
            Err(failure) => Err(failure),
        };
        snapshot_transfer::send_result(from, stream, &installed).await;
    }

    async fn receive_and_install(&self, incoming: &IncomingSnapshot, stream: &mut Stream) -> InstallResult {
        let engine = self.engine();
        engine.reversion.check_leader(incoming.header.leader.term)?;
        // The snapshot temporarily needs twice its size: once for the received file and once for the installed one.
        let needed = incoming.id.size.saturating_mul(2);
        // A node that is too full for the leader's entries learns of a deletion only through a smaller snapshot.
        let replaced = engine.snapshots.total_bytes() + engine.log.bytes_after(None) as u64;
        let frees_space =
            needed < replaced && engine.disk.free_and_total_bytes().is_some_and(|(free, _)| needed < free);
        if !engine.disk.fits(needed) && !frees_space {
            return Err(engine.disk.no_space_error());
        }
        let permit = engine.snapshot_receiver.acquire().await?;
        let received = permit.receive(&engine.snapshots, incoming, stream).await;
        if let Err(failure) = &received
            && failure.code == Code::Unsupported
        {
            // Retrying cannot help: this node needs a different binary.
            engine.fail(failure.message.clone());
        }
        self.install_snapshot(&incoming.header, received?).await
    }

    async fn install_snapshot(&self, head: &SnapshotHeader, file: SnapshotFile) -> InstallResult {
        let snapshot = Snapshot { meta: convert::to_raft_snapshot_meta(&head.meta), snapshot: file };
        let raft = &self.engine().raft;
        let response =
            raft.install_full_snapshot(convert::to_raft_vote(head.leader), snapshot).await.map_err(internal_failure)?;
        self.engine().metrics.snapshot_installs.inc();
        Ok(convert::to_stored_vote(&response.vote))
    }
}
