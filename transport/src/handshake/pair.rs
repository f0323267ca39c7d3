//! The handshake between two workers of one site, which share a secret.
//!
//! It has the messages and proofs of the handshake with a control node. The secret is a random key, so it replaces the
//! output of PBKDF2. The proofs always cover the TLS exporter, because neither side can verify a certificate.

use super::exchange::Exchange;
use super::server::send_rejection;
use super::{AuthenticatedLink, HandshakeError, Identity, Peer, sanitize};
use crate::auth::{Keys, SessionKey, Transcript};
use crate::link::{Link, LinkInfo};
use longshore_wire::handshake::{Binding, Challenge, Hello, Membership, Message, Proof, RejectCode, VERSION};
use longshore_wire::service::PairSecret;
use longshore_wire::{NodeId, Role};

/// The credential name in the hello. No credential of a cluster can have it, because of the colon.
const PAIR_CREDENTIAL: &str = "site:pair";

/// Authenticates this worker and the worker `peer`, which it has dialed, to each other.
///
/// # Errors
/// Fails, and closes the link, if the link has no TLS, another node answers, or the two secrets differ.
pub async fn pair_client_handshake(
    link: Link,
    identity: &Identity,
    peer: NodeId,
    secret: &PairSecret,
) -> Result<AuthenticatedLink, HandshakeError> {
    let mut exchange = Exchange::new(link);
    let peer = authenticate_as_client(&mut exchange, identity, peer, secret).await?;
    Ok(AuthenticatedLink { peer, link: exchange.finish(), is_client: true })
}

/// Authenticates a worker that has dialed this one, and then this worker to it. `find_secrets` returns the secrets
/// that a worker may prove. Returns the link and the secret that was proved.
///
/// # Errors
/// Fails, and closes the link, if the link has no TLS, the worker is unknown, or the two secrets differ.
pub async fn pair_server_handshake(
    link: Link,
    identity: &Identity,
    find_secrets: impl FnOnce(NodeId) -> Vec<PairSecret>,
) -> Result<(AuthenticatedLink, PairSecret), HandshakeError> {
    let mut exchange = Exchange::new(link);
    match authenticate_as_server(&mut exchange, identity, find_secrets).await {
        Ok((peer, secret)) => Ok((AuthenticatedLink { peer, link: exchange.finish(), is_client: false }, secret)),
        Err(error) => {
            send_rejection(exchange, &error).await;
            Err(error)
        }
    }
}

async fn authenticate_as_client(
    exchange: &mut Exchange,
    identity: &Identity,
    peer: NodeId,
    secret: &PairSecret,
) -> Result<Peer, HandshakeError> {
    let exporter = Some(required_exporter(&exchange.link.info)?);
    let hello = Message::Hello(Hello {
        version: VERSION,
        node: identity.node,
        role: Role::Worker,
        cluster: identity.cluster.clone(),
        cluster_id: None,
        incarnation: None,
        credential: PAIR_CREDENTIAL.to_owned(),
        binding: Binding::TlsExporter,
        nonce: rand::random(),
        release: identity.release.clone(),
        ticket: None,
        is_plaintext: false,
    });
    let hello_body = exchange.send(&hello).await?;
    let (message, challenge_body) = exchange.receive("the challenge").await?;
    let Message::Challenge(challenge) = message else { return Err(exchange.unexpected_message(&message)) };
    if challenge.node != peer {
        return Err(rejection(RejectCode::Role, "a different node is listening at this address"));
    }

    let keys = Keys::from_salted(&secret.0);
    let transcript = Transcript { hello: &hello_body, challenge: &challenge_body, exporter };
    exchange.send(&Message::Proof(Proof { proof: keys.client_proof(&transcript) })).await?;
    match exchange.receive("the server's proof").await?.0 {
        Message::Welcome(welcome) if keys.verify_server_proof(&transcript, &welcome.proof) => {
            Ok(worker_peer(peer, &challenge.release, keys.session_key(&transcript), &exchange.link.info))
        }
        Message::Welcome(_) => Err(HandshakeError::InvalidServerProof(PAIR_CREDENTIAL.to_owned())),
        other => Err(exchange.unexpected_message(&other)),
    }
}

async fn authenticate_as_server(
    exchange: &mut Exchange,
    identity: &Identity,
    find_secrets: impl FnOnce(NodeId) -> Vec<PairSecret>,
) -> Result<(Peer, PairSecret), HandshakeError> {
    let exporter = Some(required_exporter(&exchange.link.info)?);
    let (message, hello_body) = exchange.receive("the hello").await?;
    let Message::Hello(hello) = message else { return Err(exchange.unexpected_message(&message)) };
    if hello.version != VERSION {
        return Err(rejection(RejectCode::Version, "the two workers use different protocol versions"));
    }
    if hello.credential != PAIR_CREDENTIAL {
        let message =
            "this is a worker's port for its site (worker.site_listen), not a control node; check the address";
        return Err(rejection(RejectCode::Protocol, message));
    }
    let secrets = find_secrets(hello.node);
    if secrets.is_empty() {
        let message = "the listening worker does not know the dialing worker as a member of its site";
        return Err(rejection(RejectCode::Credential, message));
    }

    let challenge = Message::Challenge(Challenge {
        node: identity.node,
        cluster: identity.cluster.clone(),
        cluster_id: None,
        incarnation: None,
        nonce: rand::random(),
        salt: Vec::new(),
        iterations: 0,
        release: identity.release.clone(),
        membership: Membership::Member,
    });
    let challenge_body = exchange.send(&challenge).await?;
    let (message, _) = exchange.receive("the client's proof").await?;
    let Message::Proof(Proof { proof }) = message else { return Err(exchange.unexpected_message(&message)) };
    let transcript = Transcript { hello: &hello_body, challenge: &challenge_body, exporter };
    let mut candidates = secrets.into_iter().map(|secret| (Keys::from_salted(&secret.0), secret));
    let Some((keys, secret)) = candidates.find(|(keys, _)| keys.verify_client_proof(&transcript, &proof)) else {
        let message = "the two workers have different secrets for each other, or TLS between them is being intercepted; \
                       each gets the current secret when it connects to a control node";
        return Err(rejection(RejectCode::Credential, message));
    };
    exchange.send(&Message::Welcome(Proof { proof: keys.server_proof(&transcript) })).await?;
    Ok((worker_peer(hello.node, &hello.release, keys.session_key(&transcript), &exchange.link.info), secret))
}

fn required_exporter(info: &LinkInfo) -> Result<[u8; 32], HandshakeError> {
    info.exporter.ok_or_else(|| rejection(RejectCode::Binding, "a connection between two workers must use TLS"))
}

fn rejection(code: RejectCode, message: &str) -> HandshakeError {
    HandshakeError::RejectedLocally { code, message: message.to_owned() }
}

fn worker_peer(node: NodeId, release: &str, key: SessionKey, info: &LinkInfo) -> Peer {
    Peer {
        node,
        role: Role::Worker,
        credential: PAIR_CREDENTIAL.to_owned(),
        secret_number: 0,
        key,
        cluster_id: None,
        incarnation: None,
        release: sanitize(release),
        carrier: info.carrier,
        remote: info.remote,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: PairSecret = PairSecret([7; 32]);

    /// Lets worker 1 dial worker 2 and expect the worker `expected`. Returns which of the two sides succeeded.
    async fn run(exporters: [Option<[u8; 32]>; 2], expected: u128) -> [bool; 2] {
        let identity = |id| Identity::new(NodeId::from_u128(id), Role::Worker, "test", "1");
        let (client, server) = (identity(1), identity(2));
        let (near, far) = tokio::io::duplex(4096);
        let (mut near, mut far) = (Link::tunnel(near), Link::tunnel(far));
        [near.info.exporter, far.info.exporter] = exporters;
        let (dialed, accepted) = tokio::join!(
            pair_client_handshake(near, &client, NodeId::from_u128(expected), &SECRET),
            pair_server_handshake(far, &server, |_| vec![PairSecret([8; 32]), SECRET]),
        );
        [dialed.is_ok(), accepted.is_ok()]
    }

    #[tokio::test]
    async fn a_pair_needs_one_tls_connection_and_the_expected_node() {
        assert_eq!(run([Some([1; 32]); 2], 2).await, [true; 2]);
        assert_eq!(run([Some([1; 32]); 2], 3).await, [false; 2]);
        assert_eq!(run([Some([1; 32]), Some([2; 32])], 2).await, [false; 2]);
        assert_eq!(run([None; 2], 2).await, [false; 2]);
    }
}
