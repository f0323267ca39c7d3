//! Verifiers: how they are made, and what a server knows of a credential.

use super::guesses::Guesses;
use super::scram::Keys;
use super::secret::Secret;
use longshore_wire::credential::{MAX_ITERATIONS, MIN_ITERATIONS, Verifier};
use longshore_wire::handshake::Hello;
use longshore_wire::{NodeId, Role};
use std::net::SocketAddr;

/// What the server knows of a credential.
#[derive(Debug, Clone)]
pub struct KnownCredential {
    /// Its secrets, at least one, oldest first. All have the same salt and rounds, because the server sends these before the
    /// client has shown which secret it has. Retired secrets are included, so that a client with one can be told so.
    pub secrets: Vec<KnownSecret>,
    /// The only node that may use it.
    pub node: Option<NodeId>,
    /// Whether it was revoked.
    pub revoked: bool,
}

/// What the server knows of one secret of a credential.
#[derive(Debug, Clone)]
pub struct KnownSecret {
    /// Its number within the credential.
    pub number: u32,
    /// What checks it.
    pub verifier: Verifier,
    /// Whether a newer secret has replaced it.
    pub retired: bool,
}

impl From<Verifier> for KnownCredential {
    fn from(verifier: Verifier) -> Self {
        Self { secrets: vec![KnownSecret { number: 1, verifier, retired: false }], node: None, revoked: false }
    }
}

/// Where the server looks up credentials. Any `Fn(&str) -> Option<Verifier>` is one.
pub trait Verifiers: Send + Sync {
    /// The credential with this name, if it exists, with the secrets that this node may use.
    fn find(&self, credential: &str, node: NodeId) -> Option<KnownCredential>;

    /// Verifiers with which this client only gets on the waiting list. All have the same salt and rounds.
    fn unadmitted(&self, _hello: &Hello) -> Vec<Verifier> {
        Vec::new()
    }

    /// The client has proven one of [`Verifiers::unadmitted`], and is refused.
    fn note_waiting(&self, _hello: &Hello, _remote: Option<SocketAddr>) {}

    /// Whether the cluster knows this node: strangers cannot take its places among [`Guesses`].
    fn knows(&self, _node: NodeId) -> bool {
        false
    }

    /// What slows down the guessing of secrets. `None`: nothing does.
    fn guesses(&self) -> Option<&Guesses> {
        None
    }
}

impl<F: Fn(&str) -> Option<Verifier> + Send + Sync> Verifiers for F {
    fn find(&self, credential: &str, _node: NodeId) -> Option<KnownCredential> {
        self(credential).map(KnownCredential::from)
    }
}

/// Makes the verifier of a secret, with a new salt. Blocks for as long as the rounds take: call it on a blocking thread.
/// Rounds outside the allowed range are moved to its nearest end.
pub fn make_verifier(secret: &Secret, credential: &str, role: Role, iterations: u32) -> Verifier {
    verifier_with(secret, credential, role, rand::random::<[u8; 16]>().to_vec(), iterations)
}

/// As [`make_verifier`], with a given salt: all secrets of a credential have the same one.
pub fn verifier_with(secret: &Secret, credential: &str, role: Role, salt: Vec<u8>, iterations: u32) -> Verifier {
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
