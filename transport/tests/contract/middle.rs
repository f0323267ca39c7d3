//! A man in the middle that records traffic, modifies messages, or terminates TLS with its own certificate.

use crate::attacks::{receive, send};
use crate::harness::{Cluster, HandshakeResult, client_tls, endpoint, listen, server_tls};
use longshore_transport::{
    Admission, ClientTls, ClientTlsOptions, DialOptions, Link, ListenOptions, Listener, ServerTls, dial,
};
use longshore_wire::handshake::{Binding, Challenge, Hello, Message, RejectCode};
use longshore_wire::uri::{DEFAULT_WS_PATH, TlsVerify};
use longshore_wire::{ClusterId, NodeId, Role, Transport};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The bytes that passed through one end of a link.
#[derive(Debug, Clone, Default)]
pub(crate) struct Recording {
    pub(crate) written: Vec<u8>,
    pub(crate) read: Vec<u8>,
}

/// Wraps a link so that all bytes read and written at this end are recorded.
pub(crate) fn record_link(link: Link) -> (Link, Arc<Mutex<Recording>>) {
    let recording = Arc::<Mutex<Recording>>::default();
    let info = link.info.clone();
    (Link::new(Recorder { link, recording: Arc::clone(&recording) }, info), recording)
}

/// A link wrapper that copies every byte read or written into `recording`.
struct Recorder {
    link: Link,
    recording: Arc<Mutex<Recording>>,
}

impl AsyncRead for Recorder {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let result = Pin::new(&mut self.link.io).poll_read(cx, buf);
        self.recording.lock().unwrap().read.extend_from_slice(&buf.filled()[before..]);
        result
    }
}

impl AsyncWrite for Recorder {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.link.io).poll_write(cx, buf);
        if let Poll::Ready(Ok(length)) = result {
            self.recording.lock().unwrap().written.extend_from_slice(&buf[..length]);
        }
        result
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.link.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.link.io).poll_shutdown(cx)
    }
}

/// A modification that the man in the middle applies to handshake messages.
type Tamper = fn(&mut Message);

/// A worker connects over `outer` to the man in the middle, which connects over `inner` to the control node.
struct MitmSetup {
    /// The transport between the worker and the man in the middle.
    outer: Transport,
    /// The transport between the man in the middle and the control node.
    inner: Transport,
    /// The TLS identity that the man in the middle presents to the worker.
    middle: ServerTls,
    /// The worker's settings for verifying that identity.
    client: ClientTls,
    /// Applied to the first handshake message in each direction.
    change: Tamper,
}

impl MitmSetup {
    fn new(outer: Transport, inner: Transport) -> Self {
        Self { outer, inner, middle: server_tls(), client: client_tls(), change: |_| {} }
    }

    /// Connects a worker that has the correct secret. Returns the results of both sides.
    async fn run_handshake(self) -> (HandshakeResult, HandshakeResult) {
        let cluster = Cluster::new();
        let real = listen(self.inner).await;
        let bind = "127.0.0.1:0".parse().unwrap();
        let path = DEFAULT_WS_PATH.to_owned();
        let tls = Some(self.middle);
        let options = ListenOptions { transport: self.outer, bind, path, tls, admission: Admission::default() };
        let fake = Listener::bind(options).await.unwrap();
        let to_fake = endpoint(self.outer, fake.local_addr());
        let to_real = endpoint(self.inner, real.local_addr());

        let mut middle = tokio::task::JoinSet::new();
        middle.spawn(async move {
            let mut victim = fake.accept().await.unwrap().upgrade().await.unwrap();
            let mut upstream = dial(&to_real, &DialOptions::new(client_tls())).await.unwrap();
            relay_message(&mut victim, &mut upstream, self.change).await;
            relay_message(&mut upstream, &mut victim, self.change).await;
            let _ = tokio::io::copy_bidirectional(&mut victim.io, &mut upstream.io).await;
        });
        let options = DialOptions::new(self.client);
        let client = async { cluster.client().connect(dial(&to_fake, &options).await.unwrap()).await };
        let server = async { cluster.serve(real.accept().await.unwrap().upgrade().await.unwrap()).await };
        let outcome = tokio::join!(client, server);
        middle.shutdown().await;
        outcome
    }
}

/// Relays one message, after applying `change` to it.
async fn relay_message(from: &mut Link, to: &mut Link, change: Tamper) {
    let mut message = receive(from).await;
    change(&mut message);
    send(to, &message).await;
}

#[tokio::test]
async fn a_tls_man_in_the_middle_is_detected() {
    for transport in [Transport::Tls, Transport::Wss] {
        let (dialed, accepted) = MitmSetup::new(transport, transport).run_handshake().await;
        let client_error = dialed.unwrap_err();
        let server_error = accepted.unwrap_err();
        assert_eq!(
            (client_error.code(), server_error.code()),
            (Some(RejectCode::Credential), Some(RejectCode::Credential))
        );
        assert!(client_error.to_string().contains("is being intercepted"), "{client_error}");
    }
}

#[tokio::test]
async fn the_tls_binding_cannot_be_stripped_in_transit() {
    let mut setup = MitmSetup::new(Transport::Tls, Transport::Tls);
    setup.change = |message| {
        if let Message::Hello(hello) = message {
            hello.binding = Binding::None;
        }
    };
    let (dialed, accepted) = setup.run_handshake().await;
    assert!(dialed.is_err());
    assert_eq!(accepted.unwrap_err().code(), Some(RejectCode::Credential));
}

/// Asserts that each modification makes the handshake fail on both sides.
async fn assert_all_rejected(changes: &[(&str, Tamper)]) {
    for (field, change) in changes {
        let (dialed, accepted) =
            MitmSetup { change: *change, ..MitmSetup::new(Transport::Tcp, Transport::Tcp) }.run_handshake().await;
        assert!(dialed.is_err() && accepted.is_err(), "{field}");
    }
}

/// Builds a `Tamper` that applies a closure to messages of one kind, and leaves the others unchanged.
macro_rules! change {
    ($kind:ident, $change:expr) => {
        |message| {
            let change: fn(&mut $kind) = $change;
            if let Message::$kind(inner) = message {
                change(inner);
            }
        }
    };
}

#[tokio::test]
async fn attack_05_no_field_of_the_hello_can_be_changed() {
    assert_all_rejected(&[
        ("version", change!(Hello, |hello| hello.version += 1)),
        ("node", change!(Hello, |hello| hello.node = NodeId::from_u128(77))),
        ("role", change!(Hello, |hello| hello.role = Role::Client)),
        ("cluster", change!(Hello, |hello| hello.cluster.push('x'))),
        ("cluster_id", change!(Hello, |hello| hello.cluster_id = Some(ClusterId::from_u128(7)))),
        ("credential", change!(Hello, |hello| hello.credential = "control".to_owned())),
        ("nonce", change!(Hello, |hello| hello.nonce[0] ^= 1)),
        ("release", change!(Hello, |hello| hello.release.push('x'))),
    ])
    .await;
}

#[tokio::test]
async fn attack_05_no_field_of_the_challenge_can_be_changed() {
    assert_all_rejected(&[
        ("node", change!(Challenge, |challenge| challenge.node = NodeId::from_u128(77))),
        ("cluster", change!(Challenge, |challenge| challenge.cluster.push('x'))),
        ("cluster_id", change!(Challenge, |challenge| challenge.cluster_id = Some(ClusterId::from_u128(7)))),
        ("nonce", change!(Challenge, |challenge| challenge.nonce[0] ^= 1)),
        ("iterations", change!(Challenge, |challenge| challenge.iterations = 4097)),
        ("salt", change!(Challenge, |challenge| challenge.salt[0] ^= 1)),
        ("release", change!(Challenge, |challenge| challenge.release.push('x'))),
    ])
    .await;
}

#[tokio::test]
async fn tls_termination_by_a_load_balancer_is_reported() {
    let (dialed, accepted) = MitmSetup::new(Transport::Wss, Transport::Ws).run_handshake().await;
    let client_error = dialed.unwrap_err();
    assert_eq!(
        (client_error.code(), accepted.unwrap_err().code()),
        (Some(RejectCode::Binding), Some(RejectCode::Binding))
    );
    assert!(client_error.to_string().contains("balancer"), "{client_error}");
}

#[tokio::test]
async fn a_load_balancer_with_a_trusted_certificate_may_terminate_tls() {
    for (outer, inner) in [(Transport::Wss, Transport::Ws), (Transport::Tls, Transport::Tls)] {
        let dir = tempfile::tempdir().unwrap();
        let middle = ServerTls::self_signed(&["localhost".to_owned()], Some(dir.path())).unwrap();
        let pin_file = Some(dir.path().join("tls.crt"));
        let options = ClientTlsOptions { verify: TlsVerify::Pin, ca_file: None, pin_file };
        let client = ClientTls::new(options).unwrap();
        let (dialed, accepted) = MitmSetup { middle, client, ..MitmSetup::new(outer, inner) }.run_handshake().await;
        assert!(dialed.is_ok() && accepted.is_ok(), "{dialed:?} {accepted:?}");
    }
}
