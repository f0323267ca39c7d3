//! `longshore config`: validates a configuration file or prints the effective configuration.

use crate::run;
use longshore_cli::args::local::{Config, ConfigFile};
use longshore_cli::output::{self, Format};
use longshore_transport::ServerTls;
use serde::Serialize;
use std::path::Path;

/// The JSON output of `longshore config check`.
#[derive(Serialize)]
struct CheckResult<'a> {
    file: &'a Path,
    valid: bool,
}

/// Runs `longshore config check` or `longshore config show`.
pub(crate) fn config(args: &Config, format: Format) -> anyhow::Result<()> {
    match args {
        Config::Check(file) => check(file, format),
        Config::Show(file) => {
            let config = run::load(file)?;
            if format == Format::Json {
                output::json(&config)
            } else {
                output::raw(config.to_redacted_toml().as_bytes())
            }
        }
    }
}

/// Warns if the server certificate is a CA certificate. This is not an error, because workers that use channel
/// binding or certificate pinning accept it.
pub(super) fn warn_if_ca_certificate(server_tls: Option<&ServerTls>) {
    if server_tls.is_some_and(ServerTls::is_ca) {
        output::message(
            "warning: tls.cert_file is a CA certificate, which the CLI and nodes with tls.verify = \"ca\" or \"system\" reject. \
             Create a server certificate: add `-addext basicConstraints=critical,CA:FALSE` to `openssl req -x509`",
        );
    }
}

/// Validates a configuration file, and the certificates and secrets that it refers to.
fn check(file: &ConfigFile, format: Format) -> anyhow::Result<()> {
    let config = run::load(file)?;
    warn_if_ca_certificate(run::check_certificates(&config)?.as_ref());
    for secret in [Some(&config.auth.secret_file), config.auth.worker_secret_file.as_ref()].into_iter().flatten() {
        longshore_transport::Secret::from_file(secret)?;
    }
    run::login_providers(&config)?;
    if format == Format::Json {
        return output::json(&CheckResult { file: &file.file, valid: true });
    }
    let roles: Vec<&str> = config.node.roles.iter().map(|role| role.name()).collect();
    let path = file.file.display();
    let roles = roles.join(" and ");
    let node = &config.node.name;
    output::line(&format!("{path}: valid: {roles} node '{node}' of cluster '{}'", config.cluster.name))
}
