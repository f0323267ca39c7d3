//! `longshore join`: joins this machine to a cluster as a worker. The worker's secret is generated locally and never
//! leaves the machine.
//!
//! ```text
//! pending secret → draft configuration → cluster creates a credential → ticket, secret, configuration → systemd service
//! ```
//!
//! The command is idempotent. An interrupted join requests the same credential again, and a machine that the cluster
//! already accepts keeps its credential, so neither consumes another use of the token.

mod cluster;
mod draft;
mod first_boot;
mod name;
mod replacement;
mod service;
mod settings;

pub(crate) use first_boot::join_if_pending;

use crate::run;
use anyhow::Context as _;
use draft::Draft;
use longshore_cli::args::Globals;
use longshore_cli::args::local::ConfigFile;
use longshore_cli::args::token::{Join, SYSTEM_CONFIG_DIR};
use longshore_cli::error::{CliError, Exit};
use longshore_cli::output::{self, Format, sanitize};
use longshore_config::Config;
use longshore_transport::{Keyring, Secret, make_verifier_with_salt};
use longshore_util::atomic_file::{self, PRIVATE_MODE};
use longshore_wire::Role;
use longshore_wire::credential::{JoinToken, MIN_ITERATIONS, Verifier};
use longshore_wire::worker::LEASE_WAIT_MS;
use longshore_worker::{Tickets, stored_node_id};
use serde::Serialize;
use std::fs::{self, DirBuilder};
use std::io::Read as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// File name of the worker's secret.
const SECRET_FILE: &str = "worker.secret";
/// File name of the secret while a join is in progress.
const PENDING_SECRET_FILE: &str = "worker.secret.new";
/// File name of the worker's secret if `init` wrote a shared `worker.secret`, which other nodes may be using.
const OWN_SECRET_FILE: &str = "worker-own.secret";
/// Maximum input to read for a token. Real tokens are much shorter.
const MAX_TOKEN_BYTES: u64 = 4096;

/// The result of configuring this machine as a worker.
struct JoinOutcome {
    /// The name of this machine in the cluster.
    name: String,
    /// The name of the credential with which the worker authenticates.
    credential: String,
    /// Whether the configuration changed, so that a running worker must be restarted.
    config_changed: bool,
    data_dir: PathBuf,
}

/// The JSON output of `longshore join`.
#[derive(Serialize)]
struct Report<'a> {
    name: String,
    cluster: String,
    /// The name of the credential with which the worker authenticates.
    credential: String,
    /// The path of the worker's configuration file.
    config: &'a Path,
    /// Whether the worker's systemd service was started and has connected.
    ready: bool,
    /// The command that starts the worker manually.
    command: String,
}

/// Runs `longshore join`: obtains a credential, writes the configuration, and starts the systemd service if any.
pub(crate) async fn join(globals: &Globals, mut args: Join) -> anyhow::Result<()> {
    let mut deadline = Instant::now() + globals.timeout;
    let token = read_join_token(&args.token)?;
    if let Some(name) = token.replaces() {
        replacement::take_name(&mut args, name)?;
        // The cluster accepts the worker only after the old machine's leases have expired.
        deadline += Duration::from_millis(LEASE_WAIT_MS);
    }
    if token.has_hold() && (!args.labels.is_empty() || settings::text(&args, "node.labels").is_some()) {
        let message = "a machine whose token has --hold cannot label itself; give --label to `longshore token create` or `longshore node admit`";
        return Err(CliError::usage(message).into());
    }
    let file = args.dir.join("worker.toml");
    if args.at_boot {
        return first_boot::prepare(globals, args, &token, &file).await;
    }
    args.name = args.name.as_deref().map(name::render).transpose()?;
    let timed_out = |_| CliError::new(Exit::TimedOut, "the cluster did not respond in time; try again");
    let JoinOutcome { name, credential, config_changed, data_dir } =
        timeout(globals.timeout, configure(&args, &token, &file)).await.map_err(timed_out)??;

    first_boot::forget_token(&file)?;
    settings::warn_of_unsaved_variables(&file);
    let cluster = sanitize(&token.cluster);
    let command = run_command(&file);
    let is_started = service::can_start(&args.dir);
    if is_started {
        service::systemctl("enable").await?;
        service::systemctl(if config_changed { "restart" } else { "start" }).await?;
    }
    let ready = is_started && !token.has_hold();
    if ready {
        service::wait_connected(globals, &data_dir, deadline).await?;
    }
    if globals.format() == Format::Json {
        return output::json(&Report { name, cluster, credential, config: &file, ready, command });
    }
    if token.replaces().is_some() {
        output::message(&format!(
            "this machine replaces {name}. It starts on standby, and gets no tasks until `longshore node ready {name}`"
        ));
    }
    if is_started && token.has_hold() {
        return output::line(&format!("{name} has joined cluster {cluster}; it needs `longshore node admit` once"));
    }
    if is_started {
        let state = if token.replaces().is_some() { "connected" } else { "ready" };
        return output::line(&format!("{name} is a worker of cluster {cluster} and is {state}"));
    }
    output::message(&format!(
        "{name} is authorized to join cluster {cluster}. No systemd service manages it on this machine, so start the worker with:"
    ));
    output::line(&command)
}

/// The command that starts the worker without systemd.
fn run_command(file: &Path) -> String {
    format!("{} run -c {}", output::binary_name(), file.display())
}

/// Whether a worker has neither run nor joined. It then has the shared credential, as `init` and `--at-boot` leave it.
fn is_template(config: &Config) -> bool {
    config.auth.credential == Role::Worker.name() && stored_node_id(&config.node.data_dir).is_none()
}

/// Obtains a credential unless the machine has a valid one, and writes the secret and the configuration.
async fn configure(args: &Join, token: &JoinToken, file: &Path) -> anyhow::Result<JoinOutcome> {
    settings::check_keys(args)?;
    let existing = existing_config(args, token, file)?;
    create_traversable_dir(&args.dir)?;
    let name = settings::text(args, "node.name").or_else(|| args.name.clone());
    let name = name.unwrap_or_else(|| existing.clone().unwrap_or_default().node.name);
    let pending = args.dir.join(PENDING_SECRET_FILE);
    let secret = Secret::from_file(&pending).unwrap_or_else(|_| Secret::generate());
    let verifier = derive_verifier(&secret, &name, token);
    let text = match existing {
        Some(_) => longshore_input::read_text(file).with_context(|| format!("cannot read {}", file.display()))?,
        None => config_text(args, Some(&name), token, &verifier.credential),
    };
    let mut draft = Draft::new(file, text)?;
    let config = draft.apply(args)?;
    // The cluster accepts the shared secret from `init`, but a worker that has never run does not count as joined.
    let is_template = is_template(&config);
    let may_keep_credential = token.replaces().is_none() || replacement::has_used_token(&config, token, file)?;
    if let Some(before) = &existing
        && !is_template
        && may_keep_credential
        && cluster::is_member(&config, token).await?
    {
        check_same_identity(before, &config)?;
        output::message(
            "this machine has already joined and keeps its credential. The token was not used: if the worker lacks the token's labels, set them with `longshore node label`",
        );
        drop(fs::remove_file(&pending));
        let (credential, data_dir) = (config.auth.credential, config.node.data_dir);
        return Ok(JoinOutcome { name, credential, config_changed: draft.install(file, &data_dir)?, data_dir });
    }

    let line = format!("{}\n", secret.text());
    let request =
        cluster::Enrollment { token, verifier: &verifier, pending: &pending, secret: &line, at_boot: args.at_boot };
    let ticket = cluster::enroll(&config, request).await?;
    let credential = verifier.credential;
    let data = &config.node.data_dir;
    if !ticket.is_empty() {
        create_traversable_dir(data)?;
        let stored = Tickets::open(data).put(Keyring::new(secret, credential.clone()).fingerprint(), &ticket);
        stored.with_context(|| format!("cannot store the admission ticket in {}", data.display()))?;
    }
    let has_unrelated_secret = (existing.is_none() || is_template) && args.dir.join(SECRET_FILE).is_file();
    let preserve_shared_secret = has_unrelated_secret || config.auth.secret_file.ends_with(OWN_SECRET_FILE);
    let secret_file = if preserve_shared_secret { OWN_SECRET_FILE } else { SECRET_FILE };
    write_private_file(&args.dir.join(secret_file), &line)?;
    draft.set("auth", "credential", &credential)?;
    draft.set("auth", "secret_file", secret_file)?;
    let is_changed = draft.install(file, data)?;
    drop(fs::remove_file(&pending));
    if let Some(node) = stored_node_id(data) {
        output::message(&format!(
            "this machine has a new credential. If `longshore node list` still shows this machine, run `longshore node remove {node}` so that it can rejoin"
        ));
    }
    Ok(JoinOutcome { name, credential, config_changed: is_changed, data_dir: data.clone() })
}

/// Refuses another name or other labels for a machine that has joined, since the cluster would ignore them.
fn check_same_identity(before: &Config, after: &Config) -> Result<(), CliError> {
    let is_shared = after.auth.credential == Role::Worker.name();
    if is_shared || (&before.node.name, &before.node.labels) == (&after.node.name, &after.node.labels) {
        return Ok(());
    }
    let message = format!(
        "this machine has joined as '{0}', and `join` no longer changes its name or labels. Use `longshore node label {0} …`, or remove the worker and run `longshore node admit {0} --name NEW`",
        before.node.name
    );
    Err(CliError::new(Exit::Conflict, message))
}

/// Loads the configuration from a previous join of this cluster, if any. Fails if the existing configuration or data
/// belongs to another node.
fn existing_config(args: &Join, token: &JoinToken, file: &Path) -> anyhow::Result<Option<Config>> {
    let config = if file.exists() { Some(run::load(&ConfigFile { file: file.to_owned() })?) } else { None };
    let data = match &config {
        Some(config) => config.node.data_dir.clone(),
        None => args.dir.join(settings::text(args, "node.data_dir").unwrap_or_else(|| data_dir(&args.dir).to_owned())),
    };
    let conflict = match &config {
        Some(config) if config.cluster.name != token.cluster => "is a worker of another cluster",
        Some(config) if config.node.roles != [Role::Worker] => "is a control node",
        // The cluster would identify this machine as the former worker, whose credential it does not have.
        None if stored_node_id(&data).is_some() => "has the data of a former worker",
        _ => return Ok(config),
    };
    let message = format!(
        "this machine {conflict}. To join as a new worker, stop the node, and move {} and the directory {} aside. \
         Keep the directory: it may hold the only copy of its data",
        file.display(),
        data.display()
    );
    Err(CliError::new(Exit::Conflict, message).into())
}

/// Derives the credential name and salt from the secret, so that a repeated join requests the same credential.
///
/// The secret has 256 random bits, so more PBKDF2 iterations would not make it harder to guess, and would take seconds
/// on a slow CPU.
fn derive_verifier(secret: &Secret, name: &str, token: &JoinToken) -> Verifier {
    // A replacement's credential also depends on its token, so that a repeated join can recognize it.
    let context = if token.replaces().is_some() { token.to_string() } else { String::new() };
    let hash = Keyring::new(secret.clone(), context).fingerprint();
    // Thousands of held machines may have the same name.
    let digits = if token.has_hold() { 12 } else { 6 };
    let credential = format!("worker-{name:.40}-{:.digits$}", hash.to_string());
    make_verifier_with_salt(secret, &credential, Role::Worker, hash.0[16..].to_vec(), MIN_ITERATIONS)
}

/// Creates a directory that other users cannot list, but that apps can traverse to reach their data.
fn create_traversable_dir(path: &Path) -> anyhow::Result<()> {
    let result = DirBuilder::new().recursive(true).mode(0o711).create(path);
    result.with_context(|| {
        format!("cannot create the directory {}; run as root, or choose another one with --dir", path.display())
    })
}

/// Formats a string or list as TOML, for which its JSON form is valid. A path that is not UTF-8 yields an empty string,
/// which makes validation of the file fail.
fn toml_literal(value: impl Serialize) -> String {
    serde_json::to_string(&value).unwrap_or_default()
}

/// Returns the `worker.exec` value for the `--exec` options: `"any"` or a list of executables.
fn exec_setting(args: &Join) -> toml::Value {
    if args.exec == ["any"] { "any".into() } else { args.exec.clone().into() }
}

fn read_join_token(text: &str) -> anyhow::Result<JoinToken> {
    let mut text = text.to_owned();
    if text == "-" {
        let mut bytes = Vec::new();
        let read = output::stdin().take(MAX_TOKEN_BYTES).read_to_end(&mut bytes);
        text =
            read.and_then(|_| longshore_input::decode(&bytes)).context("cannot read the token from standard input")?;
    }
    Ok(longshore_input::trim(&text).parse().map_err(CliError::usage)?)
}

/// Returns the worker's data directory: the system location for a package installation, and otherwise a path relative
/// to the configuration.
fn data_dir(dir: &Path) -> &'static str {
    if dir == Path::new(SYSTEM_CONFIG_DIR) { "/var/lib/longshore/worker" } else { "data" }
}

/// Returns the text of the configuration file for a new worker. Without a `name`, the worker has its host name.
fn config_text(args: &Join, name: Option<&str>, token: &JoinToken, credential: &str) -> String {
    format!(
        r#"# Written by `longshore join`.
[node]
{name}roles = ["worker"]
data_dir = {data_dir}
labels = {labels}                         # fixed when the machine joins; use `longshore node label`

[cluster]
name = {cluster}
discovery = {uris}

[auth]
credential = {credential}
secret_file = "worker.secret"

[worker]
exec = {exec}                           # executables that `longshore exec` may run on this machine, or "any"
forward = {forward}                        # ports that `longshore forward` may connect to, for example [22]
files = {files}                          # directories that `longshore file` may access, for example ["/srv/data"]
"#,
        name = name.map(|name| format!("name = {}\n", toml_literal(name))).unwrap_or_default(),
        data_dir = toml_literal(data_dir(&args.dir)),
        labels = toml_literal(args.labels.to_string()),
        cluster = toml_literal(&token.cluster),
        uris = toml_literal(&args.uris),
        credential = toml_literal(credential),
        exec = toml_literal(exec_setting(args)),
        forward = toml_literal(&args.forward),
        files = toml_literal(&args.files),
    )
}

/// Atomically writes a file that only the file owner can read.
fn write_private_file(path: &Path, text: &str) -> anyhow::Result<()> {
    atomic_file::replace(path, &path.with_extension("unfinished"), PRIVATE_MODE, text.as_bytes())
        .with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn generated_config_is_valid_and_escapes_values() {
        let dir = tempfile::tempdir().unwrap();
        let args = Join {
            uris: vec![
                "longshore://c1.example:443;transport=wss".parse().unwrap(),
                "longshore://[::1]".parse().unwrap(),
            ],
            labels: "dc=eu, gpu".parse().unwrap(),
            exec: vec!["any".to_owned()],
            forward: vec![22],
            files: vec!["/srv".into()],
            dir: dir.path().to_owned(),
            ..Join::default()
        };
        let token = read_join_token("lsj_prod:site:secret\n").unwrap();
        let file = dir.path().join("worker.toml");
        write_private_file(&file, &config_text(&args, Some("edge-7"), &token, "worker-edge-7-1f6c02")).unwrap();
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        let config = longshore_config::load(&file, std::iter::empty()).unwrap();
        assert_eq!((config.cluster.discovery, config.node.labels), (args.uris.clone(), args.labels.clone()));
        assert_eq!(
            (config.auth.secret_file, config.node.data_dir),
            (dir.path().join("worker.secret"), dir.path().join("data"))
        );
        let worker = config.worker;
        assert_eq!((worker.exec, worker.forward, worker.files), (args.exec.clone(), vec![22], args.files.clone()));
        let escaped = config_text(&args, Some("\"\n[node]"), &token, "c");
        assert!(toml_line(&escaped, "name = ").contains("\\\"\\n[node]"), "{escaped}");
    }

    /// Returns the line of `text` that starts with `prefix`.
    fn toml_line<'a>(text: &'a str, prefix: &str) -> &'a str {
        text.lines().find(|line| line.starts_with(prefix)).unwrap()
    }
}
