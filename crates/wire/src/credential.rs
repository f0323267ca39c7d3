//! Credentials and join tokens. Control nodes store only verifiers, which can check a secret but cannot stand in for
//! it.

use crate::{Labels, Role};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// Minimum number of PBKDF2 rounds (RFC 7677 §4).
pub const MIN_ITERATIONS: u32 = 4096;
/// PBKDF2 rounds of a new credential, as OWASP recommends.
pub const DEFAULT_ITERATIONS: u32 = 600_000;
/// Maximum number of PBKDF2 rounds. It bounds the work that a not yet authenticated server can demand of a client.
pub const MAX_ITERATIONS: u32 = 5_000_000;

/// The prefix that marks a join token in a credential name field. No real credential can have such a name.
pub const JOIN_CREDENTIAL_PREFIX: &str = "join:";

/// A SCRAM-SHA-256 verifier (RFC 5802 §3, RFC 7677) for one role.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verifier {
    /// Name of the credential. Unique in a cluster.
    pub credential: String,
    /// The role of a node with this secret.
    pub role: Role,
    /// Salt of the key derivation.
    #[serde(with = "serde_bytes")]
    pub salt: Vec<u8>,
    /// PBKDF2 rounds.
    pub iterations: u32,
    /// SHA-256 of the client key.
    #[serde(with = "serde_bytes")]
    pub stored_key: Vec<u8>,
    /// The key with which the server authenticates itself.
    #[serde(with = "serde_bytes")]
    pub server_key: Vec<u8>,
}

/// Instructs a worker to generate its own secret, because its credential is being rotated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSecret {
    /// The version number of the credential's newest secret, which the worker's own secret replaces.
    pub secret: u32,
    /// Salt of the credential.
    #[serde(with = "serde_bytes")]
    pub salt: Vec<u8>,
    /// PBKDF2 rounds of the credential.
    pub iterations: u32,
}

/// Registers the secret that a worker generated for itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnSecret {
    /// The version number of the secret being replaced, copied from [`NewSecret::secret`].
    pub secret: u32,
    /// The new secret's [`Verifier`], sealed with the session key.
    #[serde(with = "serde_bytes")]
    pub verifier: Vec<u8>,
}

/// A request for a worker credential, from a machine with a join token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinWorker {
    /// The worker's name.
    pub name: String,
    /// The worker's configured labels. Release 0.9.0 sends none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub labels: Option<Labels>,
    /// The [`Verifier`] of the new credential, sealed with the session key.
    #[serde(with = "serde_bytes")]
    pub verifier: Vec<u8>,
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verifier")
            .field("credential", &self.credential)
            .field("role", &self.role)
            .field("iterations", &self.iterations)
            .finish_non_exhaustive()
    }
}

/// A recognizable prefix, so that secret scanners can detect a leaked join token.
const JOIN_TOKEN_PREFIX: &str = "lsj_";

/// Starts the secret of a join token whose machines wait for admission. Random secrets have no `+`.
const HOLD_PREFIX: &str = "hold+";

/// A join token: everything that a new machine needs besides a cluster address. The text form is
/// `lsj_CLUSTER:NAME:SECRET`, and the secret is `[hold+]RANDOM[+PIN][.WORKER]`.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// Name of the cluster.
    pub cluster: String,
    /// Name of the token.
    pub name: String,
    /// The secret that both sides prove knowledge of in the handshake.
    pub secret: String,
}

impl JoinToken {
    /// Appends the cluster's public key to the secret, so that a token without it is invalid. Call this first.
    #[must_use]
    pub fn with_pin(self, pin: &str) -> Self {
        Self { secret: format!("{}+{pin}", self.secret), ..self }
    }

    /// The random part of the secret, and the public key that the cluster must prove, if any.
    pub fn random_and_pin(&self) -> (&str, Option<&str>) {
        let secret = self.secret.strip_prefix(HOLD_PREFIX).unwrap_or(&self.secret);
        let secret = secret.split_once('.').map_or(secret, |(secret, _)| secret);
        secret.split_once('+').map_or((secret, None), |(random, pin)| (random, Some(pin)))
    }

    /// Appends the name of the worker that the token replaces to its secret, where earlier releases accept it.
    #[must_use]
    pub fn replacing(self, worker: &str) -> Self {
        Self { secret: format!("{}.{worker}", self.secret), ..self }
    }

    /// The name of the worker that the token replaces, if any.
    pub fn replaces(&self) -> Option<&str> {
        self.secret.split_once('.').map(|(_, worker)| worker)
    }

    /// Marks the token as one whose machines wait for admission, where earlier releases accept it.
    #[must_use]
    pub fn with_hold(self) -> Self {
        Self { secret: format!("{HOLD_PREFIX}{}", self.secret), ..self }
    }

    /// Whether the token's machines wait for admission.
    pub fn has_hold(&self) -> bool {
        self.secret.starts_with(HOLD_PREFIX)
    }

    /// Returns the name to send in place of a credential name.
    pub fn credential(&self) -> String {
        format!("{JOIN_CREDENTIAL_PREFIX}{}", self.name)
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{JOIN_TOKEN_PREFIX}{}:{}:{}", self.cluster, self.name, self.secret)
    }
}

impl FromStr for JoinToken {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts = text.strip_prefix(JOIN_TOKEN_PREFIX).map(|rest| rest.split(':').collect::<Vec<_>>());
        match parts.as_deref() {
            Some([cluster, name, secret]) if [cluster, name, secret].iter().all(|part| !part.is_empty()) => {
                Ok(Self { cluster: (*cluster).to_owned(), name: (*name).to_owned(), secret: (*secret).to_owned() })
            }
            _ => Err("invalid join token; create one with `longshore token create NAME --scope join`"),
        }
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken").field("name", &self.name).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_token_round_trips_and_debug_hides_the_secret() {
        let token = JoinToken { cluster: "prod".into(), name: "site".into(), secret: "s-3_cret".into() };
        assert_eq!(token.to_string(), "lsj_prod:site:s-3_cret");
        assert_eq!(token.to_string().parse(), Ok(token.clone()));
        assert!(!format!("{token:?}").contains("s-3_cret"));
        assert_eq!(token.replaces(), None);
        assert_eq!(token.clone().with_hold().random_and_pin(), ("s-3_cret", None));
        let pinned = token.clone().with_pin("key");
        for token in [pinned.clone().with_hold(), pinned.clone().replacing("a.b"), pinned] {
            assert_eq!(token.random_and_pin(), ("s-3_cret", Some("key")));
        }
        let replacing: JoinToken = token.replacing("shop-1.ulm").to_string().parse().unwrap();
        assert_eq!(replacing.replaces(), Some("shop-1.ulm"));
        for invalid in ["", "lst_abc", "lsj_prod:site", "lsj_prod::x", "lsj_a:b:c:d"] {
            assert!(invalid.parse::<JoinToken>().is_err(), "{invalid}");
        }
    }
}
