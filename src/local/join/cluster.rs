//! The requests that `join` sends to the cluster: checking whether this machine is already a member, and creating a
//! credential.

use crate::error::{Exit, Failed};
use crate::output::plain;
use crate::run;
use bytes::Bytes;
use longshore_config::Config;
use longshore_discovery::Discovery;
use longshore_transport::{
    AuthenticatedLink, DialOptions, Dialled, HandshakeError, Identity, Keyring, Race, RefuseAll, Secret, Session,
    SessionOptions, client_handshake, dial,
};
use longshore_wire::credential::{JoinToken, JoinWorker, Verifier};
use longshore_wire::handshake::RejectCode;
use longshore_wire::{Code, Failure, NodeId, Role, class, encode};
use longshore_worker::{own_secrets, stored_node_id};
use std::sync::Arc;
use std::time::Duration;
use ulid::Ulid;

/// Timeout for the request that creates a credential.
const ANSWER: Duration = Duration::from_secs(10);

/// Whether the cluster accepts one of this machine's secrets. The check does not disturb a running worker.
pub(super) async fn is_member(config: &Config) -> anyhow::Result<bool> {
    let data = &config.node.data_dir;
    let credential = &config.auth.credential;
    let node = stored_node_id(data).unwrap_or_else(|| NodeId::from(Ulid::generate()));
    let me = Identity::new(node, Role::Worker, config.cluster.name.clone(), run::RELEASE);
    for secret in own_secrets(data, credential).into_iter().chain(Secret::from_file(&config.auth.secret_file)) {
        let mut controls = Controls::find(config, me.clone(), Keyring::new(secret, credential.clone())).await?;
        if controls.next().await.is_some() {
            return Ok(true);
        }
        if !controls.was_refused {
            return Err(controls.unreachable().into());
        }
    }
    Ok(false)
}

/// Requests a credential from the cluster and returns its ticket, which is empty below feature level 4. Retries on
/// other control nodes request the same credential, so they consume only one use of the token.
pub(super) async fn enrol(config: &Config, token: &JoinToken, verifier: &Verifier) -> anyhow::Result<Bytes> {
    let keyring = Keyring::new(Secret::from_bytes(token.secret.as_bytes())?, token.credential());
    let me = Identity::new(NodeId::from(Ulid::generate()), Role::Joiner, token.cluster.clone(), run::RELEASE);
    let mut controls = Controls::find(config, me, keyring).await?;
    while let Some(proven) = controls.next().await {
        let session = Session::start(proven, SessionOptions::default(), Arc::new(RefuseAll));
        let verifier = session.peer().key.seal(&encode(verifier));
        let body = encode(&JoinWorker { name: config.node.name.clone(), verifier });
        match session.request(class::JOIN, body, ANSWER).await {
            Ok(ticket) => return Ok(ticket),
            Err(failure) if is_refusal(&failure) => return Err(Failed::from(failure).into()),
            Err(failure) => controls.reasons.push(format!("control node {}: {failure}", session.peer().node)),
        }
    }
    Err(controls.unreachable().into())
}

/// Whether the failure is permanent, so that every control node would reject the request in the same way.
fn is_refusal(failure: &Failure) -> bool {
    matches!(failure.code, Code::Forbidden | Code::Invalid | Code::Conflict | Code::TooLarge | Code::Unsupported)
}

/// Dials the control nodes and authenticates to them one at a time.
struct Controls {
    race: Race,
    options: DialOptions,
    me: Identity,
    keyring: Keyring,
    reasons: Vec<String>,
    /// Whether any control node has rejected the secret.
    was_refused: bool,
}

impl Controls {
    async fn find(config: &Config, me: Identity, keyring: Keyring) -> anyhow::Result<Self> {
        let resolution = Discovery::new(run::resolver(config)).resolve_all(&config.cluster.discovery).await;
        let resolution = resolution.map_err(|error| Failed::new(Exit::Unreachable, error.to_string()))?;
        let options = run::dial_options(config)?;
        let race = Race::new(resolution.endpoints, &options);
        Ok(Self { race, options, me, keyring, reasons: Vec::new(), was_refused: false })
    }

    async fn next(&mut self) -> Option<AuthenticatedLink> {
        use RejectCode::{Credential, NotAdmitted, Revoked, Role as WrongRole};
        while let Some(Dialled { endpoint, result, .. }) = self.race.next().await {
            let link = match result {
                Ok(link) => link,
                Err(error) => {
                    self.reasons.push(error.to_string());
                    continue;
                }
            };
            let mut handshake = client_handshake(link, &self.me, &self.keyring).await;
            if matches!(handshake, Err(HandshakeError::SlowDerivation(_)))
                && let Ok(link) = dial(&endpoint, &self.options).await
            {
                handshake = client_handshake(link, &self.me, &self.keyring).await;
            }
            let error = match handshake {
                Ok(link) => return Some(link),
                Err(error) => error,
            };
            self.was_refused |= matches!(error.code(), Some(Credential | Revoked | WrongRole | NotAdmitted));
            self.reasons.push(match error.code() {
                Some(Credential) => format!("{endpoint}: this cluster does not know the token; it may be revoked"),
                _ => format!("{endpoint}: {error}"),
            });
        }
        None
    }

    fn unreachable(&self) -> Failed {
        let reasons = plain(&self.reasons.join("; "));
        Failed::new(Exit::Unreachable, format!("no control node accepted this machine: {reasons}"))
    }
}
