//! Registry credentials. The engine receives them for a single pull, and sends them only to the image's registry.

use base64::prelude::{BASE64_URL_SAFE, Engine as _};
use serde_json::json;
use std::collections::BTreeMap;

/// The variable that carries a login to the launcher, alone or followed by a registry's host. It is passed like a
/// rendered variable, so it never appears in a plan on disk.
const VARIABLE: &str = "LONGSHORE_REGISTRY_LOGIN";

/// A registry user name and password. It does not implement `Debug`, so that it cannot be logged.
#[derive(Clone)]
pub(crate) struct RegistryLogin {
    user: String,
    password: String,
    /// Set if the flow does not say which of two registries it is for. It is then sent only if a pull needs one.
    pub(crate) may_be_for_other: bool,
}

impl RegistryLogin {
    /// Returns the variable for the login of a registry, or for one that names none.
    pub(crate) fn variable(host: Option<&str>) -> String {
        host.map_or_else(|| VARIABLE.to_owned(), |host| format!("{VARIABLE}_{host}"))
    }

    /// Whether a variable holds a login, and so must not reach a container.
    pub(crate) fn is_variable(name: &str) -> bool {
        name.starts_with(VARIABLE)
    }

    pub(crate) fn find(variables: &BTreeMap<String, String>, host: Option<&str>) -> Option<Self> {
        Self::parse(variables.get(&Self::variable(host))?)
    }

    /// Parses `USER:PASSWORD`. The password may contain colons and newlines, as a JSON key file does.
    pub(crate) fn parse(value: &str) -> Option<Self> {
        let (user, password) = value.split_once(':')?;
        if user.is_empty() || password.is_empty() {
            return None;
        }
        Some(Self { user: user.to_owned(), password: password.to_owned(), may_be_for_other: false })
    }

    /// Returns the value of `X-Registry-Auth`. The engine silently ignores a login in another base64 alphabet.
    pub(crate) fn header(&self) -> String {
        BASE64_URL_SAFE.encode(json!({"username": self.user, "password": self.password}).to_string())
    }
}
