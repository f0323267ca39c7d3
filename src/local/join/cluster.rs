//! The requests that `join` sends to the cluster: checking whether this machine is already a member, and creating a
//! credential.

use crate::error::{CliError, Exit};
use crate::output::sanitize;
use crate::run;
use bytes::Bytes;
use longshore_config::Config;
use longshore_discovery::Discovery;
use longshore_transport::{
    AuthenticatedLink, DialAttempt, DialOptions, DialRace, HandshakeError, Identity, Keyring, RejectAll, Secret,
    Session, SessionOptions, client_handshake, dial,
};
use longshore_wire::credential::{JoinToken, JoinWorker, Verifier};
use longshore_wire::handshake::RejectCode;
use longshore_wire::{Code, Failure, NodeId, Role, class, encode};
use longshore_worker::{generated_secrets, stored_node_id};
use std::sync::Arc;
use std::time::Duration;
use ulid::Ulid;

/// Timeout for the request that creates a credential.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the cluster accepts one of this machine's secrets. The check does not disturb a running worker.
pub(super) async fn is_member(config: &Config) -> anyhow::Result<bool> {
    let data = &config.node.data_dir;
    let credential = &config.auth.credential;
    let node = stored_node_id(data).unwrap_or_else(|| NodeId::from(Ulid::generate()));
    let identity = Identity::new(node, Role::Worker, config.cluster.name.clone(), run::RELEASE);
    for secret in generated_secrets(data, credential).into_iter().chain(Secret::from_file(&config.auth.secret_file)) {
        let mut controls =
            ControlConnector::discover(config, identity.clone(), Keyring::new(secret, credential.clone())).await?;
        if controls.next().await.is_some() {
            return Ok(true);
        }
        if !controls.secret_rejected {
            return Err(controls.unreachable_error().into());
        }
    }
    Ok(false)
}

/// Requests a credential from the cluster and returns its admission ticket, which is empty below feature level 4. Retries on
/// other control nodes request the same credential, so they consume only one use of the token.
pub(super) async fn enroll(config: &Config, token: &JoinToken, verifier: &Verifier) -> anyhow::Result<Bytes> {
    let keyring = Keyring::new(Secret::from_bytes(token.secret.as_bytes())?, token.credential());
    let identity = Identity::new(NodeId::from(Ulid::generate()), Role::Joiner, token.cluster.clone(), run::RELEASE);
    let mut controls = ControlConnector::discover(config, identity, keyring).await?;
    while let Some(link) = controls.next().await {
        let session = Session::start(link, SessionOptions::default(), Arc::new(RejectAll));
        let verifier = session.peer().key.seal(&encode(verifier));
        let body = encode(&JoinWorker { name: config.node.name.clone(), verifier });
        match session.request(class::JOIN, body, JOIN_TIMEOUT).await {
            Ok(ticket) => return Ok(ticket),
            Err(failure) if is_permanent_rejection(&failure) => return Err(CliError::from(failure).into()),
            Err(failure) => controls.errors.push(format!("control node {}: {failure}", session.peer().node)),
        }
    }
    Err(controls.unreachable_error().into())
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
    /// Whether any control node has rejected the secret.
    secret_rejected: bool,
}

impl ControlConnector {
    /// Resolves `cluster.discovery`, and prepares to dial the resulting endpoints.
    async fn discover(config: &Config, identity: Identity, keyring: Keyring) -> anyhow::Result<Self> {
        let resolution = Discovery::new(run::resolver_options(config)).resolve_all(&config.cluster.discovery).await;
        let resolution = resolution.map_err(|error| CliError::new(Exit::Unreachable, error.to_string()))?;
        let options = run::dial_options(config)?;
        let race = DialRace::new(resolution.endpoints, &options);
        Ok(Self { race, options, identity, keyring, errors: Vec::new(), secret_rejected: false })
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
            self.secret_rejected |= matches!(error.code(), Some(Credential | Revoked | WrongRole | NotAdmitted));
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
