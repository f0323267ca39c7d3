//! Decides where a peer should reconnect, and when, after this node closes its session.
//!
//! ```text
//! this node stops           ─▶ go to the owner, or any other control node; if there is none, retry soon
//! another node is the owner ─▶ go there (the worker was notified earlier, and had time to move by itself)
//! too many sessions         ─▶ this node's workers retry after a random delay; other peers go elsewhere
//! ```

use longshore_state::State;
use longshore_transport::{Backoff, CloseInfo, Peer};
use longshore_wire::{ClusterUri, Code, Failure, NodeId, Role};
use std::time::Duration;

/// The retry delay when this node stops and there is no other control node.
const STOPPING_RETRY_AFTER: Duration = Duration::from_secs(1);
/// The minimum retry delay when there are too many sessions. Jitter adds up to the same amount again.
const SESSION_LIMIT_RETRY_AFTER: Duration = Duration::from_secs(5);

/// The close reason when this node is stopping.
pub(crate) fn stopping(state: &State, me: NodeId, peer: &Peer) -> CloseInfo {
    let go_to = redirect_addresses(state, me, peer.node);
    let retry_after = go_to.is_empty().then_some(STOPPING_RETRY_AFTER);
    let reason = Failure::new(Code::Unavailable, "this control node is stopping; connect to another one");
    CloseInfo { reason, retry_after, redirect_to: go_to }
}

/// The close reason for a worker's unused session.
pub(crate) fn unused_session(state: &State, me: NodeId, peer: &Peer) -> CloseInfo {
    if belongs_here(state, me, peer) {
        return Failure::new(Code::Timeout, "this session is idle; reconnect when needed").into();
    }
    let reason = Failure::new(Code::NotOwner, "another control node owns this worker; connect to it");
    CloseInfo { reason, retry_after: None, redirect_to: redirect_addresses(state, me, peer.node) }
}

/// The close reason when this node has reached its session limit.
pub(crate) fn session_limit_reached(state: &State, me: NodeId, peer: &Peer, limit: usize) -> CloseInfo {
    let should_redirect = peer.role != Role::Worker || !belongs_here(state, me, peer);
    let go_to = if should_redirect { redirect_addresses(state, me, peer.node) } else { Vec::new() };
    // Add jitter, so that peers that arrived together do not retry together.
    let retry_after = go_to
        .is_empty()
        .then(|| SESSION_LIMIT_RETRY_AFTER + Backoff::new(SESSION_LIMIT_RETRY_AFTER, SESSION_LIMIT_RETRY_AFTER).next());
    let message = format!("this control node has reached its limit of {limit} sessions (limits.sessions)");
    CloseInfo { reason: Failure::new(Code::Busy, message), retry_after, redirect_to: go_to }
}

/// Whether the peer is assigned to the control node `me`, or to none.
fn belongs_here(state: &State, me: NodeId, peer: &Peer) -> bool {
    state.nodes().owner_of(peer.node).is_none_or(|(owner, _)| owner == me)
}

/// Returns the addresses to try: first those of the peer's owner, then those of the other live control nodes, in an
/// order that differs between peers.
pub(super) fn redirect_addresses(state: &State, me: NodeId, peer: NodeId) -> Vec<ClusterUri> {
    let owner = state.nodes().owner_of(peer).map(|(owner, _)| owner);
    let mut others: Vec<_> = state.nodes().controls().filter(|node| node.id != me && node.alive).collect();
    if !others.is_empty() {
        let offset = usize::from(peer.slot().0) % others.len();
        others.rotate_left(offset);
    }
    others.sort_by_key(|node| Some(node.id) != owner);
    others.into_iter().flat_map(|node| node.addresses.iter().cloned()).collect()
}

/// Returns the addresses with which a worker survives the loss of the control node that it was configured with. The
/// first address of each comes before the second of any, because the worker dials only a few.
pub(super) fn fallback_addresses(state: &State) -> Vec<ClusterUri> {
    if state.nodes().controls().count() < 2 {
        return Vec::new();
    }
    let mut addresses: Vec<_> = state.nodes().controls().flat_map(|node| node.addresses.iter().enumerate()).collect();
    addresses.sort_by_key(|(position, _)| *position);
    addresses.into_iter().map(|(_, address)| address.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_state::{Command, ControlNode, Proposal};
    use longshore_wire::{ClusterId, RequestId};

    /// Applies a command to the test state as the next log entry. Panics if it is rejected.
    fn apply(state: &mut State, command: Command) {
        let index = state.applied() + 1;
        let proposal = Proposal { request_id: RequestId::from_u128(u128::from(index)), since: 0, now_ms: 0, command };
        state.apply(index, &[proposal])[0].as_ref().unwrap();
    }

    /// Returns the state of a cluster with three registered control nodes.
    fn cluster() -> State {
        let mut state = State::default();
        let name = "test".to_owned();
        apply(&mut state, Command::InitCluster { cluster_id: ClusterId::default(), name, verifiers: vec![] });
        for number in 1..=3_u64 {
            let node = NodeId::from(number);
            let address = format!("longshore://c{number}.example").parse().unwrap();
            let name = format!("c{number}");
            let boot = RequestId::from_u128(number.into());
            let node = ControlNode { node, name, boot, addresses: vec![address], release: String::new(), level: 1 };
            apply(&mut state, Command::RegisterControl(node));
        }
        state
    }

    #[test]
    fn peers_are_spread_over_live_nodes() {
        let mut state = cluster();
        let me = NodeId::from(1);
        let dead = NodeId::from(2);
        let first_choices: std::collections::BTreeSet<String> =
            (10..60_u64).map(|worker| redirect_addresses(&state, me, NodeId::from(worker))[0].to_string()).collect();
        assert_eq!(first_choices.len(), 2, "{first_choices:?}");
        apply(&mut state, Command::SetAlive { node: dead, alive: false });
        for worker in 10..60_u64 {
            let hosts = redirect_addresses(&state, me, NodeId::from(worker)).into_iter().map(|uri| uri.host);
            assert_eq!(hosts.collect::<Vec<_>>(), ["c3.example"]);
        }
    }

    #[test]
    fn owner_is_the_first_redirect_target() {
        let mut state = cluster();
        apply(&mut state, Command::SetRing { owners: vec![NodeId::from(3)] });
        for worker in 10..60_u64 {
            assert_eq!(redirect_addresses(&state, NodeId::from(1), NodeId::from(worker))[0].host, "c3.example");
        }
    }
}
