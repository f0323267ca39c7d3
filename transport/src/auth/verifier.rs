//! Creation of verifiers, and the server's view of a credential.

use super::scram::Keys;
use super::secret::Secret;
use super::throttle::ProofThrottle;
use longshore_wire::credential::{MAX_ITERATIONS, MIN_ITERATIONS, Verifier};
use longshore_wire::handshake::Hello;
use longshore_wire::{NodeId, Role};
use std::net::SocketAddr;

/// The server's record of a credential.
#[derive(Debug, Clone)]
pub struct KnownCredential {
    /// At least one secret, oldest first. All share one salt and iteration count, because the server sends those before
    /// it knows which secret the client has. Retired secrets are included so that their rejection can name the cause.
    pub secrets: Vec<KnownSecret>,
    /// If set, only this node may use the credential.
    pub node: Option<NodeId>,
    pub revoked: bool,
}

/// The server's record of one secret of a credential.
#[derive(Debug, Clone)]
pub struct KnownSecret {
    /// The sequence number of the secret within its credential.
    pub number: u32,
    pub verifier: Verifier,
    /// Whether a rotation has replaced this secret.
    pub retired: bool,
}

impl From<Verifier> for KnownCredential {
    fn from(verifier: Verifier) -> Self {
        Self { secrets: vec![KnownSecret { number: 1, verifier, retired: false }], node: None, revoked: false }
    }
}

/// The credential store that the server authenticates against. Implemented for any `Fn(&str) -> Option<Verifier>`.
pub trait Verifiers: Send + Sync {
    /// Looks up a credential by name. The result contains the secrets that `node` may use.
    fn find(&self, credential: &str, node: NodeId) -> Option<KnownCredential>;

    /// Returns the verifiers that only put this client on the waiting list for admission, without granting a session.
    /// All share one salt and iteration count.
    fn unadmitted_verifiers(&self, _hello: &Hello) -> Vec<Verifier> {
        Vec::new()
    }

    /// Called when a client's proof matches one of [`Verifiers::unadmitted_verifiers`]. The client is then rejected.
    fn add_to_waiting_list(&self, _hello: &Hello, _remote: Option<SocketAddr>) {}

    /// Called when a client has proved the secret of a revoked credential. The client is then rejected.
    fn note_revoked(&self, _hello: &Hello, _remote: Option<SocketAddr>) {}

    /// Whether the node is registered in the cluster. Such a node has its own quota in the [`ProofThrottle`], which
    /// clients with other node ids cannot use up.
    fn is_known_node(&self, _node: NodeId) -> bool {
        false
    }

    /// Returns the throttle for wrong proofs, or `None` to disable throttling.
    fn throttle(&self) -> Option<&ProofThrottle> {
        None
    }
}

impl<F: Fn(&str) -> Option<Verifier> + Send + Sync> Verifiers for F {
    fn find(&self, credential: &str, _node: NodeId) -> Option<KnownCredential> {
        self(credential).map(KnownCredential::from)
    }
}

/// Creates a verifier for `secret` with a random salt. `iterations` is clamped to the allowed range. This runs PBKDF2,
/// so call it on a blocking thread.
pub fn make_verifier(secret: &Secret, credential: &str, role: Role, iterations: u32) -> Verifier {
    make_verifier_with_salt(secret, credential, role, rand::random::<[u8; 16]>().to_vec(), iterations)
}

/// Like [`make_verifier`], but with the given salt, because all secrets of a credential share one.
pub fn make_verifier_with_salt(
    secret: &Secret,
    credential: &str,
    role: Role,
    salt: Vec<u8>,
    iterations: u32,
) -> Verifier {
    let iterations = iterations.clamp(MIN_ITERATIONS, MAX_ITERATIONS);
    let keys = Keys::derive(secret.as_bytes(), &salt, iterations);
    Verifier {
        credential: credential.to_owned(),
        role,
        salt,
        iterations,
        stored_key: keys.stored.to_vec(),
        server_key: keys.server.to_vec(),
    }
}
