//! Decides which control node serves a worker that attaches.
//!
//! This node accepts a worker only after a read index has confirmed that its state is up to date. An owner with stale
//! state would stop tasks that it does not know yet.

use super::ownership::{self, Owner};
use super::proxy::Proxies;
use crate::consensus::Group;
use crate::peers::Peers;
use longshore_state::{Command, State, WorkerNode};
use longshore_transport::Peer;
use longshore_wire::worker::{Accepted, Attach, AttachReply};
use longshore_wire::{Code, Epoch, Failure, NodeId, Role};
use std::time::Duration;
use tokio::time::Instant;

/// How long a reply is held while the owner may be about to change. After a control node has failed, its workers are
/// then accepted as soon as they have a new owner, instead of at their next attempt.
const HOLD: Duration = Duration::from_secs(3);
/// How long a reply is held while the owner is disconnected. Its slots move after 2 s, or later if an election competes
/// for CPU with thousands of handshakes. An earlier reply would make each of these workers connect once more.
const FAILOVER: Duration = Duration::from_secs(6);
/// A held reply is sent this long before the worker's own deadline.
const MARGIN: Duration = Duration::from_millis(500);
/// The delay after which a worker retries if no node can accept it now.
const RETRY_MS: u64 = 300;
/// While a reply is held, the freshness of this node's state is polled at this interval.
const CHECK: Duration = Duration::from_millis(250);

/// Accepts, redirects or defers the attach requests of workers.
#[derive(Debug)]
pub(crate) struct Attaching {
    pub(crate) me: NodeId,
    pub(crate) name: String,
    pub(crate) group: Group,
    pub(crate) peers: Peers,
    pub(crate) proxies: Proxies,
}

/// The result of looking up a worker's owner in the current state.
enum Found {
    /// This node owns the worker.
    Mine,
    /// Send this reply now.
    Answer(AttachReply),
    /// Hold this reply briefly, because the state may be about to change.
    MayChange(AttachReply),
    /// Hold this reply until the disconnected owner is replaced or reconnects.
    OwnerAway(AttachReply),
}

impl Attaching {
    /// Registers the worker if its record is missing or outdated, and returns the reply that names its owner.
    ///
    /// # Errors
    /// If the state machine rejects the worker, for example because it has a control node's id.
    pub(crate) async fn decide(&self, peer: &Peer, attach: &Attach, deadline: Instant) -> Result<AttachReply, Failure> {
        match self.find_owner(peer, attach, deadline).await {
            Err(Failure { code: Code::NoQuorum | Code::Unavailable | Code::Timeout | Code::Busy, message, .. }) => {
                Ok(wait(message))
            }
            decided => decided,
        }
    }

    async fn find_owner(&self, peer: &Peer, attach: &Attach, deadline: Instant) -> Result<AttachReply, Failure> {
        let begun = Instant::now();
        // Only its owner may register a known worker again, so that a clone cannot replace the worker's record.
        if self.group.state().node(peer.node).is_none() {
            self.register(peer, attach).await?;
            // Record the platform before the worker is ready, or a selector like `arch!=arm` could wrongly match it.
            if let Some(command) = self.group.state().platform_update(peer.node, &attach.platform) {
                self.group.propose_one(command).await?;
            }
        }
        let mut changed = self.group.changed();
        let mut sessions = self.peers.changed();
        loop {
            changed.borrow_and_update();
            sessions.borrow_and_update();
            let (last, hold) = match self.look_up(&self.group.state(), peer.node, attach.epoch) {
                Found::Mine => return self.accept(peer, attach).await,
                Found::Answer(answer) => return Ok(answer),
                Found::MayChange(answer) => (answer, HOLD),
                Found::OwnerAway(answer) => (answer, FAILOVER),
            };
            tokio::select! {
                biased;
                () = tokio::time::sleep_until((deadline - MARGIN).min(begun + hold)) => return Ok(last),
                Ok(()) = changed.changed() => (),
                Ok(()) = sessions.changed() => (),
                () = tokio::time::sleep(CHECK) => (),
            }
        }
    }

    /// Looks up the worker's owner. `min_epoch` is the lowest epoch that the worker accepts.
    fn look_up(&self, state: &State, worker: NodeId, least: Epoch) -> Found {
        if !self.group.is_fresh() {
            return match self.group.last_read(self.me) {
                Some(_) => Found::Answer(wait(format!("control node '{}' is cut off from the others", self.name))),
                None => Found::MayChange(wait(format!("control node '{}' has just started", self.name))),
            };
        }
        if state.owner_of(worker).is_some_and(|(_, epoch)| epoch < least) {
            return Found::MayChange(wait("no newer owner of this worker is known yet".to_owned()));
        }
        match ownership::owner(state, self.me, worker) {
            Owner::Me => Found::Mine,
            Owner::Other(owner) => {
                let elsewhere = AttachReply::Elsewhere {
                    owner: owner.id,
                    name: owner.name.clone(),
                    addresses: owner.addresses.to_vec(),
                };
                match (self.peers.session(owner.id).is_some(), owner.alive) {
                    (true, _) => Found::Answer(elsewhere),
                    (false, true) => Found::OwnerAway(elsewhere),
                    (false, false) => Found::OwnerAway(wait(format!("its owner '{}' is not connected", owner.name))),
                }
            }
            Owner::None => Found::MayChange(wait("no control node owns workers yet".to_owned())),
        }
    }

    /// Accepts a worker that this node owns, unless it is a clone of a connected one.
    async fn accept(&self, peer: &Peer, attach: &Attach) -> Result<AttachReply, Failure> {
        if let Some(refusal) = self.proxies.refuse_clone(peer, attach.boot).await {
            return Ok(refusal);
        }
        self.register(peer, attach).await?;
        self.group.read_index().await?;
        let state = self.group.state();
        let (Some((owner, epoch)), Some(record)) = (state.owner_of(peer.node), state.node(peer.node)) else {
            return Ok(wait("no control node owns workers yet".to_owned()));
        };
        if owner != self.me || epoch < attach.epoch {
            return Ok(wait("its owner has just changed".to_owned()));
        }
        Ok(AttachReply::Accepted(Accepted {
            epoch,
            slot: record.slot(),
            short_id: record.short_id,
            generation: record.generation,
            owner: self.me,
            owner_name: self.name.clone(),
            level: longshore_wire::level::CURRENT,
            index: self.group.index(),
        }))
    }

    /// Registers the worker, unless its record is already up to date.
    async fn register(&self, peer: &Peer, attach: &Attach) -> Result<(), Failure> {
        if is_registered(&self.group.state(), peer, attach) {
            return Ok(());
        }
        let worker = WorkerNode {
            node: peer.node,
            name: attach.name.clone(),
            boot: attach.boot,
            labels: attach.labels.clone(),
            release: attach.release.clone(),
            runtimes: attach.runtimes.clone(),
            addresses: attach.published.clone(),
            credential: peer.credential.clone(),
            secret: peer.secret,
            ephemeral: attach.ephemeral,
        };
        // Check first, so that a rejected worker costs no log entry.
        self.group.state().check_worker(&worker)?;
        self.group.propose_one(Command::RegisterWorker(worker)).await?;
        self.group.read_index().await
    }
}

fn is_registered(state: &State, peer: &Peer, attach: &Attach) -> bool {
    state.node(peer.node).is_some_and(|node| {
        node.boot(Role::Worker) == Some(attach.boot)
            && node.name == attach.name
            && *node.labels == attach.labels
            && node.release == attach.release
            && *node.runtimes == *attach.runtimes
            && *node.credential == *peer.credential
            && node.secret == peer.secret
            && node.ephemeral == attach.ephemeral
            && (node.is_control() || *node.addresses == *attach.published)
    })
}

fn wait(reason: String) -> AttachReply {
    AttachReply::Wait { retry_after_ms: RETRY_MS, reason }
}
