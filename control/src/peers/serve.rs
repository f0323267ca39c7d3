//! Serves one session with a control node: handles session management requests, and dispatches all other classes.

use super::{LEAVING_ACK_TIMEOUT, Peers, lock};
use bytes::Bytes;
use longshore_transport::{AuthenticatedLink, Head, Request, Session, SessionHandler, Stream};
use longshore_wire::{Code, Failure, class};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long a superseded session stays open so that in-flight requests can finish.
pub(super) const DRAIN_DELAY: Duration = Duration::from_secs(2);
/// Maximum additional wait for requests that are still in flight, in either direction.
const IN_FLIGHT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the peer to acknowledge that it will send no new requests on a superseded session.
const SUPERSEDED_ACK_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a superseded session is checked for in-flight requests.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Handles the requests of one session with a control node.
struct PeerHandler {
    peers: Peers,
    /// Distinguishes this session from others with the same node.
    number: u64,
}

impl PeerHandler {
    /// Returns the handler for a message: the Raft handler if its class starts with `raft.`, otherwise the default
    /// handler.
    fn handler_for(&self, head: Head<'_>) -> Result<Arc<dyn SessionHandler>, Failure> {
        let is_raft = head.worker.is_none() && head.class.starts_with(class::RAFT_PREFIX);
        let handler = lock(if is_raft { &self.peers.0.raft_handler } else { &self.peers.0.default_handler }).clone();
        handler.ok_or_else(|| Failure::new(Code::Unavailable, "this control node is starting or stopping"))
    }
}

impl SessionHandler for PeerHandler {
    fn request(&self, session: &Session, request: Request) {
        let (table, node) = (&self.peers.0.table, session.peer().node);
        match request.class.as_str() {
            class::LEAVING if request.worker.is_none() => {
                tracing::info!(%node, "a control node is about to stop");
                table.mark_leaving(node);
                request.reply(Ok(Bytes::new()));
            }
            class::SUPERSEDED if request.worker.is_none() => {
                table.demote(node, self.number);
                request.reply(Ok(Bytes::new()));
            }
            _ => match self.handler_for(request.head()) {
                Ok(handler) => handler.request(session, request),
                Err(failure) => request.reply(Err(failure)),
            },
        }
    }

    fn open(&self, session: &Session, head: Head<'_>, body: Bytes, stream: Stream) {
        match self.handler_for(head) {
            Ok(handler) => handler.open(session, head, body, stream),
            Err(failure) => stream.reset(failure),
        }
    }
}

/// Starts a session, and makes it the one in use for its node until it closes.
pub(super) fn start(peers: &Peers, link: AuthenticatedLink) {
    let number = peers.0.table.next_number();
    let handler = PeerHandler { peers: peers.clone(), number };
    let session = Session::start(link, peers.0.options.session.clone(), Arc::new(handler));
    peers.0.table.insert(number, &session);
    tracing::info!(peer = %session.peer().node, carrier = %session.peer().carrier, "established a session with a control node");
    close_older(peers, &session, number);
    let peers = peers.clone();
    peers.0.tracker.clone().spawn(async move {
        let node = session.peer().node;
        if peers.is_leaving(peers.me().node) {
            // Repeat the announcement: a new session clears this node's leaving state on the peer.
            let _ = session.request(class::LEAVING, Bytes::new(), LEAVING_ACK_TIMEOUT).await;
        }
        let reason = session.closed().await.reason;
        peers.0.table.remove(node, number);
        peers.heed_close(&reason);
        tracing::info!(peer = %node, %reason, "the session with a control node has closed");
    });
}

/// Drains and closes the older sessions with the peer of `session`. Of the two control nodes, only the one with the
/// smaller id does this.
fn close_older(peers: &Peers, session: &Session, number: u64) {
    let older = peers.0.table.superseded(session.peer().node, number);
    if older.is_empty() {
        return;
    }
    let stop = peers.0.stop.clone();
    let newer = session.clone();
    peers.0.tracker.spawn(async move {
        let drained = async {
            sleep(DRAIN_DELAY).await;
            // When both nodes dial at once, the peer may use the older session.
            for session in &older {
                let _ = session.request(class::SUPERSEDED, Bytes::new(), SUPERSEDED_ACK_TIMEOUT).await;
            }
            let _ = timeout(IN_FLIGHT_TIMEOUT, wait_until_idle(&older)).await;
        };
        tokio::select! {
            () = stop.cancelled() => (),
            () = drained => (),
            // The newer session closed first, so the older ones are still needed.
            _ = newer.closed() => return,
        }
        for session in older {
            session.close(Failure::new(
                Code::Conflict,
                "a newer session between the same two nodes has replaced this one",
            ));
        }
    });
}

/// Waits until none of these sessions has a request in flight.
async fn wait_until_idle(sessions: &[Session]) {
    while sessions.iter().any(|session| session.pending_calls() + session.inbound_request_count() > 0) {
        sleep(IDLE_POLL_INTERVAL).await;
    }
}
