//! The client's side of the handshake. It proves itself first, then demands the server's proof.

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

/// Allowed lengths of a salt, in bytes.
const SALT: RangeInclusive<usize> = 8..=64;
/// A key derivation that takes this long may be why the server has closed the connection.
const SLOW: Duration = Duration::from_secs(1);

/// Authenticates this node to the control node at the other end, and that node to this one. Takes at most 5 s, plus the first key
/// derivation for a server that this node has dialled.
///
/// # Errors
/// When the other side refuses, is not a control node of this cluster, or is too slow. The link is closed then.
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
    let (Challenge { salt, iterations, .. }, begun) = (&greeting.challenge, Instant::now());
    // Only links of a listener have an admission. A stranger must not hold one of its places for longer.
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

/// Asks the control node at the other end whether it belongs to a cluster. That takes one round trip and proves nothing: who answers
/// falsely could as well refuse the connection. Takes at most 5 s.
///
/// # Errors
/// As [`client_handshake`].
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

/// The first two messages, and their bytes.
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
    // A verified certificate already excludes a man in the middle. Without the binding, a balancer may end TLS.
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

/// Everything that can be refused before the secret is used.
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
    // Fewer rounds would make guessing cheap for a false server. More would keep this node busy.
    if !(MIN_ITERATIONS..=MAX_ITERATIONS).contains(iterations) || !SALT.contains(&salt.len()) {
        return Err(HandshakeError::Derivation { iterations: *iterations, salt: salt.len() });
    }
    Ok(())
}
