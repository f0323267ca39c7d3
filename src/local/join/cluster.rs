//! The requests that `join` sends to the cluster: checking whether this machine is already a member, and creating a
//! credential.

use super::{first_boot, write_private_file};
use crate::run;
use bytes::Bytes;
use longshore_cli::error::{CliError, Exit};
use longshore_cli::output::sanitize;
use longshore_config::Config;
use longshore_discovery::Discovery;
use longshore_transport::{
    AuthenticatedLink, ClusterKey, DialAttempt, DialOptions, DialRace, HandshakeError, Identity, Keyring, RejectAll,
    Secret, Session, SessionOptions, client_handshake, dial,
};
use longshore_wire::credential::{JoinToken, JoinWorker, Verifier};
use longshore_wire::handshake::RejectCode;
use longshore_wire::{Code, Endpoint, Failure, NodeId, Role, class, encode};
use longshore_worker::{generated_secrets, stored_node_id};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use ulid::Ulid;

/// Timeout for the request that creates a credential.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// A machine's request for a credential.
#[derive(Clone, Copy)]
pub(super) struct Enrollment<'a> {
    pub(super) token: &'a JoinToken,
    pub(super) verifier: &'a Verifier,
    /// The file that keeps `secret` while the cluster may or may not have its verifier.
    pub(super) pending: &'a Path,
    pub(super) secret: &'a str,
    /// Whether the token is from an image, so that it does not prove which cluster answers.
    pub(super) at_boot: bool,
}

/// Whether the cluster accepts one of this machine's secrets, or holds it as `token` would. The check does not disturb
/// a running worker.
pub(super) async fn is_member(config: &Config, token: &JoinToken) -> anyhow::Result<bool> {
    let data = &config.node.data_dir;
    let credential = &config.auth.credential;
    let node = stored_node_id(data).unwrap_or_else(|| NodeId::from(Ulid::generate()));
    let identity = Identity::new(node, Role::Worker, config.cluster.name.clone(), run::RELEASE);
    for secret in generated_secrets(data, credential).into_iter().chain(Secret::from_file(&config.auth.secret_file)) {
        let keyring = Keyring::new(secret, credential.clone());
        let mut controls = ControlConnector::new(config, discover(config).await?, identity.clone(), keyring)?;
        if controls.next().await.is_some() || (token.has_hold() && controls.rejection == Some(RejectCode::NotAdmitted))
        {
            return Ok(true);
        }
        if controls.rejection.is_none() {
            return Err(controls.unreachable_error().into());
        }
    }
    Ok(false)
}

/// Requests a credential from the cluster and returns its admission ticket, which is empty below feature level 4. Retries on
/// other control nodes request the same credential, so they consume only one use of the token.
pub(super) async fn enroll(config: &Config, request: Enrollment<'_>) -> anyhow::Result<Bytes> {
    let Enrollment { token, verifier, pending, secret, at_boot } = request;
    let keyring = Keyring::new(Secret::from_bytes(token.secret.as_bytes())?, token.credential());
    let identity = Identity::new(NodeId::from(Ulid::generate()), Role::Joiner, token.cluster.clone(), run::RELEASE);
    let mut endpoints = discover(config).await?;
    if at_boot {
        // DNS chooses the transport unless the URI does.
        endpoints.retain(|endpoint| first_boot::is_verified(config, Some(endpoint.transport), endpoint.tls_verify));
        if endpoints.is_empty() {
            return Err(first_boot::unverified_error("every address of the cluster").into());
        }
    }
    let mut controls = ControlConnector::new(config, endpoints, identity, keyring)?;
    while let Some(link) = controls.next().await {
        // A verified certificate proves the cluster too, and still does after `credential rekey`.
        let pin = if link.link.info.cert_verified { None } else { token.random_and_pin().1 };
        let session = Session::start(link, SessionOptions::default(), Arc::new(RejectAll));
        if let Some(pin) = pin
            && let Err(failure) = check_pin(&session, pin).await
        {
            controls.errors.push(format!("control node {}: {failure}", session.peer().node));
            continue;
        }
        // No earlier, so that an image which was booted without a network has no secret for its copies to share.
        write_private_file(pending, secret)?;
        let verifier = session.peer().key.seal(&encode(verifier));
        let body =
            encode(&JoinWorker { name: config.node.name.clone(), labels: Some(config.node.labels.clone()), verifier });
        match session.request(class::JOIN, body, JOIN_TIMEOUT).await {
            Ok(ticket) => return Ok(ticket),
            Err(failure) if is_permanent_rejection(&failure) => {
                drop(fs::remove_file(pending));
                return Err(CliError::from(failure).into());
            }
            Err(failure) => controls.errors.push(format!("control node {}: {failure}", session.peer().node)),
        }
    }
    Err(controls.unreachable_error().into())
}

/// Checks that the peer has the key that the token pins. Its handshake has only shown that it knows the token.
async fn check_pin(session: &Session, pin: &str) -> Result<(), Failure> {
    let proof = session.request(class::JOIN_PROOF, "", JOIN_TIMEOUT).await?;
    if ClusterKey::is_proof(pin, &session.peer().key, &proof) {
        return Ok(());
    }
    let message = "it lacks the key of the cluster that made this token. Check the address; after `longshore credential rekey`, create a new token";
    Err(Failure::new(Code::Forbidden, message))
}

/// Resolves `cluster.discovery`.
async fn discover(config: &Config) -> Result<Vec<Endpoint>, CliError> {
    let resolution = Discovery::new(run::resolver_options(config)).resolve_all(&config.cluster.discovery).await;
    Ok(resolution.map_err(|error| CliError::new(Exit::Unreachable, error.to_string()))?.endpoints)
}

/// Whether the failure is permanent, so that every control node would reject the request in the same way.
fn is_permanent_rejection(failure: &Failure) -> bool {
    matches!(failure.code, Code::Forbidden | Code::Invalid | Code::Conflict | Code::TooLarge | Code::Unsupported)
}

/// Dials the control nodes and authenticates to them one at a time.
struct ControlConnector {
    /// The concurrent dial attempts to the control nodes' endpoints.
    race: DialRace,
    options: DialOptions,
    identity: Identity,
    keyring: Keyring,
    /// The error message of each failed attempt so far.
    errors: Vec<String>,
    /// Why a control node has rejected the secret, if one has.
    rejection: Option<RejectCode>,
}

impl ControlConnector {
    fn new(config: &Config, endpoints: Vec<Endpoint>, identity: Identity, keyring: Keyring) -> anyhow::Result<Self> {
        let options = run::dial_options(config)?;
        let race = DialRace::new(endpoints, &options);
        Ok(Self { race, options, identity, keyring, errors: Vec::new(), rejection: None })
    }

    /// Returns the next authenticated connection, or `None` when all endpoints have been tried.
    async fn next(&mut self) -> Option<AuthenticatedLink> {
        use RejectCode::{Credential, NotAdmitted, Revoked, Role as WrongRole};
        while let Some(DialAttempt { endpoint, result, .. }) = self.race.next().await {
            let link = match result {
                Ok(link) => link,
                Err(error) => {
                    self.errors.push(error.to_string());
                    continue;
                }
            };
            let mut handshake = client_handshake(link, &self.identity, &self.keyring).await;
            if matches!(handshake, Err(HandshakeError::SlowDerivation(_)))
                && let Ok(link) = dial(&endpoint, &self.options).await
            {
                handshake = client_handshake(link, &self.identity, &self.keyring).await;
            }
            let error = match handshake {
                Ok(link) => return Some(link),
                Err(error) => error,
            };
            if matches!(error.code(), Some(Credential | Revoked | WrongRole | NotAdmitted)) {
                self.rejection = error.code();
            }
            self.errors.push(match error.code() {
                Some(Credential) => format!("{endpoint}: this cluster does not know the token; it may be revoked"),
                _ => format!("{endpoint}: {error}"),
            });
        }
        None
    }

    fn unreachable_error(&self) -> CliError {
        let reasons = sanitize(&self.errors.join("; "));
        CliError::new(Exit::Unreachable, format!("no control node accepted this machine: {reasons}"))
    }
}
