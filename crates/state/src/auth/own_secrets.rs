//! Per-worker secrets, which workers generate during the rotation of their credential.
//!
//! Each one replaces the credential's newest secret for a single worker. A rotation therefore never transmits a secret,
//! and a secret that leaks from one machine cannot be used by another.

use crate::auth::Auth;
use crate::auth::admission::Admission;
use crate::auth::credentials::{Credential, Holder, check_verifier, wrong_holder_message};
use crate::nodes::record::StoredSecret;
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::credential::Verifier;
use longshore_wire::{Code, Failure, NodeId};

impl Auth {
    /// The secrets that a node has generated for this credential, oldest first.
    pub fn own_secrets(&self, credential: &Credential, node: NodeId) -> Vec<&StoredSecret> {
        let own = match (self.nodes.node(node), self.replaced_worker(node)) {
            (Some(worker), _) => &*worker.own_secrets,
            (None, Some(replaced)) => &*replaced.own_secrets,
            (None, None) => &[],
        };
        let admitted = self.admission(node).and_then(Admission::secret);
        own.iter().chain(admitted).filter(|own| own.verifier.credential == credential.name).collect()
    }

    /// Stores a secret that a worker has generated. Idempotent.
    pub(crate) fn add_own_secret(
        &mut self,
        ctx: ApplyContext,
        node: NodeId,
        number: u32,
        verifier: &Verifier,
    ) -> Outcome {
        check_verifier(verifier)?;
        let name = &verifier.credential;
        let credential = self.find_credential(name)?;
        if let Some(Holder::Node(holder)) = &credential.holder
            && *holder != node
        {
            return Err(Failure::new(Code::Forbidden, wrong_holder_message(name, *holder, node)));
        }
        let has_same_parameters = |other: &Verifier| {
            (other.role, &other.salt, other.iterations) == (verifier.role, &verifier.salt, verifier.iterations)
        };
        if !credential
            .valid_secrets()
            .last()
            .is_some_and(|newest| newest.number == number && has_same_parameters(&newest.verifier))
        {
            let message = format!(
                "secret {number} is not the newest secret of credential '{name}', or its salt or iteration count does not match"
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        let valid_numbers: Vec<u32> = credential.valid_secrets().map(|secret| secret.number).collect();
        let own = StoredSecret { number, verifier: verifier.clone(), created_ms: ctx.now_ms, retired_ms: None };
        let worker = self.nodes.worker_mut(node)?;
        let retained = worker.own_secrets.iter().filter(|secret| {
            secret.verifier.credential == *name && secret.number != number && valid_numbers.contains(&secret.number)
        });
        worker.own_secrets = retained.cloned().chain([own]).collect();
        Ok(Reply::Done)
    }
}
