//! Makes a restored cluster accept the control secret that its first node is configured with, which may be newer than
//! the snapshot.
//!
//! This happens once per restore. It grants nothing new: anyone who can restore the data directory already controls the
//! cluster.

use crate::consensus::Group;
use longshore_spawn::spawn_blocking;
use longshore_state::{Command, Credential, Holder, MAX_VALID_SECRETS};
use longshore_storage::DataDir;
use longshore_transport::{Secret, make_verifier, make_verifier_with_salt};
use longshore_wire::credential::{DEFAULT_ITERATIONS, Verifier};
use longshore_wire::{Code, Failure, NodeId, Role};
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::sleep;

/// Delay between attempts while the node has not yet elected and registered itself.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The first node of a restored cluster.
#[derive(Clone)]
pub(super) struct RestoredNode {
    /// The node's data directory, which holds the marker that a snapshot restore leaves.
    dir: PathBuf,
    node: NodeId,
    /// The name of the control credential that this node is configured with.
    credential: String,
    /// The configured secret of this node's control credential.
    secret: Secret,
}

impl RestoredNode {
    pub(super) fn new(dir: &DataDir, credential: &str, secret: &Secret) -> Self {
        let credential = credential.to_owned();
        let secret = secret.clone();
        Self { dir: dir.path().to_owned(), node: dir.node(), credential, secret }
    }

    /// Commits this node's secret, retrying until that succeeds or is rejected permanently. Does nothing unless this
    /// node's data directory was restored from a snapshot.
    pub(super) async fn accept_secret(self, group: Group) {
        if !longshore_storage::is_restored(&self.dir, self.node) {
            return;
        }
        while let Err(failure) = self.commit(&group).await {
            if matches!(failure.code, Code::Forbidden | Code::Invalid | Code::TooLarge) {
                return tracing::error!(%failure, "failed to add this node's secret to the restored cluster; other control nodes cannot join with it");
            }
            sleep(RETRY_DELAY).await;
        }
        if let Err(error) = longshore_storage::finish_restore(&self.dir) {
            tracing::warn!(%error, "failed to remove the snapshot restore marker from the data directory");
        }
    }

    /// Makes one attempt to add this node's secret to its credential.
    async fn commit(&self, group: &Group) -> Result<(), Failure> {
        group.read_index().await?;
        let this = self.clone();
        let state = group.state();
        let name = &self.credential;
        if state.nodes().node(self.node).is_none() {
            return Err(Failure::new(
                Code::NotReady,
                "this control node is not registered yet in the restored cluster",
            ));
        }
        let planning = spawn_blocking(move || this.plan_commands(state.auth().credential(&this.credential)));
        let commands = planning.await.map_err(|error| Failure::new(Code::Internal, error.to_string()))??;
        if commands.is_empty() {
            return Ok(());
        }
        group.propose(commands).await?.into_iter().try_for_each(|outcome| outcome.map(drop))?;
        tracing::warn!(
            "this node's secret was not in the snapshot and has been added. If `longshore credential show {name}` also \
             lists an older secret, retire it with `longshore credential rotate {name} --finish`"
        );
        Ok(())
    }

    /// Returns the commands that make the credential accept this node's secret. Blocks while it derives keys.
    fn plan_commands(&self, existing: Option<&Credential>) -> Result<Vec<Command>, Failure> {
        let name = &self.credential;
        let Some((existing, newest)) = existing.and_then(|existing| Some((existing, existing.secrets.last()?))) else {
            let verifier = make_verifier(&self.secret, name, Role::Control, DEFAULT_ITERATIONS);
            return Ok(vec![Command::CreateCredential { verifier, holder: None }]);
        };
        let Verifier { salt, iterations, .. } = &newest.verifier;
        let verifier = make_verifier_with_salt(&self.secret, name, Role::Control, salt.clone(), *iterations);
        let matching = existing.secrets.iter().find(|secret| secret.verifier == verifier);
        if existing.role != Role::Control || matching.is_some_and(|secret| !existing.accepts(secret.number)) {
            let reason = format!(
                "this node's secret for credential '{name}' was revoked or retired before the snapshot, or belongs to \
                 another role; correct auth.secret_file and restart the node"
            );
            return Err(Failure::new(Code::Forbidden, reason));
        }
        // A credential that is bound to a single node refers to this machine's previous id, so rebind it.
        let holder = existing.holder.as_ref().map(|_| Holder::Node(self.node));
        if existing.revoked_ms.is_some() || existing.holder != holder {
            let revoke = Command::RevokeCredential { credential: name.clone() };
            return Ok(vec![revoke, Command::CreateCredential { verifier, holder }]);
        }
        if matching.is_some() {
            return Ok(Vec::new());
        }
        let mut commands = Vec::new();
        // A later rotation can only have started after the one in the snapshot finished, so the oldest secret is
        // obsolete.
        if existing.valid_secrets().count() >= MAX_VALID_SECRETS
            && let Some(oldest) = existing.valid_secrets().next()
        {
            commands.push(Command::RetireSecret { credential: name.clone(), secret: oldest.number });
        }
        commands.push(Command::AddSecret { verifier });
        Ok(commands)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_state::StoredSecret;

    #[test]
    fn configured_secret_is_added_unless_the_snapshot_has_it() {
        let secrets = [(); 4].map(|()| Secret::generate());
        let stored = |number: u32| StoredSecret {
            number,
            verifier: make_verifier_with_salt(
                &secrets[number as usize - 1],
                "control",
                Role::Control,
                vec![1; 16],
                4096,
            ),
            created_ms: 0,
            retired_ms: (number == 1).then_some(1),
        };
        let mut existing = Credential {
            succession: None,
            hold: None,
            made_by: Default::default(),
            worker_name: None,
            configured_labels: None,
            image_name: None,
            name: "control".to_owned(),
            role: Role::Control,
            holder: None,
            secrets: [1, 2, 3].map(stored).into(),
            created_ms: 0,
            revoked_ms: None,
            labels: Default::default(),
        };
        let commands = |secret: &Secret, existing: &Credential| {
            let credential = existing.name.clone();
            let secret = secret.clone();
            RestoredNode { dir: PathBuf::new(), node: NodeId::from(2), credential, secret }
                .plan_commands(Some(existing))
        };
        assert_eq!(commands(&secrets[0], &existing).unwrap_err().code, Code::Forbidden);
        assert_eq!(commands(&secrets[1], &existing).unwrap(), []);
        let newer = commands(&secrets[3], &existing).unwrap();
        assert!(matches!(*newer, [Command::RetireSecret { secret: 2, .. }, Command::AddSecret { .. }]), "{newer:?}");
        existing.holder = Some(Holder::Node(NodeId::from(1)));
        let rebound = commands(&secrets[1], &existing).unwrap().pop();
        let Some(Command::CreateCredential { holder, .. }) = rebound else { panic!("{rebound:?}") };
        assert_eq!(holder, Some(Holder::Node(NodeId::from(2))));
    }
}
