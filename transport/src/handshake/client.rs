//! The client side of the handshake. The client sends its proof first, then verifies the server's.

use super::exchange::Exchange;
use super::{AuthenticatedLink, DEADLINE, HandshakeError, Identity, Peer, exporter, shown};
use crate::auth::{Derived, Keyring, Server, Transcript};
use crate::link::{Link, LinkInfo};
use longshore_wire::credential::{MAX_ITERATIONS, MIN_ITERATIONS};
use longshore_wire::handshake::{Binding, Challenge, Hello, Membership, Message, Proof, VERSION};
use longshore_wire::{NodeId, Role};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// Allowed salt lengths, in bytes.
const SALT: RangeInclusive<usize> = 8..=64;
/// If key derivation takes at least this long, it is the likely reason for a connection that the server closed.
const SLOW: Duration = Duration::from_secs(1);

/// Runs the client side of the handshake, which authenticates this node and the control node to each other. Takes at
/// most 5 s, plus the time of the first key derivation if this node dialed.
///
/// # Errors
/// Fails, and closes the link, if the peer rejects this node, is not a control node of this cluster, or times out.
pub async fn client_handshake(
    link: Link,
    me: &Identity,
    keyring: &Keyring,
) -> Result<AuthenticatedLink, HandshakeError> {
    let mut exchange = Exchange::new(link);
    let deadline = Instant::now() + DEADLINE;
    let greeting = timeout_at(deadline, async {
        keyring.refresh().await;
        greet(&mut exchange, me, keyring.credential()).await
    });
    let greeting = greeting.await.map_err(|_| exchange.timeout())??;

    exchange.waiting_for = "this node's own key derivation";
    let Challenge { salt, iterations, .. } = &greeting.challenge;
    let begun = Instant::now();
    // Only inbound links have an admission permit. An unauthenticated peer must not hold it beyond the deadline.
    let (derived, took) = if exchange.link.admission.is_some() {
        let deriving = timeout_at(deadline, keyring.derive(salt, *iterations, Server::Accepted));
        (deriving.await.map_err(|_| exchange.timeout())?, Duration::ZERO)
    } else {
        (keyring.derive(salt, *iterations, Server::Dialled).await, begun.elapsed())
    };
    let derived = derived.ok_or(HandshakeError::ShuttingDown)?;

    let proven = timeout_at(deadline + took, prove(&mut exchange, &greeting, &derived, keyring)).await;
    match proven.map_err(|_| exchange.timeout())? {
        Ok(peer) => Ok(AuthenticatedLink { peer, link: exchange.finish(), client: true }),
        Err(HandshakeError::Closed { .. } | HandshakeError::Io { .. }) if took >= SLOW => {
            Err(HandshakeError::SlowDerivation(took))
        }
        Err(error) => Err(error),
    }
}

/// Queries whether the control node at the other end belongs to a cluster. Takes one round trip and at most 5 s. The
/// response is not authenticated: an attacker who could forge it could just as well refuse the connection.
///
/// # Errors
/// Fails like [`client_handshake`].
pub async fn ask_membership(
    link: Link,
    me: &Identity,
    credential: &str,
) -> Result<(NodeId, Membership), HandshakeError> {
    let mut exchange = Exchange::new(link);
    match timeout(DEADLINE, greet(&mut exchange, me, credential)).await {
        Ok(greeting) => greeting.map(|greeting| (greeting.challenge.node, greeting.challenge.membership)),
        Err(_) => Err(exchange.timeout()),
    }
}

/// The first two messages of the handshake, with their encoded bodies for the transcript.
struct Greeting {
    hello: Hello,
    sent: Vec<u8>,
    challenge: Challenge,
    received: Vec<u8>,
}

async fn greet(exchange: &mut Exchange, me: &Identity, credential: &str) -> Result<Greeting, HandshakeError> {
    let hello = hello(me, credential, &exchange.link.info);
    let sent = exchange.send(&Message::Hello(hello.clone())).await?;
    let (message, received) = exchange.receive("the challenge").await?;
    let challenge = match message {
        Message::Challenge(challenge) => challenge,
        Message::Hello(_) => return Err(HandshakeError::NoServer),
        other => return Err(exchange.unexpected(&other)),
    };
    check_challenge(me, &challenge)?;
    Ok(Greeting { hello, sent, challenge, received })
}

async fn prove(
    exchange: &mut Exchange,
    Greeting { hello, sent, challenge, received }: &Greeting,
    derived: &Arc<Derived>,
    keyring: &Keyring,
) -> Result<Peer, HandshakeError> {
    let keys = &derived.keys;
    let exporter = exporter(hello, &exchange.link.info);
    let transcript = Transcript { hello: sent, challenge: received, exporter };
    exchange.send(&Message::Proof(Proof { proof: keys.client_proof(&transcript) })).await?;

    match exchange.receive("the server's proof").await?.0 {
        Message::Welcome(welcome) if keys.check_server(&transcript, &welcome.proof) => keyring.keep(derived),
        Message::Welcome(_) => return Err(HandshakeError::ServerProof(hello.credential.clone())),
        other => return Err(exchange.unexpected(&other)),
    }
    Ok(Peer {
        node: challenge.node,
        role: Role::Control,
        credential: hello.credential.clone(),
        secret: 0,
        key: keys.session_key(&transcript),
        cluster_id: challenge.cluster_id,
        release: shown(&challenge.release),
        carrier: exchange.link.info.carrier,
        remote: exchange.link.info.remote,
    })
}

fn hello(me: &Identity, credential: &str, info: &LinkInfo) -> Hello {
    // A verified certificate already rules out a man in the middle. Omitting the channel binding then allows a load
    // balancer to terminate TLS.
    let bound = info.exporter.is_some() && !info.certified;
    Hello {
        version: VERSION,
        node: me.node,
        role: me.role,
        cluster: me.cluster.clone(),
        cluster_id: me.cluster_id.get().copied(),
        credential: credential.to_owned(),
        binding: if bound { Binding::TlsExporter } else { Binding::None },
        nonce: rand::random(),
        release: me.release.clone(),
        ticket: me.ticket.clone(),
    }
}

/// Runs all checks of the challenge that are possible before the secret is used.
fn check_challenge(me: &Identity, challenge: &Challenge) -> Result<(), HandshakeError> {
    let Challenge { node, cluster, cluster_id, salt, iterations, .. } = challenge;
    if *node == me.node {
        return Err(HandshakeError::OwnNode(*node));
    }
    if *cluster != me.cluster {
        return Err(HandshakeError::Cluster { ours: me.cluster.clone(), theirs: shown(cluster) });
    }
    if me.is_other_cluster(*cluster_id) {
        return Err(HandshakeError::ClusterId(me.cluster.clone()));
    }
    // Fewer iterations would let a rogue server brute-force the secret cheaply. More would exhaust this node's CPU.
    if !(MIN_ITERATIONS..=MAX_ITERATIONS).contains(iterations) || !SALT.contains(&salt.len()) {
        return Err(HandshakeError::Derivation { iterations: *iterations, salt_len: salt.len() });
    }
    Ok(())
}
