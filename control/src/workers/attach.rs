//! Decides which control node serves a worker that attaches.
//!
//! This node accepts a worker only after a read index has confirmed that its state is up to date. An owner with stale
//! state would stop tasks that it does not know yet.

use super::ownership::{self, Owner};
use super::proxy::Proxies;
use crate::clock::now_ms;
use crate::consensus::Group;
use crate::peers::Peers;
use longshore_state::{Command, State, WorkerNode};
use longshore_transport::Peer;
use longshore_wire::worker::{Accepted, Attach, AttachReply};
use longshore_wire::{Code, Epoch, Failure, NodeId, Role};
use std::time::Duration;
use tokio::time::Instant;

/// How long an attach reply is delayed while the worker's owner (the control node that manages it) may be about to
/// change. After a control node has failed, its workers are then accepted as soon as they have a new owner, instead of
/// at their next attempt.
const REPLY_DELAY: Duration = Duration::from_secs(3);
/// How long an attach reply is delayed while the control node that owns the worker is disconnected. Its workers are
/// reassigned after 2 s, or later if an election competes for CPU with thousands of handshakes. An earlier reply would
/// make each of these workers connect once more.
const FAILOVER_REPLY_DELAY: Duration = Duration::from_secs(6);
/// A delayed attach reply is sent this long before the worker's own deadline.
const DEADLINE_MARGIN: Duration = Duration::from_millis(500);
/// The delay after which a worker retries if no node can accept it now.
const RETRY_AFTER_MS: u64 = 300;
/// While an attach reply is delayed, this node checks at this interval whether its replicated state is up to date.
const FRESHNESS_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Accepts, redirects or defers the attach requests of workers.
#[derive(Debug)]
pub(crate) struct Attacher {
    pub(crate) me: NodeId,
    /// This control node's name.
    pub(crate) name: String,
    pub(crate) group: Group,
    pub(crate) peers: Peers,
    pub(crate) proxies: Proxies,
}

/// The result of looking up which control node owns (manages) a worker that wants to attach.
enum OwnerLookup {
    /// This node owns the worker.
    ThisNode,
    /// Send this reply now.
    Reply(AttachReply),
    /// Delay this reply briefly, because the state may be about to change.
    MayChange(AttachReply),
    /// Delay this reply until the disconnected owner is replaced or reconnects.
    OwnerDisconnected(AttachReply),
}

impl Attacher {
    /// Registers the worker if its record is missing or outdated, and returns the reply that names its owner.
    ///
    /// # Errors
    /// If the state machine rejects the worker, for example because it has a control node's id.
    pub(crate) async fn decide(&self, peer: &Peer, attach: &Attach, deadline: Instant) -> Result<AttachReply, Failure> {
        match self.find_owner(peer, attach, deadline).await {
            Err(Failure { code: Code::NoQuorum | Code::Unavailable | Code::Timeout | Code::Busy, message, .. }) => {
                Ok(retry_later(message))
            }
            result => result,
        }
    }

    async fn find_owner(&self, peer: &Peer, attach: &Attach, deadline: Instant) -> Result<AttachReply, Failure> {
        let started_at = Instant::now();
        // Only its owner may register a known worker again, so that a clone cannot replace the worker's record.
        if self.group.state().nodes().node(peer.node).is_none() {
            self.register(peer, attach).await?;
        }
        let mut changed = self.group.changed();
        let mut sessions = self.peers.changed();
        loop {
            changed.borrow_and_update();
            sessions.borrow_and_update();
            let (delayed_reply, delay) = match self.look_up_owner(&self.group.state(), peer.node, attach.epoch) {
                OwnerLookup::ThisNode => return self.accept(peer, attach).await,
                OwnerLookup::Reply(reply) => return Ok(reply),
                OwnerLookup::MayChange(reply) => (reply, REPLY_DELAY),
                OwnerLookup::OwnerDisconnected(reply) => (reply, FAILOVER_REPLY_DELAY),
            };
            tokio::select! {
                biased;
                () = tokio::time::sleep_until((deadline - DEADLINE_MARGIN).min(started_at + delay)) => return Ok(delayed_reply),
                Ok(()) = changed.changed() => (),
                Ok(()) = sessions.changed() => (),
                () = tokio::time::sleep(FRESHNESS_POLL_INTERVAL) => (),
            }
        }
    }

    /// Looks up the worker's owner. `min_epoch` is the lowest epoch that the worker accepts.
    fn look_up_owner(&self, state: &State, worker: NodeId, min_epoch: Epoch) -> OwnerLookup {
        if !self.group.is_fresh() {
            return match self.group.last_read_started_at(self.me) {
                Some(_) => OwnerLookup::Reply(retry_later(format!(
                    "control node '{}' is cut off from the other control nodes",
                    self.name
                ))),
                None => OwnerLookup::MayChange(retry_later(format!(
                    "control node '{}' has just started and cannot accept workers yet",
                    self.name
                ))),
            };
        }
        if state.nodes().owner_of(worker).is_some_and(|(_, epoch)| epoch < min_epoch) {
            return OwnerLookup::MayChange(retry_later(
                "this control node has not yet applied the latest change of the worker's owner".to_owned(),
            ));
        }
        match ownership::owner(state, self.me, worker) {
            Owner::ThisNode => OwnerLookup::ThisNode,
            Owner::Other(owner) => {
                let elsewhere = AttachReply::Redirect {
                    owner: owner.id,
                    name: owner.name.clone(),
                    addresses: owner.addresses.to_vec(),
                };
                match (self.peers.session(owner.id).is_some(), owner.alive) {
                    (true, _) => OwnerLookup::Reply(elsewhere),
                    (false, true) => OwnerLookup::OwnerDisconnected(elsewhere),
                    (false, false) => OwnerLookup::OwnerDisconnected(retry_later(format!(
                        "the worker's owner '{}' is not connected",
                        owner.name
                    ))),
                }
            }
            Owner::None => OwnerLookup::MayChange(retry_later("no control node owns workers yet".to_owned())),
        }
    }

    /// Accepts a worker that this node owns, unless it is a clone of a connected one.
    async fn accept(&self, peer: &Peer, attach: &Attach) -> Result<AttachReply, Failure> {
        if let Some(rejection) = self.proxies.reject_if_clone(peer, attach.boot).await {
            return Ok(rejection);
        }
        self.register(peer, attach).await?;
        self.group.read_index().await?;
        let state = self.group.state();
        let (Some((owner, epoch)), Some(record)) = (state.nodes().owner_of(peer.node), state.nodes().node(peer.node))
        else {
            return Ok(retry_later("no control node owns workers yet".to_owned()));
        };
        if owner != self.me || epoch < attach.epoch {
            return Ok(retry_later("the worker's owner has just changed".to_owned()));
        }
        Ok(AttachReply::Accepted(Accepted {
            epoch,
            slot: record.slot(),
            short_id: record.short_id,
            generation: record.generation,
            owner: self.me,
            owner_name: self.name.clone(),
            level: longshore_wire::level::CURRENT,
            time_ms: Some(crate::clock::now_ms()),
            index: self.group.committed_index(),
            name: (record.name != attach.name).then(|| record.name.clone()),
            controls: super::redirect::fallback_addresses(&state),
        }))
    }

    /// Brings the worker's record, its feature level and its platform up to date.
    async fn register(&self, peer: &Peer, attach: &Attach) -> Result<(), Failure> {
        self.update_record(peer, attach).await?;
        // Both are recorded before the worker is ready. Otherwise a selector like `arch!=arm` could wrongly match it,
        // and it would be taken for a worker below the floor.
        let state = self.group.state();
        let level = state.worker_level_update(peer.node, attach.boot, attach.level);
        let commands = Vec::from_iter(level.into_iter().chain(state.platform_update(peer.node, &attach.platform)));
        drop(state);
        if !commands.is_empty() {
            self.group.propose(commands).await?.into_iter().try_for_each(|outcome| outcome.map(drop))?;
            self.group.read_index().await?;
        }
        Ok(())
    }

    async fn update_record(&self, peer: &Peer, attach: &Attach) -> Result<(), Failure> {
        let worker = WorkerNode {
            node: peer.node,
            name: self.group.state().auth().registered_name(peer.node, &attach.name),
            boot: attach.boot,
            labels: attach.labels.clone(),
            release: attach.release.clone(),
            runtimes: attach.runtimes.clone(),
            missing_runtimes: attach.missing_runtimes.clone(),
            addresses: attach.published.clone(),
            credential: peer.credential.clone(),
            secret: peer.secret_number,
            ephemeral: attach.ephemeral,
        };
        if is_registered(&self.group.state(), &worker) {
            return Ok(());
        }
        if self.group.state().auth().check_identity(&worker).is_err() {
            // This node may not have applied the binding of the worker's credential, or its admission.
            self.group.read_index().await?;
            self.group.state().auth().check_identity(&worker)?;
        }
        // Check first, so that a rejected worker costs no log entry.
        self.group.state().nodes().check_worker(&worker)?;
        self.group.state().check_succession(&worker, now_ms())?;
        self.group.propose_one(Command::RegisterWorker(worker)).await?;
        self.group.read_index().await
    }
}

/// Whether the worker's node record already matches its attach request and credential.
fn is_registered(state: &State, worker: &WorkerNode) -> bool {
    state.nodes().node(worker.node).is_some_and(|node| {
        node.boot(Role::Worker) == Some(worker.boot)
            && state.auth().has_current_identity(worker)
            && node.release == worker.release
            && *node.runtimes == *worker.runtimes
            && *node.missing_runtimes == *worker.missing_runtimes
            && *node.credential == *worker.credential
            && node.secret == worker.secret
            && (node.is_control() || *node.addresses == *worker.addresses)
    })
}

/// Returns the reply that tells a worker to attach again after a short delay.
fn retry_later(reason: String) -> AttachReply {
    AttachReply::Wait { retry_after_ms: RETRY_AFTER_MS, reason }
}
