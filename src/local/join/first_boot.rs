//! `longshore join --at-boot`: one image for all machines.
//!
//! ```text
//! in the image:  configuration + stored token, but no secret and no node id
//! on each copy:  `longshore run` joins, for as long as that takes → deletes the token → starts the worker
//! ```

use super::draft::Draft;
use super::{
    PENDING_SECRET_FILE, config_text, configure, create_traversable_dir, existing_config, is_template, name,
    read_join_token, run_command, service, settings, write_private_file,
};
use crate::run::{self, systemd};
use anyhow::Context as _;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use longshore_cli::args::Globals;
use longshore_cli::args::local::Run;
use longshore_cli::args::token::Join;
use longshore_cli::error::{CliError, Exit};
use longshore_cli::output::{self, Format, sanitize};
use longshore_config::Config;
use longshore_transport::Backoff;
use longshore_wire::credential::JoinToken;
use longshore_wire::uri::TlsVerify;
use longshore_wire::{Role, Transport};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};
use tokio::time::{sleep, timeout};

/// Time for one attempt, which may have to try every control node over a thin line.
const ATTEMPT_TIMEOUT: Duration = Duration::from_mins(2);
/// The delay after the cluster has refused the machine. Each refusal costs it a log entry, and needs an operator.
const REFUSED_DELAY: Duration = Duration::from_mins(1);

/// What a join needs besides the worker's configuration. Its file exists until the machine has joined.
#[derive(Serialize, Deserialize)]
struct PendingJoin {
    token: String,
    /// The template of the machine's name.
    name: Option<String>,
}

/// The JSON output of `longshore join --at-boot`.
#[derive(Serialize)]
struct Report<'a> {
    cluster: &'a str,
    /// The path of the worker's configuration file.
    config: &'a Path,
    /// Whether the worker's systemd service was enabled.
    enabled: bool,
    /// The command that joins and starts the worker manually.
    command: String,
}

/// Writes the configuration `file` and stores the token, without contacting the cluster.
pub(super) async fn prepare(globals: &Globals, mut args: Join, token: &JoinToken, file: &Path) -> anyhow::Result<()> {
    settings::check_keys(&args)?;
    if !is_complete(token) {
        return Err(CliError::usage("--token: the token is cut off or has extra characters; copy it again").into());
    }
    if !token.has_hold() && token.replaces().is_none() && !args.force {
        let message = "anyone with this image could join, and would get apps and their secrets at once. Create the token with --hold, or add --force";
        return Err(CliError::usage(message).into());
    }
    let template = settings::text(&args, "node.name").or(args.name.take());
    args.settings.retain(|(key, _)| key != "node.name");
    if !template.as_deref().map(name::render).transpose()?.is_none_or(|name| name::is_valid(&name)) {
        let message =
            "--name: expected 1 to 64 letters, digits, '-', '_' or '.', or a template such as 'shop-{{ mac }}'";
        return Err(CliError::usage(message).into());
    }
    let text = match existing_config(&args, token, file)? {
        None => config_text(&args, None, token, Role::Worker.name()),
        Some(config) if is_template(&config) => longshore_input::read_text(file)?,
        Some(config) => {
            let message = format!(
                "this machine is already a worker, so all of its copies would be the same one. To make an image of it, stop the node, \
                 and move the directories {} and {} out of the image",
                args.dir.display(),
                config.node.data_dir.display()
            );
            return Err(CliError::new(Exit::Conflict, message).into());
        }
    };
    create_traversable_dir(&args.dir)?;
    let mut draft = Draft::new(file, text)?;
    let config = draft.apply(&args)?;
    if let Some(uri) = args.uris.iter().find(|uri| !is_verified(&config, uri.transport, uri.tls_verify)) {
        return Err(unverified_error(&uri.to_string()).into());
    }
    // Nobody will be there at the first boot to read that a certificate file is missing.
    run::check_certificates(&config)?;
    let pending = PendingJoin { token: token.to_string(), name: template };
    write_private_file(&pending_path(file), &serde_json::to_string_pretty(&pending)?)?;
    drop(fs::remove_file(args.dir.join(PENDING_SECRET_FILE)));
    draft.install(file, &config.node.data_dir)?;
    settings::warn_of_unsaved_variables(file);
    let enabled = service::is_installed(&args.dir);
    if enabled {
        service::enable_in_image().await?;
    }
    let (cluster, command) = (&sanitize(&token.cluster), run_command(file));
    if globals.format() == Format::Json {
        return output::json(&Report { cluster, config: file, enabled, command });
    }
    if enabled {
        return output::line(&format!(
            "this machine joins cluster {cluster} at its next boot; copy its disk before that"
        ));
    }
    output::message(&format!(
        "each copy of {} joins cluster {cluster} when its worker first starts. No systemd service manages it on this machine, so start it with:",
        args.dir.display()
    ));
    output::line(&command)
}

/// Joins the cluster if `join --at-boot` has prepared this configuration. Returns only once the machine has joined.
pub(crate) async fn join_if_pending(args: &Run) -> anyhow::Result<()> {
    let file = &args.config.file;
    if !pending_path(file).exists() {
        return Ok(());
    }
    // Otherwise the boot would wait for the network, and systemd would restart the service.
    systemd::notify(systemd::READY);
    let timers = run::load(&args.config).inspect_err(|error| report(&format!("{error:#}")))?.timers;
    let mut backoff = Backoff::new(timers.reconnect_min, timers.reconnect_max);
    let mut last_reason = String::new();
    // A `join` by hand also removes the file.
    while pending_path(file).exists() {
        let timed_out = |_| CliError::new(Exit::TimedOut, "the cluster did not respond in time").into();
        let Err(error) = timeout(ATTEMPT_TIMEOUT, attempt(args)).await.map_err(timed_out).flatten() else { break };
        let reason = format!("{error:#}");
        if reason != last_reason {
            report(&reason);
            last_reason = reason;
        }
        let is_refused = CliError::from_anyhow(&error).is_some_and(|error| error.outcome().is_some());
        sleep(if is_refused { REFUSED_DELAY } else { backoff.next() }).await;
    }
    systemd::notify(systemd::CLEAR_STATUS);
    Ok(())
}

async fn attempt(run_args: &Run) -> anyhow::Result<()> {
    let file = &run_args.config.file;
    let path = pending_path(file);
    let text = longshore_input::read_text(&path).with_context(|| format!("cannot read {}", path.display()))?;
    // The parser's error could quote the token.
    let pending: PendingJoin =
        serde_json::from_str(&text).ok().with_context(|| format!("{} is corrupt", path.display()))?;
    // A power cut may have come between the join and the removal of the token.
    let config = run::load(&run_args.config)?;
    if is_template(&config) {
        let template = pending.name.as_deref().unwrap_or("{{ hostname }}");
        let dir = std::path::absolute(file)?.parent().map(Path::to_owned).unwrap_or_default();
        let args = Join { name: Some(name::render(template)?), at_boot: true, dir, ..Join::default() };
        let token = read_join_token(&pending.token)?;
        let name = configure(&args, &token, file).await?.name;
        tracing::info!(name, cluster = token.cluster, "joined the cluster");
        let next = if token.has_hold() { ", and waits for `longshore node admit`" } else { "" };
        systemd::show_status(&format!("this machine has joined as {name}{next}"));
    }
    forget_token(file)
}

/// Deletes the token that `--at-boot` has stored beside the configuration `file`, if any.
pub(super) fn forget_token(file: &Path) -> anyhow::Result<()> {
    let path = pending_path(file);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot delete {}", path.display()))
        }
        _ => Ok(()),
    }
}

/// Whether the token's secret has the form that clusters generate. Otherwise only the first boot would reveal a typo.
fn is_complete(token: &JoinToken) -> bool {
    let is_key = |text| BASE64_URL_SAFE_NO_PAD.decode(text).is_ok_and(|bytes| bytes.len() == 32);
    let (random, pin) = token.random_and_pin();
    is_key(random) && pin.is_none_or(is_key) && token.replaces().is_none_or(name::is_valid)
}

/// Whether a connection with these options of a URI verifies the cluster's certificate.
pub(super) fn is_verified(config: &Config, transport: Option<Transport>, verify: Option<TlsVerify>) -> bool {
    transport.is_none_or(Transport::is_encrypted) && verify.unwrap_or(config.tls.verify) != TlsVerify::Binding
}

pub(super) fn unverified_error(address: &str) -> CliError {
    CliError::usage(format!(
        "--at-boot requires a verified certificate, because anyone with the image has the token, and could pose as the cluster; \
         {address} has none. Use TLS with --ca-file, or with ';tls_verify=system' for a public certificate"
    ))
}

fn report(reason: &str) {
    let message = format!("this machine cannot join the cluster yet: {}", sanitize(reason));
    tracing::error!("{message}");
    systemd::show_status(&message);
}

fn pending_path(file: &Path) -> PathBuf {
    file.with_extension("join.json")
}
