//! The server side of the handshake. The server sends a challenge, verifies the client's proof, and only then sends
//! its own.

use super::exchange::Exchange;
use super::{AuthenticatedLink, HandshakeError, Identity, Peer, bound_exporter, sanitize};
use crate::auth::{
    KnownCredential, KnownSecret, ThrottleKey, Transcript, Verifiers, server_proof, session_key, verify_client_proof,
};
use crate::link::{Link, LinkInfo};
use crate::log_limit::LogLimit;
use futures_util::future::BoxFuture;
use longshore_wire::handshake::{Binding, Challenge, Hello, Membership, Message, Proof, Reject, RejectCode, VERSION};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

/// Retry delay for a client with a revoked credential. It is long because only an operator can fix the problem.
const REVOKED_RETRY_MS: u64 = 60_000;
/// Retry delay for a worker that is waiting for an administrator to admit it.
const NOT_ADMITTED_RETRY_MS: u64 = 3_000;
const REJECTION_SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of bytes read and discarded after a rejection. Closing a socket with unread data resets the
/// connection, which could discard the rejection before the client has read it.
const MAX_DRAIN_BYTES: u64 = 64 * 1024;

/// Runs the server side of the handshake: authenticates the client, then this control node to it.
/// A rejection is logged and sent to the client.
///
/// # Errors
/// Fails, and closes the link, if the client is rejected, violates the protocol or times out.
pub fn server_handshake<'a>(
    link: Link,
    identity: &'a Identity,
    verifiers: &'a dyn Verifiers,
) -> BoxFuture<'a, Result<AuthenticatedLink, HandshakeError>> {
    Box::pin(async move {
        let mut exchange = Exchange::new(link);
        let mut hello = None;
        match authenticate(&mut exchange, identity, verifiers, &mut hello).await {
            Ok(peer) => Ok(AuthenticatedLink { peer, link: exchange.finish(), is_client: false }),
            Err(error) => {
                log_rejection(&exchange.link.info, hello.as_ref(), &error);
                send_rejection(exchange, &error).await;
                Err(error)
            }
        }
    })
}

/// Exchanges the handshake messages. Stores the client's hello in the last argument, so that a failure can be logged.
async fn authenticate(
    exchange: &mut Exchange,
    identity: &Identity,
    verifiers: &dyn Verifiers,
    received_hello: &mut Option<Hello>,
) -> Result<Peer, HandshakeError> {
    let (message, hello_body) = exchange.receive("the hello").await?;
    let Message::Hello(hello) = message else { return Err(exchange.unexpected_message(&message)) };
    let hello = received_hello.insert(hello);
    validate_hello(identity, hello, &exchange.link.info)?;
    let known = verifiers.find(&hello.credential, hello.node);
    let secrets = known.as_ref().map_or(&[][..], |known| &known.secrets);
    let unadmitted = verifiers.unadmitted_verifiers(hello);
    let Some(newest) = unadmitted.first().or(secrets.last().map(|secret| &secret.verifier)) else {
        return match identity.membership() {
            Membership::Member => rejected(RejectCode::Credential, unknown_credential_message(&hello.credential)),
            _ => {
                rejected(RejectCode::Busy, "this control node has not joined a cluster yet; try again soon".to_owned())
            }
        };
    };

    let challenge = Message::Challenge(Challenge {
        node: identity.node,
        cluster: identity.cluster.clone(),
        cluster_id: identity.cluster_id.get().copied(),
        nonce: rand::random(),
        salt: newest.salt.clone(),
        iterations: newest.iterations,
        release: identity.release.clone(),
        membership: identity.membership(),
        incarnation: hello.incarnation.and(identity.incarnation()),
    });
    let challenge_body = exchange.send(&challenge).await?;

    let (message, _) = exchange.receive("the client's proof").await?;
    let Message::Proof(Proof { proof }) = message else { return Err(exchange.unexpected_message(&message)) };
    let mut permit = None;
    if let Some(throttle) = verifiers.throttle() {
        permit = throttle.try_acquire(throttle_key(hello, &exchange.link.info, verifiers));
        if permit.is_none() {
            return rejected(RejectCode::Busy, throttled_message(&hello.credential));
        }
    }
    let exporter = bound_exporter(hello, &exchange.link.info);
    let transcript = Transcript { hello: &hello_body, challenge: &challenge_body, exporter };
    let matching_secret = secrets.iter().find(|secret| verify_client_proof(&secret.verifier, &transcript, &proof));
    let Some((known, secret)) = known.as_ref().zip(matching_secret) else {
        if unadmitted.iter().any(|verifier| verify_client_proof(verifier, &transcript, &proof)) {
            verifiers.add_to_waiting_list(hello, exchange.link.info.remote);
            return rejected(RejectCode::NotAdmitted, not_admitted_message(hello));
        }
        exchange.wrong_proof_permit = permit;
        return rejected(RejectCode::Credential, wrong_secret_message(hello));
    };
    drop(permit);
    if known.revoked {
        verifiers.note_revoked(hello, exchange.link.info.remote);
    }
    authorize(hello, known, secret)?;

    exchange.send(&Message::Welcome(Proof { proof: server_proof(&secret.verifier, &transcript) })).await?;
    Ok(Peer {
        node: hello.node,
        role: hello.role,
        credential: hello.credential.clone(),
        secret_number: secret.number,
        key: session_key(&secret.verifier.server_key, &transcript),
        cluster_id: hello.cluster_id,
        incarnation: hello.incarnation,
        release: sanitize(&hello.release),
        carrier: exchange.link.info.carrier.weakest(hello.is_plaintext),
        remote: exchange.link.info.remote,
    })
}

/// Returns the key under which this client's wrong proofs are throttled.
fn throttle_key(hello: &Hello, info: &LinkInfo, verifiers: &dyn Verifiers) -> ThrottleKey {
    let node = verifiers.is_known_node(hello.node).then_some(hello.node);
    ThrottleKey::new(&hello.credential, info.remote.map(|remote| remote.ip()), node)
}

/// Returns the error with which this server rejects the client.
fn rejected<T>(code: RejectCode, message: String) -> Result<T, HandshakeError> {
    Err(HandshakeError::RejectedLocally { code, message })
}

/// Runs all checks that are possible before the challenge. The error messages go to an unauthenticated peer, so they
/// must not reveal anything about the cluster that the peer did not send itself.
fn validate_hello(identity: &Identity, hello: &Hello, info: &LinkInfo) -> Result<(), HandshakeError> {
    let cluster = sanitize(&hello.cluster);
    if hello.version != VERSION {
        let peer_version = hello.version;
        let message = format!(
            "this release uses protocol version {VERSION}, not {peer_version}; install the same release on both sides"
        );
        return rejected(RejectCode::Version, message);
    }
    if hello.node == identity.node {
        let message = format!(
            "node id {} is this control node's own id: the address points back to this node, or its data directory was copied",
            hello.node
        );
        let is_clone = hello.incarnation.zip(identity.boot).is_some_and(|(theirs, ours)| theirs.boot != ours);
        return rejected(if is_clone { RejectCode::Cloned } else { RejectCode::SelfDialed }, message);
    }
    if hello.cluster != identity.cluster {
        return rejected(
            RejectCode::Cluster,
            format!("this control node does not belong to cluster '{cluster}'; check cluster.name and the address"),
        );
    }
    if identity.is_other_cluster(hello.cluster_id) {
        let message = format!(
            "this control node belongs to another cluster with the same name '{cluster}' (the cluster ids differ); if the control nodes lost their data, restore a snapshot there (`longshore snapshot restore`) and leave this node as it is. To join the other cluster instead, give this node another node.data_dir"
        );
        return rejected(RejectCode::Cluster, message);
    }
    if hello.binding == Binding::TlsExporter && info.exporter.is_none() {
        let message = "the client's authentication proof is bound to TLS, but TLS is terminated before this control node, perhaps by a load balancer; set tls_verify=system, ca or pin on the client";
        return rejected(RejectCode::Binding, message.to_owned());
    }
    Ok(())
}

/// Checks that the secret may be used by this client. Called only after a valid proof, so that an unauthenticated peer
/// learns nothing from the errors.
fn authorize(hello: &Hello, known: &KnownCredential, secret: &KnownSecret) -> Result<(), HandshakeError> {
    let name = sanitize(&hello.credential);
    if known.revoked {
        let message = format!(
            "credential '{name}' was revoked; create a new one with `longshore credential create`, and set auth.secret_file and auth.credential"
        );
        return rejected(RejectCode::Revoked, message);
    }
    if secret.retired {
        let message = format!(
            "this secret of credential '{name}' was replaced by a rotation; write the new secret to the file in auth.secret_file"
        );
        return rejected(RejectCode::Revoked, message);
    }
    if secret.verifier.role != hello.role {
        return rejected(RejectCode::Role, format!("credential '{name}' is not valid for the role {}", hello.role));
    }
    match known.node {
        Some(bound_node) if bound_node != hello.node => {
            let message = format!(
                "credential '{name}' belongs to node {bound_node}, not to node {}; create a separate credential for this node",
                hello.node
            );
            rejected(RejectCode::Role, message)
        }
        _ => Ok(()),
    }
}

fn unknown_credential_message(name: &str) -> String {
    format!("there is no credential '{}' in this cluster; check auth.credential", sanitize(name))
}

fn not_admitted_message(hello: &Hello) -> String {
    let node = hello.node;
    format!(
        "this worker waits for admission: it is new, was removed, or its secret is newer than a restored snapshot; run `longshore node admit {node}` to admit it"
    )
}

fn throttled_message(name: &str) -> String {
    let name = sanitize(name);
    format!("too many wrong secrets for credential '{name}' from this address; try again in a few seconds")
}

fn wrong_secret_message(hello: &Hello) -> String {
    let name = sanitize(&hello.credential);
    let hint = match hello.binding {
        Binding::None => "",
        Binding::TlsExporter => ", or TLS between the nodes is being intercepted",
    };
    format!("the secret for credential '{name}' is wrong{hint}")
}

/// Logs why a client was rejected. Routine failures are logged at debug level.
fn log_rejection(info: &LinkInfo, hello: Option<&Hello>, error: &HandshakeError) {
    static LOG_LIMIT: LogLimit = LogLimit::new("rejected handshakes");
    let remote = info.remote.map(tracing::field::display);
    match error {
        // Load balancer health checks, port scans, and clients that no longer need this connection.
        HandshakeError::Closed { .. } => tracing::debug!(remote, "{error}"),
        HandshakeError::Timeout { .. } if hello.is_none() => tracing::debug!(remote, "{error}"),
        // The wrong proofs that caused the throttling have been logged already.
        HandshakeError::RejectedLocally { code: RejectCode::Busy, .. } => tracing::debug!(remote, "{error}"),
        // Already logged once, when the worker was added to the waiting list.
        HandshakeError::RejectedLocally { code: RejectCode::NotAdmitted, .. } => tracing::debug!(remote, "{error}"),
        // Discovery also returns a control node's own address.
        HandshakeError::RejectedLocally { code: RejectCode::SelfDialed, .. } => tracing::debug!(remote, "{error}"),
        _ if !LOG_LIMIT.allow() => tracing::debug!(remote, "{error}"),
        _ => tracing::warn!(
            remote,
            carrier = %info.carrier,
            node = hello.map(|hello| tracing::field::display(hello.node)),
            role = hello.map(|hello| tracing::field::display(hello.role)),
            credential = hello.map(|hello| sanitize(&hello.credential)),
            code = error.code().map(tracing::field::debug),
            "handshake rejected: {error}"
        ),
    }
}

/// Sends the rejection to the client, after a delay if its proof was wrong, and closes the link.
pub(super) async fn send_rejection(mut exchange: Exchange, error: &HandshakeError) {
    let Some(code) = error.code() else { return };
    if let Some(permit) = exchange.wrong_proof_permit.take() {
        if let Some(admission) = &mut exchange.link.admission {
            admission.park();
        }
        sleep(permit.rejection_delay).await;
    }
    let retry_after_ms = match code {
        RejectCode::Revoked => Some(REVOKED_RETRY_MS),
        RejectCode::NotAdmitted => Some(NOT_ADMITTED_RETRY_MS),
        _ => None,
    };
    let reject = Message::Reject(Reject { code, message: error.to_string(), retry_after_ms });
    let send_and_drain = async {
        exchange.send(&reject).await?;
        let io = &mut exchange.link.io;
        let drain = async {
            io.shutdown().await?;
            tokio::io::copy(&mut io.take(MAX_DRAIN_BYTES), &mut tokio::io::sink()).await
        };
        drain.await.map_err(|source| HandshakeError::Io { waiting_for: "the client to close", source })
    };
    // The client may have disconnected already.
    let _ = timeout(REJECTION_SEND_TIMEOUT, send_and_drain).await;
}
