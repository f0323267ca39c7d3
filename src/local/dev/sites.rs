//! Lets the workers of `longshore dev` belong to a site, as workers that have joined with a token can.

use anyhow::Context as _;
use longshore_api::Client;
use longshore_api::credentials::{self, NewCredential};
use longshore_cli::commands::credential::derive_verifier;
use longshore_transport::{Secret, make_verifier};
use longshore_wire::Role;
use longshore_wire::app::Flow;
use longshore_wire::credential::MIN_ITERATIONS;
use longshore_wire::rights::KeyScope;
use longshore_wire::service::Reach;

/// The site of all workers, if an app needs one and `--label` sets none.
pub(super) const DEFAULT_SITE: &str = "dev";

/// Whether the flow works only on a worker that has a site.
pub(super) fn needs_site(flow: &Flow) -> bool {
    flow.settings.keys == KeyScope::Site || flow.settings.uses.values().any(|upstream| upstream.reach == Reach::Site)
}

/// Gives each worker a credential of its own name, unless an earlier run has. The cluster trusts the site only of a
/// worker with its own credential.
pub(super) async fn create_credentials(client: &Client, workers: &[String], secret: &Secret) -> anyhow::Result<()> {
    let existing = client.call(credentials::LIST, []).await?;
    for worker in workers {
        if existing.iter().any(|credential| credential.credential == *worker) {
            continue;
        }
        let name = worker.clone();
        let verifier =
            derive_verifier(secret, move |secret| make_verifier(secret, &name, Role::Worker, MIN_ITERATIONS)).await?;
        let request = NewCredential { verifier, node: Some(worker.clone()) };
        let created = client.call(credentials::CREATE, []).body(&request).await;
        created.with_context(|| format!("cannot create the credential of {worker}"))?;
    }
    Ok(())
}

/// Adds the labels that flows name in `per` and that `--label` has not set. Without them those flows would run nowhere.
pub(super) fn add_per_labels<'a>(names: impl Iterator<Item = &'a String>, labels: &mut Vec<(String, String)>) {
    for name in names {
        if labels.iter().all(|(existing, _)| existing != name) {
            longshore_cli::output::message(&format!(
                "All workers have the label {name}={DEFAULT_SITE}; use --label {name}=… to change that."
            ));
            labels.push((name.clone(), DEFAULT_SITE.to_owned()));
        }
    }
}
