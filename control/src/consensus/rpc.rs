//! Handles Raft requests from other control nodes.

use super::adapter::convert;
use super::adapter::machine_store::Snapshot;
use super::adapter::types::Types;
use super::confirm;
use super::forward::not_leader;
use super::group::Group;
use super::join;
use super::messages::{
    self, Append, AppendReply, Installed, SnapshotHead, TransferLeader, TransferReply, VoteMessage, VoteReply,
};
use super::proposals;
use super::snapshot_transfer::{self, IncomingSnapshot};
use bytes::Bytes;
use longshore_storage::{Entry, Payload, SnapshotFile};
use longshore_transport::{Head, Request, Service, Session, Stream};
use longshore_wire::peer::{AskReadIndex, Confirm, Confirmed, ReadIndex, SnapshotStream};
use longshore_wire::{Code, Failure, NodeId, class, decode, encode};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, TransferLeaderError, TransferLeaderRequest, VoteRequest,
};
use std::fmt;

impl Service for Group {
    fn request(&self, session: &Session, request: Request) {
        match request.class.as_str() {
            class::RAFT_CONFIRM => {
                let reply = decode::<Confirm>(&request.body).map(|query| self.confirmed(query).into());
                request.reply(reply.map_err(|error| Failure::new(Code::Unsupported, error.to_string())));
            }
            class::RAFT_PROPOSE => {
                let group = self.clone();
                let body = request.body.clone();
                request.spawn(async move { group.lead_proposals(&body).await.map(Bytes::from) });
            }
            _ => {
                let group = self.clone();
                let from = session.peer().node;
                let class = request.class.clone();
                let body = request.body.clone();
                request.spawn(async move { group.answer(from, &class, &body).await.map(Bytes::from) });
            }
        }
    }

    fn open(&self, session: &Session, head: Head<'_>, body: Bytes, stream: Stream) {
        if head.class != class::RAFT_SNAPSHOT {
            return stream.reset(unknown(head.class));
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

fn unknown(class: &str) -> Failure {
    Failure::new(Code::Unsupported, format!("unknown Raft request class '{class}'; the peer may run a newer release"))
}

fn fault(error: impl fmt::Display) -> Failure {
    Failure::unknown(Code::Internal, error.to_string())
}

impl Group {
    async fn answer(&self, from: NodeId, class: &str, body: &[u8]) -> Result<Vec<u8>, Failure> {
        match class {
            class::RAFT_APPEND => self.append(messages::unpack(body)?).await,
            class::RAFT_VOTE | class::RAFT_PRE_VOTE => self.vote(class, &messages::unpack(body)?).await,
            class::RAFT_TRANSFER => self.take_over(&messages::unpack(body)?).await,
            class::RAFT_READ_INDEX => self.lead_read(from, body).await,
            class::RAFT_HEALTH => Ok(encode(&self.health())),
            class::RAFT_JOIN => {
                let joiner = decode(body).map_err(|error| Failure::new(Code::Unsupported, error.to_string()))?;
                join::register(self, from, joiner).await.map(|()| Vec::new())
            }
            other => Err(unknown(other)),
        }
    }

    async fn append(&self, message: Append) -> Result<Vec<u8>, Failure> {
        // Only proposals count: blank and membership entries are small, and must be stored even when the disk is full.
        let proposals = message.entries.iter().filter(|entry| matches!(entry.payload, Payload::Proposals(_)));
        self.engine().disk.accept(proposals.map(Entry::size).sum())?;
        let request = AppendEntriesRequest::<Types> {
            vote: convert::vote(message.leader),
            prev_log_id: message.previous.map(convert::log_id),
            entries: message.entries.into_iter().map(convert::raft_entry).collect(),
            leader_commit: message.committed.map(convert::log_id),
        };
        let reply = match self.engine().raft.append_entries(request).await.map_err(fault)? {
            AppendEntriesResponse::Success => {
                self.engine().note_leader_seen();
                AppendReply::All
            }
            AppendEntriesResponse::PartialSuccess(id) => AppendReply::UpTo(id.as_ref().map(convert::position)),
            AppendEntriesResponse::Conflict => AppendReply::Conflict,
            AppendEntriesResponse::HigherVote(vote) => AppendReply::HigherVote(convert::stored_vote(&vote)),
        };
        Ok(messages::pack(&reply))
    }

    async fn vote(&self, class: &str, message: &VoteMessage) -> Result<Vec<u8>, Failure> {
        let mut request = VoteRequest::new(convert::vote(message.candidate), message.last.map(convert::log_id));
        request.leadership_transfer = message.leader_transfer;
        let raft = &self.engine().raft;
        let response = match class {
            class::RAFT_PRE_VOTE => raft.pre_vote(request).await,
            _ => raft.vote(request).await,
        };
        let response = response.map_err(fault)?;
        let last = response.last_log_id.as_ref().map(convert::position);
        Ok(messages::pack(&VoteReply {
            vote: convert::stored_vote(&response.vote),
            granted: response.vote_granted,
            last,
        }))
    }

    async fn take_over(&self, message: &TransferLeader) -> Result<Vec<u8>, Failure> {
        let leader = convert::vote(message.leader);
        let request = TransferLeaderRequest::new(leader, message.successor, message.last.map(convert::log_id));
        let reply = match self.engine().raft.handle_transfer_leader(request).await.map_err(fault)? {
            Ok(()) => TransferReply::Accepted,
            Err(TransferLeaderError::VoteChanged { actual, .. }) => {
                TransferReply::HigherVote(convert::stored_vote(&actual))
            }
            Err(TransferLeaderError::LogNotFlushed { actual, .. }) => {
                TransferReply::LogTooShort(actual.as_ref().map(convert::position))
            }
        };
        Ok(messages::pack(&reply))
    }

    /// Commits proposals forwarded by another node. A non-leader rejects them, because forwarding again could loop
    /// forever.
    async fn lead_proposals(&self, body: &[u8]) -> Result<Vec<u8>, Failure> {
        if !self.is_leader() {
            return Err(not_leader());
        }
        let (count, proposals) = proposals::unpack(body)?;
        Ok(messages::pack(&self.submit(count, proposals).await?))
    }

    async fn lead_read(&self, from: NodeId, body: &[u8]) -> Result<Vec<u8>, Failure> {
        if !self.is_leader() {
            return Err(not_leader());
        }
        let request: AskReadIndex = decode(body).map_err(|error| Failure::new(Code::Unsupported, error.to_string()))?;
        self.engine().note_read_age(from, request.last_read_age_ms);
        let index = self.ask_read_index().await?;
        // The requesting node waits until it has applied this index, so send it the commit index now.
        self.engine().advertised.advertise_now();
        Ok(encode(&ReadIndex { index }))
    }

    /// Responds to a leader's query whether this node's vote is still for it.
    fn confirmed(&self, request: Confirm) -> Vec<u8> {
        encode(&Confirmed { holds: confirm::has_vote_of(self.engine(), request) })
    }

    /// Receives and installs a snapshot, and sends the result back.
    async fn receive_snapshot(&self, from: NodeId, body: &[u8], mut stream: Stream) {
        let incoming = decode(body)
            .map_err(|error| Failure::new(Code::Unsupported, error.to_string()))
            .and_then(|SnapshotStream { head, size, stamp }| IncomingSnapshot::new(from, &head, size, stamp));
        let installed: Installed = match incoming {
            Ok(incoming) => self.take_snapshot(&incoming, &mut stream).await,
            Err(failure) => Err(failure),
        };
        snapshot_transfer::send_result(from, stream, &installed).await;
    }

    async fn take_snapshot(&self, incoming: &IncomingSnapshot, stream: &mut Stream) -> Installed {
        let engine = self.engine();
        // The snapshot temporarily needs twice its size: once for the received file and once for the installed one.
        if !engine.disk.fits(incoming.id.size.saturating_mul(2)) {
            return Err(engine.disk.refusal());
        }
        let permit = engine.snapshot_receiver.enter().await?;
        let received = permit.receive(&engine.snapshots, incoming, stream).await;
        if let Err(failure) = &received
            && failure.code == Code::Unsupported
        {
            // Retrying cannot help: this node needs a different binary.
            engine.fail(failure.message.clone());
        }
        self.install(&incoming.head, received?).await
    }

    async fn install(&self, head: &SnapshotHead, file: SnapshotFile) -> Installed {
        let snapshot = Snapshot { meta: convert::snapshot_meta(&head.meta), snapshot: file };
        let raft = &self.engine().raft;
        let response = raft.install_full_snapshot(convert::vote(head.leader), snapshot).await.map_err(fault)?;
        self.engine().metrics.snapshot_installs.inc();
        Ok(convert::stored_vote(&response.vote))
    }
}
