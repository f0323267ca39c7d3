//! App secrets as a worker receives them. They are sent only sealed, in
//! [`OwnerCommand::secrets`](crate::worker::OwnerCommand::secrets).

use serde::{Deserialize, Serialize};
use std::fmt;

/// Maximum size of a secret. It fits a certificate chain with its key.
pub const MAX_SECRET_BYTES: usize = 64 * 1024;
/// Maximum number of secrets per flow, chosen so that all values fit into one deployment.
pub const MAX_SECRETS_PER_FLOW: usize = 24;

/// One version of a secret. `Debug` hides the value.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretValue {
    /// The name as the flow declares it: `NAME`, or `APP/NAME`.
    pub name: String,
    /// The version listed in [`TaskSpec::secrets`](crate::task::TaskSpec::secrets).
    pub version: u64,
    pub value: String,
}

impl fmt::Debug for SecretValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SecretValue").field("name", &self.name).field("version", &self.version).finish_non_exhaustive()
    }
}

/// Splits a secret that a flow of `app` declares, as `NAME` or `APP/NAME`, into its app and its name.
pub fn split_declared<'a>(app: &'a str, declared: &'a str) -> (&'a str, &'a str) {
    declared.split_once('/').unwrap_or((app, declared))
}

/// Whether a declared secret has the form `APP/NAME`.
pub(crate) fn is_of_other_app(declared: &str) -> bool {
    declared.contains('/')
}

/// Validates the name of a secret.
///
/// # Errors
/// Returns the naming rule. The message omits the name, which may be a secret value typed in the wrong place.
pub fn check_name(name: &str) -> Result<(), &'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
    if name.len() <= 64 && name.starts_with(|first: char| first.is_ascii_alphanumeric()) && name.bytes().all(is_allowed)
    {
        return Ok(());
    }
    Err("a secret's name must have 1 to 64 letters, digits or - _ . and start with a letter or digit")
}

/// Why a binary value is refused.
pub const NOT_TEXT: &str = "the secret value is not UTF-8 text or contains a NUL byte; encode binary data with base64";

/// Checks that a value can be passed as an environment variable.
///
/// # Errors
/// Returns a message that does not contain the value.
pub fn check_value(value: &[u8]) -> Result<(), &'static str> {
    match str::from_utf8(value) {
        _ if value.len() > MAX_SECRET_BYTES => Err("the secret value is too long; the limit is 64 KiB"),
        Ok("") => Err("the secret value is empty"),
        Ok(text) if !text.contains('\0') => Ok(()),
        _ => Err(NOT_TEXT),
    }
}
