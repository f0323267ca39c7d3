//! The server side of the handshake. The server sends a challenge, verifies the client's proof, and only then sends
//! its own.

use super::exchange::Exchange;
use super::{AuthenticatedLink, DEADLINE, HandshakeError, Identity, Peer, exporter, shown};
use crate::auth::{
    Guesser, KnownCredential, KnownSecret, Transcript, Verifiers, check_client, server_proof, session_key,
};
use crate::link::{Link, LinkInfo};
use crate::log_limit::LogLimit;
use longshore_wire::handshake::{Binding, Challenge, Hello, Membership, Message, Proof, Reject, RejectCode, VERSION};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

/// Retry delay for a client with a revoked credential. It is long because only an operator can fix the problem.
const REVOKED_RETRY_MS: u64 = 60_000;
/// Retry delay for a worker that is waiting for an administrator to admit it.
const WAITING_RETRY_MS: u64 = 3_000;
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of bytes read and discarded after a rejection. Closing a socket with unread data resets the
/// connection, which could discard the rejection before the client has read it.
const MAX_DROPPED: u64 = 64 * 1024;

/// Runs the server side of the handshake: authenticates the client, then this control node to it. Takes at most 5 s.
/// A rejection is logged and sent to the client.
///
/// # Errors
/// Fails, and closes the link, if the client is rejected, violates the protocol or times out.
pub async fn server_handshake(
    link: Link,
    me: &Identity,
    verifiers: &dyn Verifiers,
) -> Result<AuthenticatedLink, HandshakeError> {
    let mut exchange = Exchange::new(link);
    let mut hello = None;
    let result = timeout(DEADLINE, authenticate(&mut exchange, me, verifiers, &mut hello)).await;
    match result.unwrap_or_else(|_| Err(exchange.timeout())) {
        Ok(peer) => Ok(AuthenticatedLink { peer, link: exchange.finish(), client: false }),
        Err(error) => {
            log(&exchange.link.info, hello.as_ref(), &error);
            refuse(exchange, &error).await;
            Err(error)
        }
    }
}

/// Exchanges the handshake messages. Stores the client's hello in the last argument, so that a failure can be logged.
async fn authenticate(
    exchange: &mut Exchange,
    me: &Identity,
    verifiers: &dyn Verifiers,
    received: &mut Option<Hello>,
) -> Result<Peer, HandshakeError> {
    let (message, hello_body) = exchange.receive("the hello").await?;
    let Message::Hello(hello) = message else { return Err(exchange.unexpected(&message)) };
    let hello = received.insert(hello);
    check_hello(me, hello, &exchange.link.info)?;
    let known = verifiers.find(&hello.credential, hello.node);
    let secrets = known.as_ref().map_or(&[][..], |known| &known.secrets);
    let unadmitted = verifiers.unadmitted(hello);
    let Some(newest) = unadmitted.first().or(secrets.last().map(|secret| &secret.verifier)) else {
        return match me.membership() {
            Membership::Member => refused(RejectCode::Credential, no_credential(&hello.credential)),
            _ => refused(RejectCode::Busy, "this control node has not joined a cluster yet; try again soon".to_owned()),
        };
    };

    let challenge = Message::Challenge(Challenge {
        node: me.node,
        cluster: me.cluster.clone(),
        cluster_id: me.cluster_id.get().copied(),
        nonce: rand::random(),
        salt: newest.salt.clone(),
        iterations: newest.iterations,
        release: me.release.clone(),
        membership: me.membership(),
    });
    let challenge_body = exchange.send(&challenge).await?;

    let (message, _) = exchange.receive("the client's proof").await?;
    let Message::Proof(Proof { proof }) = message else { return Err(exchange.unexpected(&message)) };
    let mut guess = None;
    if let Some(throttle) = verifiers.guesses() {
        guess = throttle.enter(guesser(hello, &exchange.link.info, verifiers));
        if guess.is_none() {
            return refused(RejectCode::Busy, too_many_guesses(&hello.credential));
        }
    }
    let exporter = exporter(hello, &exchange.link.info);
    let transcript = Transcript { hello: &hello_body, challenge: &challenge_body, exporter };
    let proven = secrets.iter().find(|secret| check_client(&secret.verifier, &transcript, &proof));
    let Some((known, secret)) = known.as_ref().zip(proven) else {
        if unadmitted.iter().any(|verifier| check_client(verifier, &transcript, &proof)) {
            verifiers.note_waiting(hello, exchange.link.info.remote);
            return refused(RejectCode::NotAdmitted, not_admitted(hello));
        }
        exchange.wrong_guess = guess;
        return refused(RejectCode::Credential, wrong_secret(hello));
    };
    drop(guess);
    check_credential(hello, known, secret)?;

    exchange.send(&Message::Welcome(Proof { proof: server_proof(&secret.verifier, &transcript) })).await?;
    Ok(Peer {
        node: hello.node,
        role: hello.role,
        credential: hello.credential.clone(),
        secret: secret.number,
        key: session_key(&secret.verifier.server_key, &transcript),
        cluster_id: hello.cluster_id,
        release: shown(&hello.release),
        carrier: exchange.link.info.carrier,
        remote: exchange.link.info.remote,
    })
}

fn guesser(hello: &Hello, info: &LinkInfo, verifiers: &dyn Verifiers) -> Guesser {
    let node = verifiers.knows(hello.node).then_some(hello.node);
    Guesser::new(&hello.credential, info.remote.map(|remote| remote.ip()), node)
}

fn refused<T>(code: RejectCode, message: String) -> Result<T, HandshakeError> {
    Err(HandshakeError::Refused { code, message })
}

/// Runs all checks that are possible before the challenge. The error messages go to an unauthenticated peer, so they
/// must not reveal anything about the cluster that the peer did not send itself.
fn check_hello(me: &Identity, hello: &Hello, info: &LinkInfo) -> Result<(), HandshakeError> {
    let cluster = shown(&hello.cluster);
    if hello.version != VERSION {
        let theirs = hello.version;
        let message = format!(
            "this release uses protocol version {VERSION}, not {theirs}; install the same release on both sides"
        );
        return refused(RejectCode::Version, message);
    }
    if hello.node == me.node {
        let message = format!(
            "node id {} is this control node's own id: the address points back to this node, or its data directory was copied",
            hello.node
        );
        return refused(RejectCode::SelfDialled, message);
    }
    if hello.cluster != me.cluster {
        return refused(
            RejectCode::Cluster,
            format!("this control node does not belong to cluster '{cluster}'; check cluster.name and the address"),
        );
    }
    if me.is_other_cluster(hello.cluster_id) {
        let message = format!(
            "this is another cluster with the same name '{cluster}' (the cluster ids differ); to join it, start with an empty node.data_dir"
        );
        return refused(RejectCode::Cluster, message);
    }
    if hello.binding == Binding::TlsExporter && info.exporter.is_none() {
        let message = "the proof is bound to TLS, but TLS is terminated before this control node, perhaps by a load balancer; set tls_verify=system, ca or pin on the client";
        return refused(RejectCode::Binding, message.to_owned());
    }
    Ok(())
}

/// Checks that the secret may be used by this client. Called only after a valid proof, so that an unauthenticated peer
/// learns nothing from the errors.
fn check_credential(hello: &Hello, known: &KnownCredential, secret: &KnownSecret) -> Result<(), HandshakeError> {
    let name = shown(&hello.credential);
    if known.revoked {
        let message = format!(
            "credential '{name}' was revoked; create a new one with `longshore credential create`, and set auth.secret_file and auth.credential"
        );
        return refused(RejectCode::Revoked, message);
    }
    if secret.retired {
        let message = format!(
            "this secret of credential '{name}' was replaced by a rotation; write the new one to the file in auth.secret_file"
        );
        return refused(RejectCode::Revoked, message);
    }
    if secret.verifier.role != hello.role {
        return refused(RejectCode::Role, format!("credential '{name}' is not valid for the role {}", hello.role));
    }
    match known.node {
        Some(owner) if owner != hello.node => {
            let message = format!(
                "credential '{name}' belongs to node {owner}, not to node {}; create a separate credential for this node",
                hello.node
            );
            refused(RejectCode::Role, message)
        }
        _ => Ok(()),
    }
}

fn no_credential(name: &str) -> String {
    format!("there is no credential '{}' in this cluster; check auth.credential", shown(name))
}

fn not_admitted(hello: &Hello) -> String {
    let node = hello.node;
    format!(
        "this worker was removed, or its secret is newer than a restored snapshot; run `longshore node admit {node}` to admit it"
    )
}

fn too_many_guesses(name: &str) -> String {
    let name = shown(name);
    format!("too many wrong secrets for credential '{name}' from this address; try again in a few seconds")
}

fn wrong_secret(hello: &Hello) -> String {
    let name = shown(&hello.credential);
    let hint = match hello.binding {
        Binding::None => "",
        Binding::TlsExporter => ", or TLS between the nodes is being intercepted",
    };
    format!("the secret for credential '{name}' is wrong{hint}")
}

/// Logs why a client was rejected. Routine failures are logged at debug level.
fn log(info: &LinkInfo, hello: Option<&Hello>, error: &HandshakeError) {
    static LIMIT: LogLimit = LogLimit::new("rejected handshakes");
    let remote = info.remote.map(tracing::field::display);
    match error {
        // Load balancer health checks, port scans, and clients that no longer need this connection.
        HandshakeError::Closed { .. } => tracing::debug!(remote, "{error}"),
        HandshakeError::Timeout { .. } if hello.is_none() => tracing::debug!(remote, "{error}"),
        // The wrong proofs that caused the throttling have been logged already.
        HandshakeError::Refused { code: RejectCode::Busy, .. } => tracing::debug!(remote, "{error}"),
        // Already logged once, when the worker was added to the waiting list.
        HandshakeError::Refused { code: RejectCode::NotAdmitted, .. } => tracing::debug!(remote, "{error}"),
        // Discovery also returns a control node's own address.
        HandshakeError::Refused { code: RejectCode::SelfDialled, .. } => tracing::debug!(remote, "{error}"),
        _ if !LIMIT.allows() => tracing::debug!(remote, "{error}"),
        _ => tracing::warn!(
            remote,
            carrier = %info.carrier,
            node = hello.map(|hello| tracing::field::display(hello.node)),
            role = hello.map(|hello| tracing::field::display(hello.role)),
            credential = hello.map(|hello| shown(&hello.credential)),
            code = error.code().map(tracing::field::debug),
            "handshake rejected: {error}"
        ),
    }
}

/// Sends the rejection to the client, after a delay if its proof was wrong, and closes the link.
async fn refuse(mut exchange: Exchange, error: &HandshakeError) {
    let Some(code) = error.code() else { return };
    if let Some(guess) = exchange.wrong_guess.take() {
        if let Some(ticket) = &mut exchange.link.admission {
            ticket.rest();
        }
        sleep(guess.pause).await;
    }
    let retry_after_ms = match code {
        RejectCode::Revoked => Some(REVOKED_RETRY_MS),
        RejectCode::NotAdmitted => Some(WAITING_RETRY_MS),
        _ => None,
    };
    let reject = Message::Reject(Reject { code, message: error.to_string(), retry_after_ms });
    let refusing = async {
        exchange.send(&reject).await?;
        let io = &mut exchange.link.io;
        let dropped = async {
            io.shutdown().await?;
            tokio::io::copy(&mut io.take(MAX_DROPPED), &mut tokio::io::sink()).await
        };
        dropped.await.map_err(|source| HandshakeError::Io { waiting_for: "the client to close", source })
    };
    // The client may have disconnected already.
    let _ = timeout(REFUSAL_TIMEOUT, refusing).await;
}
