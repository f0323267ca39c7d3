//! Session fixtures, and a handler that queues incoming messages for the test to inspect.

use crate::harness::{Cluster, link_pair};
use bytes::Bytes;
use longshore_transport::{
    AuthenticatedLink, Carrier, Head, Link, Peer, RejectAll, Request, Session, SessionHandler, SessionKey,
    SessionOptions, Stream, memory_pair,
};
use longshore_wire::{NodeId, Role};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

/// A request timeout that is longer than any request in these tests takes.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A message or stream received from the peer.
#[derive(Debug)]
pub(crate) enum Incoming {
    Request(Request),
    /// A one-way message: its class, which names the type of the message, and its body.
    Notification(String, Bytes),
    /// A stream that the peer opened, with the class (message type) of its opening frame.
    Stream(String, Stream),
}

/// Sends everything that it receives to an [`Inbox`].
struct QueueHandler(mpsc::Sender<Incoming>);

impl SessionHandler for QueueHandler {
    fn request(&self, _: &Session, request: Request) {
        self.0.try_send(Incoming::Request(request)).unwrap();
    }

    fn notify(&self, _: &Session, head: Head<'_>, body: Bytes) {
        self.0.try_send(Incoming::Notification(head.class.to_owned(), body)).unwrap();
    }

    fn open(&self, _: &Session, head: Head<'_>, _: Bytes, stream: Stream) {
        self.0.try_send(Incoming::Stream(head.class.to_owned(), stream)).unwrap();
    }
}

/// The incoming messages of one session.
pub(crate) struct Inbox(mpsc::Receiver<Incoming>);

impl Inbox {
    /// Creates an inbox and the handler that fills it.
    pub(crate) fn new() -> (Self, Arc<dyn SessionHandler>) {
        let (sender, receiver) = mpsc::channel(4096);
        (Self(receiver), Arc::new(QueueHandler(sender)))
    }

    /// Returns the next message, or `None` once the session has closed.
    pub(crate) async fn next(&mut self) -> Option<Incoming> {
        self.0.recv().await
    }

    /// Returns the next message, and panics unless it is a request.
    pub(crate) async fn request(&mut self) -> Request {
        match self.next().await {
            Some(Incoming::Request(request)) => request,
            other => panic!("expected a request, got {other:?}"),
        }
    }

    /// Returns the next message, and panics unless it is a stream.
    pub(crate) async fn stream(&mut self) -> Stream {
        match self.next().await {
            Some(Incoming::Stream(_, stream)) => stream,
            other => panic!("expected a stream, got {other:?}"),
        }
    }
}

/// Echoes the body of each request and the bytes of each stream.
#[derive(Default)]
pub(crate) struct EchoHandler(std::sync::Mutex<JoinSet<()>>);

impl SessionHandler for EchoHandler {
    fn request(&self, _: &Session, mut request: Request) {
        let body = std::mem::take(&mut request.body);
        request.reply(Ok(body));
    }

    fn open(&self, _: &Session, _: Head<'_>, _: Bytes, stream: Stream) {
        self.0.lock().unwrap().spawn(async move {
            let (mut reader, mut writer) = tokio::io::split(stream);
            // The peer may reset the stream, so errors are ignored.
            if tokio::io::copy(&mut reader, &mut writer).await.is_ok() {
                let _ = tokio::io::AsyncWriteExt::shutdown(&mut writer).await;
            }
        });
    }
}

/// Resolves when the peer cancels the request or the session closes.
pub(crate) async fn wait_for_cancel(request: Request) {
    let (running, stopped) = oneshot::channel::<()>();
    request.spawn(async move {
        let _running = running;
        pending().await
    });
    assert!(stopped.await.is_err());
}

/// Returns the dialing end and the accepting end of an authenticated link over `carrier`.
pub(crate) async fn authenticated_pair(carrier: Carrier) -> (AuthenticatedLink, AuthenticatedLink) {
    let cluster = Cluster::new();
    let (dialed, accepted) = cluster.run_handshake(&cluster.client(), link_pair(carrier).await).await;
    (dialed.unwrap(), accepted.unwrap())
}

/// Starts a session with the default options.
pub(crate) fn start(link: AuthenticatedLink, handler: Arc<dyn SessionHandler>) -> Session {
    Session::start(link, SessionOptions::default(), handler)
}

/// Returns the session of a worker that rejects all requests, its control node's session, and that node's inbox.
pub(crate) async fn inbox_sessions(carrier: Carrier) -> (Session, Session, Inbox) {
    let (dialed, accepted) = authenticated_pair(carrier).await;
    let (inbox, handler) = Inbox::new();
    (start(dialed, Arc::new(RejectAll)), start(accepted, handler), inbox)
}

/// Returns the sessions of a worker and of a control node that echoes.
pub(crate) async fn echo_sessions(carrier: Carrier) -> (Session, Session) {
    let (dialed, accepted) = authenticated_pair(carrier).await;
    (start(dialed, Arc::new(RejectAll)), start(accepted, Arc::new(EchoHandler::default())))
}

/// Marks one end of a link as authenticated without running a handshake.
pub(crate) fn fake_authenticated(link: Link, is_client: bool) -> AuthenticatedLink {
    let (node, role) = if is_client { (2, Role::Control) } else { (1, Role::Worker) };
    let peer = Peer {
        node: NodeId::from_u128(node),
        role,
        credential: "worker".into(),
        secret_number: 1,
        key: SessionKey::new([0; 32]),
        cluster_id: None,
        incarnation: None,
        release: "test".into(),
        carrier: link.info.carrier,
        remote: link.info.remote,
    };
    AuthenticatedLink { link, peer, is_client }
}

/// Returns both ends of an in-memory session, without a handshake.
pub(crate) fn in_memory_sessions(options: &SessionOptions, handler: Arc<dyn SessionHandler>) -> (Session, Session) {
    let (a, b) = memory_pair();
    let client = Session::start(fake_authenticated(a, true), options.clone(), Arc::new(RejectAll));
    (client, Session::start(fake_authenticated(b, false), options.clone(), handler))
}
