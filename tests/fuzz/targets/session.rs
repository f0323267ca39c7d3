//! Fuzzes a session's reader with bytes from an authenticated but compromised peer.

use super::common::{link_with_input, with_cluster};
use bytes::Bytes;
use longshore_transport::{
    AuthenticatedLink, Carrier, Head, Peer, Request, Session, SessionHandler, SessionKey, SessionOptions, Stream,
};
use longshore_wire::{NodeId, Role};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;

/// Echoes a request inline or from a task, or drops it, depending on its length. Echoes each stream's opening body.
#[derive(Default)]
struct EchoService(Mutex<JoinSet<()>>);

impl SessionHandler for EchoService {
    fn request(&self, _: &Session, mut request: Request) {
        let body = std::mem::take(&mut request.body);
        match body.len() % 3 {
            0 => request.reply(Ok(body)),
            1 => request.spawn(async move { Ok(body) }),
            _ => drop(request),
        }
    }

    fn open(&self, _: &Session, _: Head<'_>, body: Bytes, mut stream: Stream) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).spawn(async move {
            let _ = stream.write_all(&body).await;
            let _ = stream.read(&mut [0; 64]).await;
        });
    }
}

/// Fuzzes a session's reader. The first byte chooses which side was the handshake's client. The session must close
/// cleanly on any input.
pub(crate) fn run(data: &[u8]) {
    let Some((client, bytes)) = data.split_first() else { return };
    with_cluster(|cluster| {
        let (link, other) = link_with_input(cluster, bytes);
        let peer = Peer {
            node: NodeId::from_u128(2),
            role: Role::Worker,
            credential: "worker".to_owned(),
            secret_number: 1,
            key: SessionKey::new([0; 32]),
            cluster_id: None,
            incarnation: None,
            release: String::new(),
            carrier: Carrier::Memory,
            remote: None,
        };
        let authenticated = AuthenticatedLink { link, peer, is_client: client % 2 == 0 };
        let options = SessionOptions { max_requests: 8, max_streams: 4, ..SessionOptions::default() };
        cluster.runtime.block_on(async {
            let session = Session::start(authenticated, options, Arc::new(EchoService::default()));
            drop(other);
            session.closed().await;
        });
    });
}
