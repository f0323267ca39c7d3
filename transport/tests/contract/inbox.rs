//! Session fixtures, and a handler that queues incoming messages for the test to inspect.

use crate::harness::{Cluster, pair};
use bytes::Bytes;
use longshore_transport::{
    AuthenticatedLink, Carrier, Head, Link, Peer, RefuseAll, Request, Service, Session, SessionKey, SessionOptions,
    Stream, memory_pair,
};
use longshore_wire::{NodeId, Role};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

/// A request timeout that is longer than any request in these tests takes.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// A message or stream received from the peer.
#[derive(Debug)]
pub(crate) enum Arrival {
    Request(Request),
    Notice(String, Bytes),
    Stream(String, Stream),
}

/// Sends everything that it receives to an [`Inbox`].
struct Queue(mpsc::Sender<Arrival>);

impl Service for Queue {
    fn request(&self, _: &Session, request: Request) {
        self.0.try_send(Arrival::Request(request)).unwrap();
    }

    fn notify(&self, _: &Session, head: Head<'_>, body: Bytes) {
        self.0.try_send(Arrival::Notice(head.class.to_owned(), body)).unwrap();
    }

    fn open(&self, _: &Session, head: Head<'_>, _: Bytes, stream: Stream) {
        self.0.try_send(Arrival::Stream(head.class.to_owned(), stream)).unwrap();
    }
}

/// The incoming messages of one session.
pub(crate) struct Inbox(mpsc::Receiver<Arrival>);

impl Inbox {
    /// Creates an inbox and the handler that fills it.
    pub(crate) fn new() -> (Self, Arc<dyn Service>) {
        let (sender, receiver) = mpsc::channel(4096);
        (Self(receiver), Arc::new(Queue(sender)))
    }

    /// Returns the next message, or `None` once the session has closed.
    pub(crate) async fn next(&mut self) -> Option<Arrival> {
        self.0.recv().await
    }

    pub(crate) async fn request(&mut self) -> Request {
        match self.next().await {
            Some(Arrival::Request(request)) => request,
            other => panic!("expected a request, got {other:?}"),
        }
    }

    pub(crate) async fn stream(&mut self) -> Stream {
        match self.next().await {
            Some(Arrival::Stream(_, stream)) => stream,
            other => panic!("expected a stream, got {other:?}"),
        }
    }
}

/// Echoes the body of each request and the bytes of each stream.
#[derive(Default)]
pub(crate) struct Echo(std::sync::Mutex<JoinSet<()>>);

impl Service for Echo {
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
pub(crate) async fn cancelled(request: Request) {
    let (running, stopped) = oneshot::channel::<()>();
    request.spawn(async move {
        let _running = running;
        pending().await
    });
    assert!(stopped.await.is_err());
}

/// Returns the dialing end and the accepting end of an authenticated link over `carrier`.
pub(crate) async fn ends(carrier: Carrier) -> (AuthenticatedLink, AuthenticatedLink) {
    let cluster = Cluster::new();
    let (dialled, accepted) = cluster.meet(&cluster.client(), pair(carrier).await).await;
    (dialled.unwrap(), accepted.unwrap())
}

pub(crate) fn start(link: AuthenticatedLink, service: Arc<dyn Service>) -> Session {
    Session::start(link, SessionOptions::default(), service)
}

/// Returns the session of a worker that rejects all requests, its control node's session, and that node's inbox.
pub(crate) async fn session(carrier: Carrier) -> (Session, Session, Inbox) {
    let (dialled, accepted) = ends(carrier).await;
    let (inbox, service) = Inbox::new();
    (start(dialled, Arc::new(RefuseAll)), start(accepted, service), inbox)
}

/// Returns the sessions of a worker and of a control node that echoes.
pub(crate) async fn echo(carrier: Carrier) -> (Session, Session) {
    let (dialled, accepted) = ends(carrier).await;
    (start(dialled, Arc::new(RefuseAll)), start(accepted, Arc::new(Echo::default())))
}

/// Marks one end of a link as authenticated without running a handshake.
pub(crate) fn proven(link: Link, client: bool) -> AuthenticatedLink {
    let (node, role) = if client { (2, Role::Control) } else { (1, Role::Worker) };
    let peer = Peer {
        node: NodeId::from_u128(node),
        role,
        credential: "worker".into(),
        secret: 1,
        key: SessionKey::new([0; 32]),
        cluster_id: None,
        release: "test".into(),
        carrier: link.info.carrier,
        remote: link.info.remote,
    };
    AuthenticatedLink { link, peer, client }
}

/// Returns both ends of an in-memory session, without a handshake.
pub(crate) fn in_memory(options: &SessionOptions, service: Arc<dyn Service>) -> (Session, Session) {
    let (a, b) = memory_pair();
    let here = Session::start(proven(a, true), options.clone(), Arc::new(RefuseAll));
    (here, Session::start(proven(b, false), options.clone(), service))
}
