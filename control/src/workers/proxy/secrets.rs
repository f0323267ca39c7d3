//! Seals the secrets of a task for the session over which its start is ordered.

use super::Proxies;
use longshore_transport::Peer;
use longshore_wire::secret::SecretValue;
use longshore_wire::task::TaskSpec;
use longshore_wire::{Code, Failure, encode};

/// What goes with an order to start.
#[derive(Default)]
pub(super) struct Delivery {
    /// For [`OwnerOrder::secrets`](longshore_wire::worker::OwnerOrder::secrets).
    pub(super) sealed: Vec<u8>,
    /// A secret whose key is missing. The order is sent all the same, since the worker may have a copy.
    unreadable: Option<String>,
}

impl Delivery {
    /// Says what to do if the worker has refused the order for lack of a value.
    pub(super) fn explain(&self, failure: Failure) -> Failure {
        let Some(secret) = self.unreadable.as_ref().filter(|_| failure.code == Code::NotFound) else { return failure };
        let why = format!(
            "the key of its secret is missing; run `longshore secret key load FILE`, or `longshore secret put {secret}` again"
        );
        Failure::new(Code::NotFound, why)
    }
}

impl Proxies {
    /// The values that a specification names, for this peer only.
    pub(super) fn seal_secrets(&self, spec: &TaskSpec, peer: &Peer) -> Result<Delivery, Failure> {
        if spec.secrets.is_empty() {
            return Ok(Delivery::default());
        }
        let (state, mut values, mut unreadable) = (self.shared.group.state(), Vec::new(), None);
        // The session's credential counts: the worker's record may be of another session.
        for stored in state.deliverable_secrets(spec, peer.node, &peer.credential)? {
            let plain = stored.value.as_ref().and_then(|sealed| self.shared.secret_keys.unseal(sealed));
            match plain.and_then(|plain| String::from_utf8(plain).ok()) {
                Some(value) => {
                    values.push(SecretValue { name: stored.secret.name.clone(), version: stored.version, value })
                }
                None => unreadable = Some(stored.secret.to_string()),
            }
        }
        Ok(Delivery { sealed: peer.key.seal(&encode(&values)), unreadable })
    }
}
