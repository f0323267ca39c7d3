//! Keeps a session with every control node that is known, and finds others through discovery while there is none.

use super::{Peers, keep_running, lock};
use longshore_transport::{Backoff, Dialled, Race, client_handshake, dial};
use longshore_wire::handshake::RejectCode;
use longshore_wire::{ClusterUri, Code, Endpoint, Failure, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

/// The node with the larger id lets the other one dial first: two sessions are allowed, but one is enough.
const OTHER_FIRST: Duration = Duration::from_secs(1);
/// After a session that lasted this long, the next pause is short again.
const ESTABLISHED: Duration = Duration::from_secs(5);
/// Longest time that a control node can ask others to stay away.
const MAX_STAY_AWAY: Duration = Duration::from_secs(60);
/// A node without any session for this long asks discovery, since the registered addresses may be old.
const ALONE: Duration = Duration::from_secs(5);
/// For this long an address is known to belong to the node that last answered there.
const ADDRESS_KNOWN: Duration = Duration::from_secs(60);
/// When one node has answered, others have this long to answer too.
const LINGER: Duration = Duration::from_millis(250);
/// Most endpoints that discovery may lead to.
const MAX_ENDPOINTS: usize = 256;
/// Longer than any dial and handshake.
const LONGEST_DIAL: Duration = Duration::from_secs(60);

/// Runs one redial loop for each known node.
pub(super) async fn keep_known(peers: Peers) {
    let mut known = peers.0.known.subscribe();
    let mut banned = peers.0.banned.subscribe();
    let mut loops = JoinSet::new();
    let mut running: BTreeMap<NodeId, (Vec<ClusterUri>, CancellationToken)> = BTreeMap::new();
    loop {
        let mut wanted = known.borrow_and_update().clone();
        wanted.remove(&peers.me().node);
        wanted.retain(|node, _| !banned.borrow_and_update().contains_key(node));
        running.retain(|node, (addresses, stop)| {
            let keep = wanted.get(node) == Some(addresses);
            if !keep {
                stop.cancel();
            }
            keep
        });
        for (node, addresses) in wanted {
            running.entry(node).or_insert_with(|| {
                let stop = CancellationToken::new();
                let (peers, to) = (peers.clone(), addresses.clone());
                let dialling = keep_running("dialling of one node", move || redial(peers.clone(), node, to.clone()));
                loops.spawn(stop.clone().run_until_cancelled_owned(dialling));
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
                sleep(OTHER_FIRST).await;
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
        let since = Instant::now();
        let stay_away = until_disconnected(&peers, node).await;
        if since.elapsed() >= ESTABLISHED {
            backoff.reset();
        }
        if let Some(time) = stay_away {
            // With jitter: nodes that were told the same time must not come back together.
            until_connected(&peers, node, time.min(MAX_STAY_AWAY) + backoff.next()).await;
        } else if since.elapsed() < ESTABLISHED {
            sleep(backoff.next()).await;
        }
    }
}

/// Warns only when the error is a new one.
fn log_failure(node: NodeId, last: &mut String, error: String) {
    if *last == error {
        tracing::debug!(peer = %node, error, "control node still not reached");
    } else {
        tracing::warn!(peer = %node, error, "control node not reached");
        *last = error;
    }
}

/// Resolves when the last session has ended; returns the time for which the other node asked to stay away.
async fn until_disconnected(peers: &Peers, node: NodeId) -> Option<Duration> {
    let mut stay_away = None;
    while let Some(session) = peers.session(node) {
        stay_away = session.closed().await.retry_after;
    }
    stay_away
}

/// Waits until the node has connected by itself, at most for `time`.
async fn until_connected(peers: &Peers, node: NodeId, time: Duration) {
    let mut changed = peers.changed();
    let connected = async { while peers.session(node).is_none() && changed.changed().await.is_ok() {} };
    let _ = timeout(time, connected).await;
}

/// Asks discovery whenever this node knows other control nodes but has no session for a while.
pub(super) async fn discover_when_alone(peers: Peers) {
    loop {
        sleep(ALONE).await;
        let knows_others = peers.0.known.borrow().keys().any(|node| *node != peers.me().node);
        if knows_others && peers.connected().is_empty() {
            let found = discover(&peers).await;
            tracing::info!(found, "no other control node is connected; discovery was asked");
        }
    }
}

/// Dials the addresses until one leads to this control node.
pub(super) async fn dial_node(peers: &Peers, node: NodeId, addresses: &[ClusterUri]) -> Result<(), String> {
    peers.0.may_dial().await?;
    let mut failures = BTreeSet::new();
    let mut endpoints = Vec::new();
    for uri in addresses {
        match peers.0.options.discovery.resolve(uri).await {
            Ok(resolution) => endpoints.extend(resolution.endpoints),
            Err(error) => drop(failures.insert(error.to_string())),
        }
    }
    endpoints.retain(|endpoint| match connected_at(peers, endpoint).filter(|found| *found != node) {
        Some(found) => {
            failures.insert(format!("{endpoint} belongs to control node {found} now"));
            false
        }
        None => true,
    });
    let mut race = Race::new(endpoints, &peers.0.options.dial);
    while let Some(dialled) = race.next().await {
        let endpoint = dialled.endpoint.clone();
        failures.insert(match authenticate(peers, dialled, Some(node)).await {
            Ok(found) if found == node => return Ok(()),
            Ok(found) => format!("{endpoint} belongs to control node {found} now"),
            Err(error) => error,
        });
    }
    if failures.is_empty() {
        return Err("it has registered no address".to_owned());
    }
    // In the same order each time, so that the same failures are recognized.
    Err(failures.into_iter().collect::<Vec<_>>().join("; "))
}

/// Dials all that discovery finds. Once a node is connected, the others have [`LINGER`] to answer, and then go on by themselves.
/// Returns a sentence that says what came of it.
pub(super) async fn discover(peers: &Peers) -> String {
    if let Err(why) = peers.0.may_dial().await {
        return why;
    }
    let endpoints = match peers.0.options.discovery.resolve_all(&peers.0.options.uris).await {
        Ok(resolution) => resolution.endpoints,
        Err(error) => return error.to_string(),
    };
    let (mut found, mut failures) = (BTreeSet::new(), BTreeSet::new());
    let (report, mut reports) = mpsc::channel(MAX_ENDPOINTS);
    for endpoint in endpoints.into_iter().take(MAX_ENDPOINTS) {
        if let Some(node) = connected_at(peers, &endpoint) {
            found.insert(node);
        } else if lock(&peers.0.dialling).insert(endpoint.clone()) {
            let dialling = dial_endpoint(Dialling { peers: peers.clone(), endpoint }, report.clone());
            peers.0.tracker.spawn(peers.0.stop.clone().run_until_cancelled_owned(dialling));
        } else {
            failures.insert(format!("{endpoint} has not answered yet"));
        }
    }
    drop(report);
    found.remove(&peers.me().node);
    let mut end = Instant::now() + if found.is_empty() { LONGEST_DIAL } else { LINGER };
    while let Ok(Some(answer)) = timeout_at(end, reports.recv()).await {
        match answer {
            Ok(node) if node == peers.me().node => (),
            Ok(node) => {
                end = end.min(Instant::now() + LINGER);
                found.insert(node);
            }
            Err(error) => drop(failures.insert(error)),
        }
    }
    match (found.is_empty(), failures.is_empty()) {
        (false, _) => format!("control nodes {}", found.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")),
        (true, false) => failures.into_iter().collect::<Vec<_>>().join("; "),
        (true, true) => "discovery leads only to this node itself".to_owned(),
    }
}

/// Dials one endpoint for [`discover`], and reports the node that has answered.
async fn dial_endpoint(dialling: Dialling, report: mpsc::Sender<Result<NodeId, String>>) {
    let Dialling { peers, endpoint } = &dialling;
    let begun = Instant::now();
    let result = dial(endpoint, &peers.0.options.dial).await;
    let dialled = Dialled { endpoint: endpoint.clone(), result, took: begun.elapsed() };
    let answer = authenticate(peers, dialled, None).await;
    drop(dialling);
    // Discovery may have stopped waiting.
    let _ = report.send(answer).await;
}

/// An endpoint that is being dialled. It may be dialled again once this is dropped, also by a panic.
struct Dialling {
    peers: Peers,
    endpoint: Endpoint,
}

impl Drop for Dialling {
    fn drop(&mut self) {
        lock(&self.peers.0.dialling).remove(&self.endpoint);
    }
}

/// The node that answered at this endpoint lately, if it is connected or this node itself: then it need not be dialled.
fn connected_at(peers: &Peers, endpoint: &Endpoint) -> Option<NodeId> {
    let (node, since) = lock(&peers.0.answered).get(endpoint).copied()?;
    let is_connected = node == peers.me().node || peers.session(node).is_some();
    (since.elapsed() < ADDRESS_KNOWN && is_connected).then_some(node)
}

/// Runs the handshake on a new connection and starts the session. Returns the node that has answered, which may be this one.
async fn authenticate(peers: &Peers, dialled: Dialled, expected: Option<NodeId>) -> Result<NodeId, String> {
    let options = &peers.0.options;
    let (endpoint, link) = (dialled.endpoint, dialled.result.map_err(|error| error.to_string())?);
    let proven = match client_handshake(link, &options.me, &options.keyring).await {
        Ok(proven) => Some(proven),
        Err(error) if error.code() == Some(RejectCode::SelfDialled) => None,
        Err(error) => {
            peers.0.note_refusal(&error);
            return Err(format!("{endpoint}: {error}"));
        }
    };
    let node = proven.as_ref().map_or(options.me.node, |proven| proven.peer.node);
    {
        let mut answered = lock(&peers.0.answered);
        answered.retain(|_, (_, since)| since.elapsed() < ADDRESS_KNOWN);
        answered.insert(endpoint, (node, Instant::now()));
    }
    if let Some(proven) = proven {
        // The address of a removed node may belong to another one now. Its session must not be replaced, and all tunnels on it
        // cut, at every attempt to reach the removed node.
        if expected.is_some_and(|expected| expected != node) && peers.session(node).is_some() {
            peers.decline(proven, Failure::new(Code::Conflict, "another control node was expected at this address"));
        } else {
            peers.adopt(proven);
        }
    }
    Ok(node)
}
