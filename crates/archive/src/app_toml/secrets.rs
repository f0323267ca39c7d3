//! Parses a flow's `secrets` and `registry_login` keys.

use super::{AppToml, Source};
use crate::{ArchiveError, manifest, registry};
use longshore_wire::Runtime;
use longshore_wire::secret::MAX_SECRETS_PER_FLOW;
use std::collections::{BTreeMap, BTreeSet};
use toml::{Spanned, Value};

impl AppToml {
    /// Shortens `APP/NAME` to `NAME` where `APP` is the app's own name, and rejects two secrets with the same `NAME`.
    pub(crate) fn normalize_secrets(&mut self, app: &str) -> Result<(), ArchiveError> {
        let own_prefix = format!("{app}/");
        let shorten = |declared: &String| declared.strip_prefix(&own_prefix).unwrap_or(declared).to_owned();
        for (name, flow) in &mut self.flows {
            flow.secrets = flow.secrets.iter().map(shorten).collect();
            flow.settings.registry_login = flow.settings.registry_login.as_ref().map(shorten);
            flow.settings.registry_logins.values_mut().for_each(|secret| *secret = shorten(secret));
            manifest::check_secrets(&flow.secrets)
                .map_err(|reason| self.file.error_in_flow(name, "secrets", reason))?;
        }
        Ok(())
    }
}

/// A flow's `registry_login`.
#[derive(Default)]
pub(super) struct Logins {
    /// The secret, if no registry is named.
    pub(super) only: Option<String>,
    pub(super) by_registry: BTreeMap<String, String>,
    pub(super) secrets: Vec<Spanned<String>>,
}

impl Source<'_> {
    /// Parses `registry_login`. No error repeats a value, which may be a password by mistake.
    pub(super) fn logins(
        &self,
        raw: Option<Spanned<Value>>,
        runtime: &Runtime,
        image: Option<&Spanned<String>>,
    ) -> Result<Logins, ArchiveError> {
        let Some(raw) = raw else { return Ok(Logins::default()) };
        let span = raw.span();
        let invalid = |reason: &str| self.error_at(span.start, reason);
        if *runtime != Runtime::Compose && image.is_none_or(|image| image.get_ref().starts_with("./")) {
            return Err(invalid("a registry login requires an image from a registry"));
        }
        let expected = r#"expected a secret's name, or one for each registry, as in { "ghcr.io" = "pull" }"#;
        let mut logins = Logins::default();
        match raw.into_inner() {
            Value::String(secret) => logins.only = Some(secret),
            Value::Table(table) if !table.is_empty() => {
                for (host, secret) in table {
                    let (Some(host), Value::String(secret)) = (registry::parse_host(&host), secret) else {
                        return Err(invalid(expected));
                    };
                    if logins.by_registry.insert(host, secret).is_some() {
                        return Err(invalid("two keys name the same registry"));
                    }
                }
            }
            _ => return Err(invalid(expected)),
        }
        let secrets = logins.only.iter().chain(logins.by_registry.values());
        logins.secrets = secrets.map(|secret| Spanned::new(span.clone(), secret.clone())).collect();
        Ok(logins)
    }

    /// Validates the names of a flow's secrets.
    pub(super) fn secrets(&self, declared: Vec<Spanned<String>>) -> Result<BTreeSet<String>, ArchiveError> {
        let mut names = BTreeSet::new();
        for name in declared {
            let offset = name.span().start;
            let invalid =
                |rule| self.error_at(offset, format!("{rule}; set the value with `longshore secret put APP/NAME`"));
            manifest::check_declared_secret(name.get_ref()).map_err(invalid)?;
            names.insert(name.into_inner());
            if names.len() > MAX_SECRETS_PER_FLOW {
                return Err(self.error_at(offset, format!("a flow can have at most {MAX_SECRETS_PER_FLOW} secrets")));
            }
        }
        Ok(names)
    }
}

#[cfg(test)]
mod tests {
    use crate::app_toml::{APP_TOML, parse};
    use std::path::Path;

    #[test]
    fn registry_login_names_a_secret_and_errors_do_not_echo_it() {
        let flow = |lines: &str| parse(Path::new(APP_TOML), &format!("runtime = 'docker'\n[flows.main]\n{lines}"));
        let app = flow("image = 'r.example/a'\nsecrets = ['db']\nregistry_login = 'pull'").unwrap();
        assert_eq!(Vec::from_iter(&app.flows["main"].secrets), ["db", "pull"]);
        let app = flow("image = 'a'\nregistry_login = { 'GHCR.io' = 'a', 'index.docker.io' = 'b' }").unwrap();
        assert_eq!(Vec::from_iter(app.flows["main"].settings.registry_logins.keys()), ["docker.io", "ghcr.io"]);
        assert_eq!(Vec::from_iter(&app.flows["main"].secrets), ["a", "b"]);
        for invalid in [
            "image = 'a'\nregistry_login = 'me:hunter2'",
            "image = './a.tar'\nregistry_login = 'pull'",
            "image = 'a'\nregistry_login = { 'ghcr.io' = 'me:hunter2' }",
            "image = 'a'\nregistry_login = { ghcr.io = 'pull' }",
            "image = 'a'\nregistry_login = { 'ghcr.io/team' = 'pull' }",
        ] {
            let error = flow(invalid).err().unwrap().to_string();
            assert!(error.contains("registry_login") && !error.contains("hunter2"), "{error}");
        }
    }
}
