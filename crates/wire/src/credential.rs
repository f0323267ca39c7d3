//! What control nodes store of a secret: enough to check it, not enough to use it.

use crate::Role;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// Fewest PBKDF2 rounds (RFC 7677 §4).
pub const MIN_ITERATIONS: u32 = 4096;
/// PBKDF2 rounds of a new credential, as OWASP recommends.
pub const DEFAULT_ITERATIONS: u32 = 600_000;
/// Most PBKDF2 rounds. A client computes them for a server that is not authenticated yet.
pub const MAX_ITERATIONS: u32 = 5_000_000;

/// How the name of a join token begins where a credential's name is expected. No credential can have such a name.
pub const JOIN_TOKEN: &str = "join:";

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
    /// The key with which the server proves itself.
    #[serde(with = "serde_bytes")]
    pub server_key: Vec<u8>,
}

/// A worker shall make a secret of its own, since its credential is being rotated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSecret {
    /// Number of the credential's newest secret: the worker's own one takes its place.
    pub secret: u32,
    /// Salt of the credential.
    #[serde(with = "serde_bytes")]
    pub salt: Vec<u8>,
    /// PBKDF2 rounds of the credential.
    pub iterations: u32,
}

/// A worker has made a secret of its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnSecret {
    /// [`NewSecret::secret`].
    pub secret: u32,
    /// Its [`Verifier`], sealed with the key of the session.
    #[serde(with = "serde_bytes")]
    pub verifier: Vec<u8>,
}

/// A machine with a join token asks for a worker's credential of its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinWorker {
    /// Its name.
    pub name: String,
    /// The [`Verifier`] of the new credential, sealed with the key of the session.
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

/// What a join token begins with, so that scanners find one that got lost.
const PREFIX: &str = "lsj_";

/// A join token: all that a new machine must know besides an address of the cluster. As text: `lsj_CLUSTER:NAME:SECRET`.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// Name of the cluster.
    pub cluster: String,
    /// Name of the token.
    pub name: String,
    /// Its secret, which both sides prove.
    pub secret: String,
}

impl JoinToken {
    /// The token's name where a credential's name is expected.
    pub fn credential(&self) -> String {
        format!("{JOIN_TOKEN}{}", self.name)
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}:{}:{}", self.cluster, self.name, self.secret)
    }
}

impl FromStr for JoinToken {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts = text.strip_prefix(PREFIX).map(|rest| rest.split(':').collect::<Vec<_>>());
        match parts.as_deref() {
            Some([cluster, name, secret]) if [cluster, name, secret].iter().all(|part| !part.is_empty()) => {
                Ok(Self { cluster: (*cluster).to_owned(), name: (*name).to_owned(), secret: (*secret).to_owned() })
            }
            _ => Err("this is not a join token; `longshore token create NAME --scope join` makes one"),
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
    fn a_join_token_is_read_as_it_is_written() {
        let token = JoinToken { cluster: "prod".into(), name: "site".into(), secret: "s-3_cret".into() };
        assert_eq!(token.to_string(), "lsj_prod:site:s-3_cret");
        assert_eq!(token.to_string().parse(), Ok(token.clone()));
        assert!(!format!("{token:?}").contains("s-3_cret"));
        for wrong in ["", "lst_abc", "lsj_prod:site", "lsj_prod::x", "lsj_a:b:c:d"] {
            assert!(wrong.parse::<JoinToken>().is_err(), "{wrong}");
        }
    }
}
