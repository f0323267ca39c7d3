//! `[[login]]`: an OpenID Connect provider, and the rules that say what its accounts may do.

use crate::values::{duration, list};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// An identity provider.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Login {
    /// Appears on the dashboard's button, and in the names of the tokens.
    pub name: String,
    /// The `iss` of the ID tokens, and the base URL of the discovery document.
    pub issuer: String,
    /// The `aud` of the ID tokens. For people, this is the client id.
    pub audience: String,
    /// The client secret, if the provider needs one.
    pub client_secret_file: Option<PathBuf>,
    /// The OAuth scopes to ask for. If empty, the standard ones that the provider offers.
    #[serde(default, deserialize_with = "list")]
    pub scopes: Vec<String>,
    /// Whether people may sign in with a browser, if the provider supports that.
    #[serde(default = "default_interactive")]
    pub interactive: bool,
    /// The first rule that matches applies.
    #[serde(default)]
    pub rules: Vec<LoginRule>,
}

/// `[[login.rules]]`: gives a token to the accounts that have all of `claims`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LoginRule {
    #[serde(default)]
    pub claims: BTreeMap<String, ClaimValue>,
    pub scope: LoginScope,
    /// Limits the token to the nodes that match.
    #[serde(rename = "where")]
    pub selector: Option<String>,
    /// The lifetime of the token.
    #[serde(default = "default_expires", with = "duration")]
    pub expires: Duration,
}

/// The value that a rule requires of a claim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    untagged,
    expecting = "a claim needs one exact value; write a rule for each alternative, and quote a name that contains a dot"
)]
pub enum ClaimValue {
    Text(String),
    Number(i64),
    Flag(bool),
}

impl ClaimValue {
    /// Values are compared as text, because providers send the same id as `42` or as `"42"`.
    pub fn to_text(&self) -> String {
        match self {
            Self::Text(text) => text.clone(),
            Self::Number(number) => number.to_string(),
            Self::Flag(flag) => flag.to_string(),
        }
    }
}

/// The token scopes that a login can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LoginScope {
    Forward,
    Metrics,
    Read,
    Operate,
    Admin,
}

const fn default_interactive() -> bool {
    true
}

/// One working day.
const fn default_expires() -> Duration {
    Duration::from_secs(8 * 3600)
}
