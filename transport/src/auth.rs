//! Secrets, the keys derived from them, and the proofs of SCRAM-SHA-256 (RFC 5802, RFC 7677).
//!
//! ```text
//! secret ─PBKDF2─▶ salted ─┬─HMAC "Client Key"─▶ client key ─SHA-256─▶ stored key ┐
//!                          └─HMAC "Server Key"─▶ server key ──────────────────────┴─▶ Verifier
//! ```
//!
//! The client has the secret, and the server has only the verifier. The only IO in this module is reading the secret
//! file. No type prints a secret in its `Debug` output.

mod cluster_key;
mod keyring;
mod scram;
mod secret;
mod session_key;
mod throttle;
#[cfg(test)]
mod vectors;
mod verifier;

pub use cluster_key::ClusterKey;
pub use keyring::Keyring;
pub use secret::{Secret, SecretError};
pub use session_key::SessionKey;
pub use throttle::ProofThrottle;
pub use verifier::{KnownCredential, KnownSecret, Verifiers, make_verifier, make_verifier_with_salt};

pub(crate) use keyring::{DerivedKeys, Direction};
pub(crate) use scram::{Keys, Transcript, server_proof, session_key, verify_client_proof};
pub(crate) use throttle::{ProofPermit, ThrottleKey};
