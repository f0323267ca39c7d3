//! Checks that this node can fetch the keys of each identity provider.

use crate::run;
use longshore_cli::output::{self, format_count, sanitize};
use longshore_config::Config;
use serde::Serialize;
use std::os::unix::fs::MetadataExt as _;

/// The result for one `[[login]]`.
#[derive(Serialize)]
pub(super) struct IssuerReport {
    name: String,
    issuer: String,
    pub(super) ok: bool,
    /// The number of keys, or the error.
    detail: String,
}

pub(super) async fn check(config: &Config) -> anyhow::Result<Vec<IssuerReport>> {
    for file in config.login.iter().filter_map(|login| login.client_secret_file.as_ref()) {
        if file.metadata().is_ok_and(|metadata| metadata.mode() & 0o004 != 0) {
            output::message(&format!(
                "warning: every user can read the client secret; run `chmod o-r {}`",
                file.display()
            ));
        }
    }
    let results = run::login_providers(config)?.check().await;
    let reports = config.login.iter().zip(results).map(|(login, result)| IssuerReport {
        name: login.name.clone(),
        issuer: login.issuer.clone(),
        ok: result.is_ok(),
        detail: result.map_or_else(|error| error.to_string(), |keys| format_count(keys, "key")),
    });
    Ok(reports.collect())
}

pub(super) fn print(reports: &[IssuerReport]) -> anyhow::Result<()> {
    for IssuerReport { name, issuer, ok, detail } in reports {
        let verdict = if *ok { "ok" } else { "FAILED" };
        output::line(&format!("\nLogin '{name}' at {issuer}: {verdict}: {}", sanitize(detail)))?;
    }
    Ok(())
}
