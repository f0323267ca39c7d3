//! Seals a task's secrets for the session over which its deployment is sent.

use super::Proxies;
use longshore_state::SecretVersion;
use longshore_transport::Peer;
use longshore_wire::deployment::Deployment;
use longshore_wire::secret::SecretValue;
use longshore_wire::{Code, Failure, encode};

/// The secrets that accompany a deployment.
#[derive(Default)]
pub(super) struct SealedSecrets {
    /// The secret values, encrypted for the worker's session, as sent in
    /// [`OwnerCommand::secrets`](longshore_wire::worker::OwnerCommand::secrets).
    pub(super) sealed: Vec<u8>,
    /// The name of a secret whose key is missing. The command is sent anyway, because the worker may have a cached
    /// copy.
    unreadable: Option<String>,
}

impl SealedSecrets {
    /// Adds advice to the failure, if the worker has rejected the command because it lacks a secret's value.
    pub(super) fn with_advice(&self, failure: Failure) -> Failure {
        let Some(secret) = &self.unreadable else { return failure };
        if failure.code != Code::NotFound {
            return failure;
        }
        let message = format!(
            "the encryption key of the task's secret is missing; run `longshore secret key load FILE`, or `longshore secret put {secret}` again"
        );
        Failure::new(Code::NotFound, message)
    }
}

impl Proxies {
    /// Seals the secret values that a deployment references, so that only `peer` can open them.
    pub(super) fn seal_deployment_secrets(
        &self,
        deployment: &Deployment,
        peer: &Peer,
    ) -> Result<SealedSecrets, Failure> {
        if deployment.secrets.is_empty() && deployment.spec.secrets.is_empty() {
            return Ok(SealedSecrets::default());
        }
        let state = self.options.group.state();
        // Authorize with the session's credential, because the worker's record may stem from another session.
        Ok(self.seal(state.flows().resolver().deployment_secrets(deployment, peer.node, &peer.credential)?, peer))
    }

    /// Decrypts stored values, and seals them for `peer` under their declared names.
    fn seal<'a>(&self, secrets: impl IntoIterator<Item = (String, &'a SecretVersion)>, peer: &Peer) -> SealedSecrets {
        let mut values = Vec::new();
        let mut unreadable = None;
        for (name, stored) in secrets {
            let plaintext = stored.value.as_ref().and_then(|sealed| self.options.secret_keys.unseal(sealed));
            match plaintext.and_then(|plaintext| String::from_utf8(plaintext).ok()) {
                Some(value) => values.push(SecretValue { name, version: stored.version, value }),
                None => unreadable = Some(stored.secret.to_string()),
            }
        }
        SealedSecrets { sealed: peer.key.seal(&encode(&values)), unreadable }
    }
}
