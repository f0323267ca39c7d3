//! Rotates and revokes credentials. A secret is never retired if that would break quorum.

use super::CredentialUsage;
use super::usage::format_node_names;
use longshore_state::{Command, Credential, Reply, State, StoredSecret};
use longshore_wire::credential::Verifier;
use longshore_wire::{Code, Failure, NodeId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long to wait for old sessions to close. A worker that has switched to a new secret keeps its old session open
/// for 2 s, to finish the requests in flight.
const OLD_SESSION_TIMEOUT: Duration = Duration::from_secs(4);
const OLD_SESSION_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A secret that has been retired, and the nodes that still used it.
pub(crate) struct RetiredSecret {
    /// The retired secret's sequence number, which distinguishes it from the credential's other secrets.
    pub(crate) secret: u32,
    /// The nodes that still used the secret when it was retired.
    pub(crate) nodes: Vec<NodeId>,
    /// The number of sessions that are closed as a result.
    pub(crate) sessions: u64,
}

/// What to do if nodes still use the secret that is to be retired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InUsePolicy {
    /// Fail, and leave the secret valid.
    Reject,
    /// Retire the secret, and disconnect the nodes.
    Disconnect,
}

impl CredentialUsage {
    /// Starts a rotation by adding a second secret to a credential, and returns the secret's number. Connected workers
    /// then generate their own secrets under that number.
    ///
    /// # Errors
    /// [`Code::Conflict`] if the previous rotation is not finished. The message lists the nodes that use the older
    /// secret.
    pub(crate) async fn rotate(&self, verifier: Verifier) -> Result<Option<u32>, Failure> {
        let state = self.read_linearizable().await?;
        let name = verifier.credential.clone();
        let valid: Vec<u32> = find_credential(&state, &name)?.valid_secrets().map(|secret| secret.number).collect();
        if let [older, newer] = *valid {
            let report = self.cluster_report(Some(&name)).await;
            let old_nodes = report.nodes(&name, older);
            let new_count = report.nodes(&name, newer).len();
            let old_count = old_nodes.len();
            let old_names =
                if old_nodes.is_empty() { "none".to_owned() } else { format_node_names(&state, &old_nodes) };
            let message = format!(
                "credential '{name}' is being rotated already. Nodes that have authenticated with the new secret: {new_count}. Still using the old one: {old_count} ({old_names}). Retire the old one with `longshore credential rotate {name} --finish`"
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        match self.group.propose_one(Command::AddSecret { verifier }).await? {
            Reply::Secret { number } => Ok(Some(number)),
            _ => Ok(None),
        }
    }

    /// Retires the older of a credential's two secrets.
    ///
    /// # Errors
    /// [`Code::Conflict`] if there is only one secret, if nodes use it and the policy is [`InUsePolicy::Reject`], or if
    /// retiring it would break quorum.
    pub(crate) async fn finish_rotation(&self, name: &str, policy: InUsePolicy) -> Result<RetiredSecret, Failure> {
        let state = self.read_linearizable().await?;
        let credential = find_credential(&state, name)?;
        let valid: Vec<&StoredSecret> = credential.valid_secrets().collect();
        let [older, newer] = valid.as_slice() else {
            let message =
                format!("credential '{name}' has {} valid secret; there is no rotation to finish", valid.len());
            return Err(Failure::new(Code::Conflict, message));
        };
        let waiting = state
            .auth()
            .admissions()
            .filter(|admission| {
                admission.is_waiting() && !admission.is_removed() && admission.ticket.secret.verifier.credential == name
            })
            .count();
        if policy == InUsePolicy::Reject && waiting > 0 {
            let message = format!(
                "nothing was changed: {waiting} worker(s) of credential '{name}' are waiting for `longshore node admit` and could be locked out. Admit them first, or use --force (force=true)"
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        self.check_quorum_without(credential, |secret| secret != newer.number).await?;
        let secret = older.number;
        let mut report = self.cluster_report(Some(name)).await;
        let deadline = Instant::now() + OLD_SESSION_TIMEOUT;
        while report.nodes(name, secret).is_empty() && report.sessions(name, secret) > 0 && Instant::now() < deadline {
            sleep(OLD_SESSION_POLL_INTERVAL).await;
            report = self.cluster_report(Some(name)).await;
        }
        let nodes = report.nodes(name, secret);
        if policy == InUsePolicy::Reject && !nodes.is_empty() {
            let message = format!(
                "nothing was changed: these nodes still use the old secret of credential '{name}': {}. Connected workers get a new one within seconds; others need it in their secret file. With --force (force=true) the old secret is retired anyway, and these nodes are locked out until they have the new one",
                format_node_names(&state, &nodes)
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        self.group.propose_one(Command::RetireSecret { credential: name.to_owned(), secret }).await?;
        Ok(RetiredSecret { secret, nodes, sessions: report.sessions(name, secret) })
    }

    /// Revokes a credential. Returns the number of sessions that are closed as a result.
    ///
    /// # Errors
    /// [`Code::Conflict`] if that would break quorum.
    pub(crate) async fn revoke(&self, name: &str) -> Result<u64, Failure> {
        let state = self.read_linearizable().await?;
        let credential = find_credential(&state, name)?;
        self.check_quorum_without(credential, |_| true).await?;
        let report = self.cluster_report(Some(name)).await;
        self.group.propose_one(Command::RevokeCredential { credential: name.to_owned() }).await?;
        Ok(credential.secrets.iter().map(|secret| report.sessions(name, secret.number)).sum())
    }

    async fn read_linearizable(&self) -> Result<Arc<State>, Failure> {
        self.group.read_index().await?;
        Ok(self.group.state())
    }
}

/// Looks up a credential by name.
///
/// # Errors
/// [`Code::NotFound`] if it does not exist.
pub(crate) fn find_credential<'a>(state: &'a State, name: &str) -> Result<&'a Credential, Failure> {
    let missing = || Failure::new(Code::NotFound, format!("no credential '{name}'; see `longshore credential list`"));
    state.auth().credential(name).ok_or_else(missing)
}
