//! Registry credentials. The engine receives them for a single pull, and sends them only to the image's registry.

use base64::prelude::{BASE64_URL_SAFE, Engine as _};
use serde_json::json;

/// A registry user name and password. It does not implement `Debug`, so that it cannot be logged.
#[derive(Clone)]
pub(crate) struct RegistryLogin {
    user: String,
    password: String,
}

impl RegistryLogin {
    /// The variable that carries the login to the launcher. It is passed like a rendered variable, so it never appears
    /// in a plan on disk. The container does not receive it.
    pub(crate) const ENV_VAR: &str = "LONGSHORE_REGISTRY_LOGIN";

    /// Parses `USER:PASSWORD`. The password may contain colons and newlines, as a JSON key file does.
    pub(crate) fn parse(value: &str) -> Option<Self> {
        let (user, password) = value.split_once(':')?;
        if user.is_empty() || password.is_empty() {
            return None;
        }
        Some(Self { user: user.to_owned(), password: password.to_owned() })
    }

    /// Returns the value of `X-Registry-Auth`. The engine silently ignores a login in another base64 alphabet.
    pub(crate) fn header(&self) -> String {
        BASE64_URL_SAFE.encode(json!({"username": self.user, "password": self.password}).to_string())
    }
}
