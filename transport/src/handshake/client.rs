//! The client side of the handshake. The client sends its proof first, then verifies the server's.

use super::exchange::Exchange;
use super::{AuthenticatedLink, HandshakeError, Identity, Peer, bound_exporter, sanitize};
use crate::auth::{DerivedKeys, Direction, Keyring, Transcript};
use crate::link::{Link, LinkInfo, STEP_TIMEOUT};
use futures_util::future::BoxFuture;
use longshore_wire::credential::{MAX_ITERATIONS, MIN_ITERATIONS};
use longshore_wire::handshake::{Binding, Challenge, Hello, Membership, Message, Proof, VERSION};
use longshore_wire::{NodeId, Role};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Allowed salt lengths, in bytes.
const SALT_LEN_RANGE: RangeInclusive<usize> = 8..=64;
/// If key derivation takes at least this long, it is the likely reason for a connection that the server closed.
const SLOW_DERIVATION_THRESHOLD: Duration = Duration::from_secs(1);

/// Runs the client side of the handshake, which authenticates this node and the control node to each other.
///
/// # Errors
/// Fails, and closes the link, if the peer rejects this node, is not a control node of this cluster, or times out.
pub fn client_handshake<'a>(
    link: Link,
    identity: &'a Identity,
    keyring: &'a Keyring,
) -> BoxFuture<'a, Result<AuthenticatedLink, HandshakeError>> {
    Box::pin(async move {
        let mut exchange = Exchange::new(link);
        timeout(STEP_TIMEOUT, keyring.refresh()).await.map_err(|_| exchange.timeout_error())?;
        let greeting = exchange_greeting(&mut exchange, identity, keyring.credential()).await?;

        exchange.waiting_for = "this node's own key derivation";
        let Challenge { salt, iterations, .. } = &greeting.challenge;
        let started = Instant::now();
        // Only inbound links have an admission permit. An unauthenticated peer must not hold it for long.
        let (derived, derivation_time) = if exchange.link.admission.is_some() {
            let derivation = timeout(STEP_TIMEOUT, keyring.derive(salt, *iterations, Direction::Inbound));
            (derivation.await.map_err(|_| exchange.timeout_error())?, Duration::ZERO)
        } else {
            (keyring.derive(salt, *iterations, Direction::Outbound).await, started.elapsed())
        };
        let derived = derived.ok_or(HandshakeError::ShuttingDown)?;

        match exchange_proofs(&mut exchange, &greeting, &derived, keyring).await {
            Ok(peer) => Ok(AuthenticatedLink { peer, link: exchange.finish(), is_client: true }),
            Err(HandshakeError::Closed { .. } | HandshakeError::Io { .. })
                if derivation_time >= SLOW_DERIVATION_THRESHOLD =>
            {
                Err(HandshakeError::SlowDerivation(derivation_time))
            }
            Err(error) => Err(error),
        }
    })
}

/// Queries whether the control node at the other end belongs to a cluster. Takes one round trip. The
/// response is not authenticated: an attacker who could forge it could just as well refuse the connection.
///
/// # Errors
/// Fails like [`client_handshake`].
pub async fn query_membership(
    link: Link,
    identity: &Identity,
    credential: &str,
) -> Result<(NodeId, Membership), HandshakeError> {
    let greeting = exchange_greeting(&mut Exchange::new(link), identity, credential).await?;
    Ok((greeting.challenge.node, greeting.challenge.membership))
}

/// The first two messages of the handshake, with their encoded bodies for the transcript.
struct Greeting {
    hello: Hello,
    hello_body: Vec<u8>,
    challenge: Challenge,
    challenge_body: Vec<u8>,
}

/// Sends the hello, then receives and validates the server's challenge.
async fn exchange_greeting(
    exchange: &mut Exchange,
    identity: &Identity,
    credential: &str,
) -> Result<Greeting, HandshakeError> {
    let hello = build_hello(identity, credential, &exchange.link.info);
    let hello_body = exchange.send(&Message::Hello(hello.clone())).await?;
    let (message, challenge_body) = exchange.receive("the challenge").await?;
    let challenge = match message {
        Message::Challenge(challenge) => challenge,
        Message::Hello(_) => return Err(HandshakeError::PeerIsNotServer),
        other => return Err(exchange.unexpected_message(&other)),
    };
    validate_challenge(identity, &challenge)?;
    Ok(Greeting { hello, hello_body, challenge, challenge_body })
}

/// Sends the client's proof and verifies the server's. Returns the authenticated peer.
async fn exchange_proofs(
    exchange: &mut Exchange,
    Greeting { hello, hello_body, challenge, challenge_body }: &Greeting,
    derived: &Arc<DerivedKeys>,
    keyring: &Keyring,
) -> Result<Peer, HandshakeError> {
    let keys = &derived.keys;
    let exporter = bound_exporter(hello, &exchange.link.info);
    let transcript = Transcript { hello: hello_body, challenge: challenge_body, exporter };
    exchange.send(&Message::Proof(Proof { proof: keys.client_proof(&transcript) })).await?;

    match exchange.receive("the server's proof").await?.0 {
        Message::Welcome(welcome) if keys.verify_server_proof(&transcript, &welcome.proof) => {
            keyring.cache_keys(derived)
        }
        Message::Welcome(_) => return Err(HandshakeError::InvalidServerProof(hello.credential.clone())),
        other => return Err(exchange.unexpected_message(&other)),
    }
    Ok(Peer {
        node: challenge.node,
        role: Role::Control,
        credential: hello.credential.clone(),
        secret_number: 0,
        key: keys.session_key(&transcript),
        cluster_id: challenge.cluster_id,
        incarnation: challenge.incarnation,
        release: sanitize(&challenge.release),
        carrier: exchange.link.info.carrier,
        remote: exchange.link.info.remote,
    })
}

fn build_hello(identity: &Identity, credential: &str, info: &LinkInfo) -> Hello {
    // A verified certificate already rules out a man in the middle. Omitting the channel binding then allows a load
    // balancer to terminate TLS.
    let use_binding = info.exporter.is_some() && !info.cert_verified;
    Hello {
        version: VERSION,
        node: identity.node,
        role: identity.role,
        cluster: identity.cluster.clone(),
        cluster_id: identity.cluster_id.get().copied(),
        credential: credential.to_owned(),
        binding: if use_binding { Binding::TlsExporter } else { Binding::None },
        nonce: rand::random(),
        release: identity.release.clone(),
        ticket: identity.ticket.clone(),
        is_plaintext: info.carrier.is_plaintext(),
        incarnation: identity.incarnation(),
    }
}

/// Runs all checks of the challenge that are possible before the secret is used.
fn validate_challenge(identity: &Identity, challenge: &Challenge) -> Result<(), HandshakeError> {
    let Challenge { node, cluster, cluster_id, salt, iterations, .. } = challenge;
    if *node == identity.node {
        return Err(HandshakeError::SameNodeId(*node));
    }
    if *cluster != identity.cluster {
        return Err(HandshakeError::ClusterNameMismatch { ours: identity.cluster.clone(), theirs: sanitize(cluster) });
    }
    if identity.is_other_cluster(*cluster_id) {
        return Err(HandshakeError::ClusterIdMismatch(identity.cluster.clone()));
    }
    // Fewer iterations would let a rogue server brute-force the secret cheaply. More would exhaust this node's CPU.
    if !(MIN_ITERATIONS..=MAX_ITERATIONS).contains(iterations) || !SALT_LEN_RANGE.contains(&salt.len()) {
        return Err(HandshakeError::InvalidKdfParams { iterations: *iterations, salt_len: salt.len() });
    }
    Ok(())
}
