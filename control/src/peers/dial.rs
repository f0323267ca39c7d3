//! Maintains a session with every known control node, and falls back to discovery while none is connected.

use super::{Peers, lock, run_supervised};
use longshore_spawn::JoinSet;
use longshore_transport::{Backoff, DialAttempt, DialError, DialRace, HandshakeError, client_handshake};
use longshore_wire::handshake::RejectCode;
use longshore_wire::{ClusterUri, Code, Endpoint, Failure, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

/// How long the node with the larger id waits for the other to dial first. Two sessions are allowed, but one is enough.
const LARGER_ID_DIAL_DELAY: Duration = Duration::from_secs(1);
/// A session that lasts this long resets the backoff.
const STABLE_SESSION_DURATION: Duration = Duration::from_secs(5);
/// Maximum redial delay that another control node can request.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);
/// How often a node without any session runs discovery, because the registered addresses may be out of date.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);
/// How long an endpoint is assumed to belong to the node that last responded there.
const ENDPOINT_CACHE_TTL: Duration = Duration::from_secs(60);
/// After one node has responded, how long discovery waits for the others.
const DISCOVERY_LINGER: Duration = Duration::from_millis(250);
/// Maximum number of discovered endpoints that are dialed.
const MAX_ENDPOINTS: usize = 256;
/// How long discovery waits for the first response. This is longer than any dial and handshake.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Why an endpoint has not led to the wanted control node.
#[derive(Debug, thiserror::Error)]
pub(super) enum AttemptError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("{0}: {1}")]
    Handshake(Endpoint, Box<HandshakeError>),
    #[error("a different control node ({1}) responded at {0}")]
    OtherNode(Endpoint, NodeId),
}

/// Runs one redial loop for each known node.
pub(super) async fn dial_known_nodes(peers: Peers) {
    let mut known = peers.0.known.subscribe();
    let mut banned = peers.0.banned.subscribe();
    let mut loops = JoinSet::new();
    let mut running: BTreeMap<NodeId, (Vec<ClusterUri>, CancellationToken)> = BTreeMap::new();
    loop {
        let mut desired = known.borrow_and_update().clone();
        desired.remove(&peers.me().node);
        desired.retain(|node, _| !banned.borrow_and_update().contains_key(node));
        running.retain(|node, (addresses, stop)| {
            let keep = desired.get(node) == Some(addresses);
            if !keep {
                stop.cancel();
            }
            keep
        });
        for (node, addresses) in desired {
            running.entry(node).or_insert_with(|| {
                let stop = CancellationToken::new();
                let peers = peers.clone();
                let uris = addresses.clone();
                let redial_loop = run_supervised("redial", move || redial(peers.clone(), node, uris.clone()));
                loops.spawn(stop.clone().run_until_cancelled_owned(redial_loop));
                (addresses, stop)
            });
        }
        tokio::select! {
            biased;
            Some(_) = loops.join_next() => {}
            changed = known.changed() => if changed.is_err() { return },
            changed = banned.changed() => if changed.is_err() { return },
        }
    }
}

/// Dials one node whenever there is no session with it.
async fn redial(peers: Peers, node: NodeId, addresses: Vec<ClusterUri>) {
    let mut backoff = Backoff::default();
    let mut last_error = String::new();
    loop {
        if peers.session(node).is_none() {
            if peers.me().node > node {
                sleep(LARGER_ID_DIAL_DELAY).await;
            }
            if peers.session(node).is_none()
                && let Err(error) = dial_node(&peers, node, &addresses).await
            {
                log_failure(node, &mut last_error, error);
                sleep(backoff.next()).await;
                continue;
            }
        }
        last_error.clear();
        let connected_at = Instant::now();
        let retry_after = wait_for_disconnect(&peers, node).await;
        if connected_at.elapsed() >= STABLE_SESSION_DURATION {
            backoff.reset();
        }
        if let Some(delay) = retry_after {
            // Add jitter, so that nodes that received the same delay do not reconnect together.
            wait_for_connect(&peers, node, delay.min(MAX_RETRY_AFTER) + backoff.next()).await;
        } else if connected_at.elapsed() < STABLE_SESSION_DURATION {
            sleep(backoff.next()).await;
        }
    }
}

/// Logs a new error as a warning, and a repeated one at debug level.
fn log_failure(node: NodeId, last: &mut String, error: String) {
    if *last == error {
        tracing::debug!(peer = %node, error, "control node is still unreachable");
    } else {
        tracing::warn!(peer = %node, error, "control node is unreachable");
        *last = error;
    }
}

/// Waits until the last session with `node` has closed. Returns the redial delay that the node requested, if any.
async fn wait_for_disconnect(peers: &Peers, node: NodeId) -> Option<Duration> {
    let mut retry_after = None;
    while let Some(session) = peers.session(node) {
        retry_after = session.closed().await.retry_after;
    }
    retry_after
}

/// Waits at most `max_wait` for `node` to connect on its own.
async fn wait_for_connect(peers: &Peers, node: NodeId, max_wait: Duration) {
    let mut changed = peers.changed();
    let connected = async { while peers.session(node).is_none() && changed.changed().await.is_ok() {} };
    let _ = timeout(max_wait, connected).await;
}

/// Periodically runs discovery while this node knows other control nodes but is connected to none.
pub(super) async fn discover_when_isolated(peers: Peers) {
    loop {
        sleep(DISCOVERY_INTERVAL).await;
        let knows_others = peers.0.known.borrow().keys().any(|node| *node != peers.me().node);
        if knows_others && peers.connected().is_empty() {
            let found = discover(&peers).await;
            tracing::info!(found, "ran discovery because no other control node is connected");
        }
    }
}

/// Dials `addresses` until one leads to `node`.
pub(super) async fn dial_node(peers: &Peers, node: NodeId, addresses: &[ClusterUri]) -> Result<(), String> {
    peers.0.check_dial_allowed().await?;
    let mut failures = BTreeSet::new();
    let mut endpoints = Vec::new();
    for uri in addresses {
        match peers.0.options.discovery.resolve(uri).await {
            Ok(resolution) => endpoints.extend(resolution.endpoints),
            Err(error) => drop(failures.insert(error.to_string())),
        }
    }
    prefer_encrypted(&mut endpoints, &peers.0.options.uris);
    // That node dials this one too. After a power cut, it must not wait among the workers, which need the quorum.
    for admission in &peers.0.options.admissions {
        for endpoint in &endpoints {
            admission.prefer(endpoint.address.ip());
        }
    }
    endpoints.retain(|endpoint| match connected_node_at(peers, endpoint) {
        Some(found) if found != node => {
            failures.insert(AttemptError::OtherNode(endpoint.clone(), found).to_string());
            false
        }
        _ => true,
    });
    let mut race = DialRace::new(endpoints, &peers.0.options.dial);
    while let Some(dialed) = race.next().await {
        let endpoint = dialed.endpoint.clone();
        let error = match authenticate(peers, dialed, Some(node)).await {
            Ok(found) if found == node => return Ok(()),
            Ok(found) => AttemptError::OtherNode(endpoint, found),
            Err(error) => error,
        };
        failures.insert(error.to_string());
    }
    if failures.is_empty() {
        return Err("cannot dial the control node: it has no registered address".to_owned());
    }
    // The set is sorted, so that the same failures always produce the same message.
    Err(failures.into_iter().collect::<Vec<_>>().join("; "))
}

/// Removes the plaintext endpoints if there is an encrypted one, unless this node's own URIs name a plaintext transport.
/// A node advertises a plaintext listener for a load balancer, and a race of dials would sometimes end there.
pub(super) fn prefer_encrypted(endpoints: &mut Vec<Endpoint>, own_uris: &[ClusterUri]) {
    let names_plaintext = own_uris.iter().any(|uri| uri.transport.is_some_and(|transport| !transport.is_encrypted()));
    if !names_plaintext && endpoints.iter().any(|endpoint| endpoint.transport.is_encrypted()) {
        endpoints.retain(|endpoint| endpoint.transport.is_encrypted());
    }
}

/// Dials every endpoint that discovery finds. Once a node is connected, waits [`DISCOVERY_LINGER`] for the others,
/// whose dials then continue in the background. Returns a human-readable summary of the result.
pub(super) async fn discover(peers: &Peers) -> String {
    if let Err(reason) = peers.0.check_dial_allowed().await {
        return reason;
    }
    // A cluster without a plaintext listener has been reached encrypted, also before this node's restart.
    let is_encrypted = |uri: &ClusterUri| uri.transport.is_some_and(|transport| transport.is_encrypted());
    let advertised = Vec::from_iter(peers.0.known.borrow().values().flatten().map(is_encrypted));
    if !advertised.is_empty() && !advertised.contains(&false) {
        peers.0.options.discovery.require_encryption();
    }
    let mut endpoints = match peers.0.options.discovery.resolve_all(&peers.0.options.uris).await {
        Ok(resolution) => resolution.endpoints,
        Err(error) => return error.to_string(),
    };
    prefer_encrypted(&mut endpoints, &peers.0.options.uris);
    let mut found = BTreeSet::new();
    let mut failures = BTreeSet::new();
    let (report, mut reports) = mpsc::channel(MAX_ENDPOINTS);
    for endpoint in endpoints.into_iter().take(MAX_ENDPOINTS) {
        if let Some(node) = connected_node_at(peers, &endpoint) {
            found.insert(node);
        } else if lock(&peers.0.dials_in_progress).insert(endpoint.clone()) {
            let task = dial_endpoint(DialGuard { peers: peers.clone(), endpoint }, report.clone());
            peers.0.tracker.spawn(peers.0.stop.clone().run_until_cancelled_owned(task));
        } else {
            failures.insert(format!("{endpoint} has not responded yet"));
        }
    }
    drop(report);
    found.remove(&peers.me().node);
    let mut deadline = Instant::now() + if found.is_empty() { DISCOVERY_TIMEOUT } else { DISCOVERY_LINGER };
    while let Ok(Some(result)) = timeout_at(deadline, reports.recv()).await {
        match result {
            Ok(node) if node == peers.me().node => (),
            Ok(node) => {
                deadline = deadline.min(Instant::now() + DISCOVERY_LINGER);
                found.insert(node);
            }
            Err(error) => drop(failures.insert(error)),
        }
    }
    match (found.is_empty(), failures.is_empty()) {
        (false, _) => format!("control nodes {}", found.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")),
        (true, false) => failures.into_iter().collect::<Vec<_>>().join("; "),
        (true, true) => "discovery found no control node other than this one".to_owned(),
    }
}

/// Dials one endpoint for [`discover`], and reports which node responded.
async fn dial_endpoint(guard: DialGuard, report: mpsc::Sender<Result<NodeId, String>>) {
    let DialGuard { peers, endpoint } = &guard;
    let mut routes = DialRace::new([endpoint.clone()], &peers.0.options.dial);
    let mut failures = Vec::new();
    let outcome = loop {
        let Some(dialed) = routes.next().await else { break Err(failures.join("; ")) };
        match authenticate(peers, dialed, None).await {
            Ok(node) => {
                if endpoint.transport.is_encrypted() {
                    peers.0.options.discovery.require_encryption();
                }
                break Ok(node);
            }
            Err(failure) => failures.push(failure.to_string()),
        }
    };
    drop(guard);
    // Discovery may have stopped waiting.
    let _ = report.send(outcome).await;
}

/// Marks an endpoint as being dialed. Dropping it, even during a panic, allows the endpoint to be dialed again.
struct DialGuard {
    peers: Peers,
    endpoint: Endpoint,
}

impl Drop for DialGuard {
    fn drop(&mut self) {
        lock(&self.peers.0.dials_in_progress).remove(&self.endpoint);
    }
}

/// Returns the node that recently responded at this endpoint, if it is connected or is this node. Such an endpoint need
/// not be dialed.
fn connected_node_at(peers: &Peers, endpoint: &Endpoint) -> Option<NodeId> {
    let (node, seen_at) = lock(&peers.0.endpoint_nodes).get(endpoint).copied()?;
    let is_connected = node == peers.me().node || peers.session(node).is_some();
    (seen_at.elapsed() < ENDPOINT_CACHE_TTL && is_connected).then_some(node)
}

/// Runs the handshake on a new connection and starts the session. Returns the responding node, which may be this one.
pub(super) async fn authenticate(
    peers: &Peers,
    dialed: DialAttempt,
    expected: Option<NodeId>,
) -> Result<NodeId, AttemptError> {
    let options = &peers.0.options;
    let endpoint = dialed.endpoint;
    let link = dialed.result?;
    let authenticated = match client_handshake(link, &options.me, &options.keyring).await {
        Ok(authenticated) => Some(authenticated),
        Err(error) if error.code() == Some(RejectCode::SelfDialed) => None,
        Err(error) => {
            peers.0.record_rejection(&error);
            peers.note_rejection(&endpoint, &error);
            return Err(AttemptError::Handshake(endpoint, Box::new(error)));
        }
    };
    let node = authenticated.as_ref().map_or(options.me.node, |authenticated| authenticated.peer.node);
    {
        let mut cache = lock(&peers.0.endpoint_nodes);
        cache.retain(|_, (_, seen_at)| seen_at.elapsed() < ENDPOINT_CACHE_TTL);
        cache.insert(endpoint, (node, Instant::now()));
    }
    if let Some(authenticated) = authenticated {
        // The address of a removed node may now belong to another node. Attempts to reach the removed node must not
        // replace that node's session, which would close all tunnels on it each time.
        if expected.is_some_and(|expected| expected != node) && peers.session(node).is_some() {
            peers.reject(
                authenticated,
                Failure::new(
                    Code::Conflict,
                    "node id mismatch: the dialer expected a different control node at this address",
                ),
            );
        } else {
            peers.adopt(authenticated);
        }
    }
    Ok(node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plaintext_is_dialed_only_if_it_is_configured_or_all_that_a_node_has() {
        let dialed = |advertised: &[&str], own_uri: &str| {
            let endpoint = |transport: &&str| Endpoint {
                transport: transport.parse().unwrap(),
                address: "127.0.0.1:1".parse().unwrap(),
                host: "c1".into(),
                path: "/".into(),
                tls_verify: None,
            };
            let mut endpoints = advertised.iter().map(endpoint).collect();
            prefer_encrypted(&mut endpoints, &[own_uri.parse().unwrap()]);
            Vec::from_iter(endpoints.iter().map(|endpoint| endpoint.transport.to_string()))
        };
        assert_eq!(dialed(&["ws", "tls"], "longshore://c1"), ["tls"]);
        assert_eq!(dialed(&["ws", "tls"], "longshore://c1;transport=tcp"), ["ws", "tls"]);
        assert_eq!(dialed(&["tcp"], "longshore://c1"), ["tcp"]);
    }
}
