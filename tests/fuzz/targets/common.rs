//! Helpers for the targets: a cluster of two nodes, and a way to run a future without blocking.

use longshore_transport::{
    AuthenticatedLink, HandshakeError, Identity, Keyring, Link, Secret, client_handshake, make_verifier, memory_pair,
    server_handshake,
};
use longshore_wire::credential::{MIN_ITERATIONS, Verifier};
use longshore_wire::{NodeId, Role};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use tokio::io::AsyncWriteExt as _;
use tokio::runtime::Runtime;

/// A worker and a control node that share a credential, and their runtime.
pub(crate) struct Cluster {
    pub(crate) runtime: Runtime,
    control: Identity,
    worker: Identity,
    keyring: Keyring,
    verifier: Verifier,
}

thread_local! {
    static CLUSTER: Cluster = Cluster::new();
}

/// Runs `visit` with this thread's cluster.
pub(crate) fn with_cluster<T>(visit: impl FnOnce(&Cluster) -> T) -> T {
    CLUSTER.with(|cluster| {
        // The keyring caches only the most recently derived keys. Earlier inputs may have evicted them, and the targets
        // cannot wait for a derivation, so derive them here.
        assert!(cluster.runtime.block_on(cluster.keyring.matches_verifier(&cluster.verifier)));
        let _runtime_guard = cluster.runtime.enter();
        visit(cluster)
    })
}

impl Cluster {
    fn new() -> Self {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().expect("the runtime should build");
        let secret = Secret::from_bytes(b"a secret for the fuzzer only").expect("the secret is long enough");
        let identity = |number, role| Identity::new(NodeId::from_u128(number), role, "prod", "1.2.3");
        Self {
            runtime,
            control: identity(1, Role::Control),
            worker: identity(2, Role::Worker),
            verifier: make_verifier(&secret, "worker", Role::Worker, MIN_ITERATIONS),
            keyring: Keyring::new(secret, "worker".to_owned()),
        }
    }

    /// Runs the client side of the handshake as the worker.
    pub(crate) async fn connect(&self, link: Link) -> Result<AuthenticatedLink, HandshakeError> {
        client_handshake(link, &self.worker, &self.keyring).await
    }

    /// Runs the server side of the handshake as the control node.
    pub(crate) async fn serve(&self, link: Link) -> Result<AuthenticatedLink, HandshakeError> {
        let find = |name: &str| if name == "worker" { Some(self.verifier.clone()) } else { None };
        server_handshake(link, &self.control, &find).await
    }
}

/// Returns a link that yields `data` (at most 60 KiB) and then EOF, together with its other end.
pub(crate) fn link_with_input(cluster: &Cluster, data: &[u8]) -> (Link, Link) {
    let (link, mut other) = memory_pair();
    cluster.runtime.block_on(async {
        let truncated = &data[..data.len().min(60 * 1024)];
        other.io.write_all(truncated).await.expect("the buffer is large enough");
        other.io.shutdown().await.expect("a link in memory can be shut down");
    });
    (link, other)
}

/// Polls the future a few times. Returns `None` if it is still waiting for a timer or for bytes that never arrive.
pub(crate) fn poll_bounded<T>(mut future: Pin<&mut impl Future<Output = T>>) -> Option<T> {
    let mut context = Context::from_waker(Waker::noop());
    for _ in 0..16 {
        if let Poll::Ready(value) = future.as_mut().poll(&mut context) {
            return Some(value);
        }
    }
    None
}
