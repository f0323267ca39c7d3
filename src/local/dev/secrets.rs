//! Sets values for the secrets that the flows under `longshore dev` declare.

use longshore_api::{Client, secrets};
use longshore_cli::args::local::Dev;
use longshore_cli::commands::secret::read_file;
use longshore_cli::error::CliError;
use longshore_cli::output;
use longshore_wire::secret::split_declared;
use std::collections::BTreeSet;
use std::path::Path;
use ulid::Ulid;

/// A secret that a flow declares.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DeclaredSecret {
    app: String,
    name: String,
    /// Whether the secret is a registry login, which a random value cannot substitute for.
    is_login: bool,
}

/// Lists the secrets that a flow of `app` declares, including its registry login.
pub(super) fn declared_secrets<'a>(
    app: &str,
    names: impl IntoIterator<Item = &'a String>,
    logins: Vec<&'a String>,
) -> Vec<DeclaredSecret> {
    let secret = |declared: &String| {
        let (app, name) = split_declared(app, declared);
        DeclaredSecret { app: app.to_owned(), name: name.to_owned(), is_login: logins.contains(&declared) }
    };
    names.into_iter().chain(logins.iter().copied()).map(secret).collect()
}

/// Stores the values from `--secret`, and a random value for every other secret that has none from a previous run.
pub(super) async fn put(client: &Client, args: &Dev, declared: BTreeSet<DeclaredSecret>) -> anyhow::Result<()> {
    let matches_key = |key: &String, secret: &DeclaredSecret| {
        *key == secret.name || *key == format!("{}/{}", secret.app, secret.name)
    };
    if let Some((key, _)) = args.secrets.iter().find(|(key, _)| !declared.iter().any(|secret| matches_key(key, secret)))
    {
        return Err(
            CliError::usage(format!("--secret: no flow declares the secret '{}'", output::sanitize(key))).into()
        );
    }
    let stored = client.call(secrets::LIST, []).await?;
    for secret in &declared {
        let DeclaredSecret { app, name, is_login } = secret;
        let value = match args.secrets.iter().rfind(|(key, _)| matches_key(key, secret)) {
            Some((_, file)) => read_file(Path::new(file))?,
            None if *is_login || stored.iter().any(|entry| entry.app == *app && entry.name == *name) => continue,
            None => {
                output::message(&format!(
                    "Secret {app}/{name} has a random value; use --secret {name}=FILE to set your own."
                ));
                Ulid::generate().to_string()
            }
        };
        client.call(secrets::PUT, [app, name]).bytes(value).await?;
    }
    Ok(())
}
