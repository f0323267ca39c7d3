//! Tracks this node's live sessions, and closes those whose secret is no longer valid.

use super::credentials::invalid_secret_failure;
use super::metrics::SessionMetrics;
use crate::clock::now_ms;
use crate::consensus::Group;
use crate::peers::Peers;
use longshore_state::State;
use longshore_transport::{Peer, Session};
use longshore_wire::NodeId;
use longshore_wire::peer::CredentialUse;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The maximum number of nodes that are listed for one secret. People read the list, and replies have a size limit.
const MAX_LISTED_NODES: usize = 1000;

/// The live sessions of workers and clients; those of control nodes are in [`Peers`]. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct LiveSessions {
    group: Group,
    peers: Peers,
    table: Arc<Mutex<SessionTable>>,
    pub(super) metrics: SessionMetrics,
    /// The maximum number of concurrent sessions.
    limit: usize,
}

/// The open worker and client sessions, and when each secret was last used.
#[derive(Debug, Default)]
struct SessionTable {
    /// The last session id that was allocated.
    last_id: u64,
    /// The open sessions by id.
    live: HashMap<u64, Session>,
    /// The last use of each secret since this node started, in Unix milliseconds. Bounded by the number of secrets.
    last_used_ms: HashMap<(String, u32), u64>,
}

/// Deregisters its session on drop.
#[derive(Debug)]
pub(crate) struct Registration {
    id: u64,
    table: Arc<Mutex<SessionTable>>,
    metrics: SessionMetrics,
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut table = lock(&self.table);
        if let Some(session) = table.live.remove(&self.id) {
            table.record_use(session.peer());
            // A session that is still open at this point is being dropped because this node is stopping.
            let reason = session.close_info().map_or("unavailable", |ending| ending.reason.code.name());
            self.metrics.closed.get_or_create(&[("role", session.peer().role.name()), ("reason", reason)]).inc();
        }
    }
}

fn lock(table: &Mutex<SessionTable>) -> MutexGuard<'_, SessionTable> {
    table.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SessionTable {
    /// Records the current time as the last use of the secret with which `peer` authenticated.
    fn record_use(&mut self, peer: &Peer) {
        if peer.secret_number != 0 {
            self.last_used_ms.insert((peer.credential.clone(), peer.secret_number), now_ms());
        }
    }
}

impl LiveSessions {
    pub(crate) fn new(group: Group, peers: Peers, limit: usize) -> Self {
        Self { group, peers, table: Arc::default(), metrics: SessionMetrics::default(), limit }
    }

    /// Returns the session limit if it has been reached.
    pub(crate) fn reached_limit(&self) -> Option<usize> {
        (lock(&self.table).live.len() >= self.limit).then_some(self.limit)
    }

    /// Registers a session until the returned guard is dropped. Closes the session immediately if its secret has been
    /// retired since the handshake.
    pub(crate) fn register(&self, session: &Session) -> Registration {
        let id = {
            let mut table = lock(&self.table);
            table.last_id += 1;
            let id = table.last_id;
            table.record_use(session.peer());
            table.live.insert(id, session.clone());
            id
        };
        // Check after inserting, so that no change is missed: the background loop handles all later ones.
        close_invalid(&self.group.state(), std::slice::from_ref(session));
        Registration { id, table: Arc::clone(&self.table), metrics: self.metrics.clone() }
    }

    /// Closes sessions whenever their secret becomes invalid.
    pub(crate) async fn run(self) {
        let mut changed = self.group.changed();
        let mut peers = self.peers.changed();
        let mut previous_state: Option<Arc<State>> = None;
        loop {
            let state = self.group.state();
            // Sessions of workers and clients were checked when they registered, so they need another check only if the
            // credentials change. Sessions of control nodes are few, and are always checked.
            let is_unchanged =
                previous_state.as_ref().is_some_and(|previous| previous.auth().same_credentials(state.auth()));
            if !is_unchanged {
                self.peers.set_banned(state.auth().banned_control_nodes());
            }
            close_invalid(&state, &if is_unchanged { self.peers.sessions() } else { self.all_sessions() });
            previous_state = Some(state);
            tokio::select! {
                result = changed.changed() => if result.is_err() { return },
                result = peers.changed() => if result.is_err() { return },
            }
        }
    }

    fn all_sessions(&self) -> Vec<Session> {
        let mut sessions = self.peers.sessions();
        sessions.extend(lock(&self.table).live.values().cloned());
        sessions
    }

    /// Returns a function that lists the peers whose sessions are unencrypted at either end.
    pub(crate) fn unencrypted_peers(&self) -> Arc<dyn Fn() -> Vec<NodeId> + Send + Sync> {
        let (peers, table) = (self.peers.clone(), Arc::clone(&self.table));
        Arc::new(move || {
            let (controls, table) = (peers.sessions(), lock(&table));
            let all = controls.iter().chain(table.live.values()).map(Session::peer);
            all.filter(|peer| peer.carrier.is_plaintext()).map(|peer| peer.node).collect()
        })
    }

    /// The number of live sessions of workers and clients.
    pub(crate) fn count(&self) -> u64 {
        lock(&self.table).live.len() as u64
    }

    /// Reports the secrets that are or were in use on this node. Nodes are listed only for the credential `nodes_of`.
    pub(crate) fn uses(&self, nodes_of: Option<&str>) -> Vec<CredentialUse> {
        let now = now_ms();
        let mut uses: BTreeMap<(String, u32), CredentialUse> = BTreeMap::new();
        let new_entry = |(credential, secret): (String, u32)| CredentialUse {
            credential,
            secret,
            sessions: 0,
            last_used_ms: 0,
            nodes: Vec::new(),
        };
        for (key, last_used_ms) in lock(&self.table).last_used_ms.clone() {
            uses.entry(key.clone()).or_insert_with(|| new_entry(key)).last_used_ms = last_used_ms;
        }
        // A session that this node has dialled is counted by the node that accepted it.
        for session in
            self.all_sessions().iter().filter(|session| session.peer().secret_number != 0 && !session.is_closed())
        {
            let peer = session.peer();
            let key = (peer.credential.clone(), peer.secret_number);
            let usage = uses.entry(key.clone()).or_insert_with(|| new_entry(key));
            usage.sessions += 1;
            usage.last_used_ms = now;
            if nodes_of == Some(peer.credential.as_str()) && should_list(&usage.nodes, peer.node) {
                usage.nodes.push(peer.node);
            }
        }
        uses.into_values().collect()
    }
}

/// Whether `node` should be added to a secret's list of nodes: it is not listed yet, and the list is not full.
fn should_list(listed: &[NodeId], node: NodeId) -> bool {
    listed.len() < MAX_LISTED_NODES && !listed.contains(&node)
}

/// Closes the sessions whose secret is no longer valid.
fn close_invalid(state: &State, sessions: &[Session]) {
    for session in sessions.iter().filter(|session| !session.is_closed()) {
        let Some(failure) = invalid_secret_failure(state, session.peer()) else { continue };
        let peer = session.peer();
        tracing::warn!(
            node = %peer.node, role = %peer.role, credential = peer.credential, secret = peer.secret_number,
            remote = peer.remote.map(tracing::field::display), "session closed: {failure}"
        );
        session.close(failure);
    }
}
