//! Ends secrets and credentials, unless the voters need them to reach each other.

use super::CredentialUsage;
use super::usage::name_all;
use longshore_state::{Command, Credential, Reply, State, StoredSecret};
use longshore_wire::credential::Verifier;
use longshore_wire::{Code, Failure, NodeId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A worker that has changed to a new secret keeps its last session for 2 s, in which it finishes its answers.
const LAST_SESSIONS: Duration = Duration::from_secs(4);
/// Time between two looks at these sessions.
const POLL: Duration = Duration::from_millis(200);

/// A secret that has ended, and who used it.
pub(crate) struct EndedSecret {
    pub(crate) secret: u32,
    pub(crate) nodes: Vec<NodeId>,
    /// Sessions that end with it.
    pub(crate) sessions: u64,
}

/// What becomes of the nodes that still use a secret that is to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StillUsed {
    /// The secret does not end.
    Keep,
    /// They are disconnected.
    Cut,
}

impl CredentialUsage {
    /// Adds a second secret to a credential. Connected workers then make secrets of their own in its place. Returns its number.
    ///
    /// # Errors
    /// [`Code::Conflict`] with the nodes that use the older secret, while the last rotation is not finished.
    pub(crate) async fn rotate(&self, verifier: Verifier) -> Result<Option<u32>, Failure> {
        let (state, name) = (self.newest_state().await?, verifier.credential.clone());
        let valid: Vec<u32> = find_credential(&state, &name)?.valid().map(|secret| secret.number).collect();
        if let [older, newer] = *valid {
            let report = self.everywhere(Some(&name)).await;
            let left = report.nodes(&name, older);
            let (done, all) = (report.nodes(&name, newer).len(), left.len());
            let left = if left.is_empty() { "none".to_owned() } else { name_all(&state, &left) };
            let message = format!(
                "credential '{name}' is being rotated already. Nodes that have proven the new secret: {done}. Still using the old one: {all} ({left}). End the old one with `longshore credential rotate {name} --finish`"
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        match self.group.propose_one(Command::AddSecret { verifier }).await? {
            Reply::Secret { number } => Ok(Some(number)),
            _ => Ok(None),
        }
    }

    /// Ends the older of a credential's two secrets.
    ///
    /// # Errors
    /// [`Code::Conflict`] when there is only one, when nodes use it and should not be cut, or when the voters need it.
    pub(crate) async fn finish_rotation(&self, name: &str, used: StillUsed) -> Result<EndedSecret, Failure> {
        let state = self.newest_state().await?;
        let credential = find_credential(&state, name)?;
        let valid: Vec<&StoredSecret> = credential.valid().collect();
        let [older, newer] = valid.as_slice() else {
            let message =
                format!("credential '{name}' has {} valid secret; there is no rotation to finish", valid.len());
            return Err(Failure::new(Code::Conflict, message));
        };
        let waiting = state
            .admissions()
            .filter(|each| each.is_waiting() && each.ticket.secret.verifier.credential == name)
            .count();
        if used == StillUsed::Keep && waiting > 0 {
            let message = format!(
                "nothing was changed: workers of credential '{name}' wait for `longshore node admit` ({waiting}), and could be locked out. Admit them first, or use --force (force=true)"
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        self.check_voters(credential, |secret| secret != newer.number).await?;
        let secret = older.number;
        let mut report = self.everywhere(Some(name)).await;
        let end = Instant::now() + LAST_SESSIONS;
        while report.nodes(name, secret).is_empty() && report.sessions(name, secret) > 0 && Instant::now() < end {
            sleep(POLL).await;
            report = self.everywhere(Some(name)).await;
        }
        let nodes = report.nodes(name, secret);
        if used == StillUsed::Keep && !nodes.is_empty() {
            let message = format!(
                "nothing was changed: these nodes still use the old secret of credential '{name}': {}. Connected workers get a new one within seconds; others need it in their secret file. With --force (force=true) the old secret ends all the same, and these nodes are locked out until they have the new one",
                name_all(&state, &nodes)
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        self.group.propose_one(Command::RetireSecret { credential: name.to_owned(), secret }).await?;
        Ok(EndedSecret { secret, nodes, sessions: report.sessions(name, secret) })
    }

    /// Ends a credential. Returns how many sessions end with it.
    ///
    /// # Errors
    /// [`Code::Conflict`] when the voters need it.
    pub(crate) async fn revoke(&self, name: &str) -> Result<u64, Failure> {
        let state = self.newest_state().await?;
        let credential = find_credential(&state, name)?;
        self.check_voters(credential, |_| true).await?;
        let report = self.everywhere(Some(name)).await;
        self.group.propose_one(Command::RevokeCredential { credential: name.to_owned() }).await?;
        Ok(credential.secrets.iter().map(|secret| report.sessions(name, secret.number)).sum())
    }

    async fn newest_state(&self) -> Result<Arc<State>, Failure> {
        self.group.read_index().await?;
        Ok(self.group.state())
    }
}

/// A credential by its name.
///
/// # Errors
/// [`Code::NotFound`].
pub(crate) fn find_credential<'a>(state: &'a State, name: &str) -> Result<&'a Credential, Failure> {
    let missing = || Failure::new(Code::NotFound, format!("no credential '{name}'; see `longshore credential list`"));
    state.credential(name).ok_or_else(missing)
}
