//! `longshore join`: makes this machine a worker. Its secret is made here and never leaves the machine.
//!
//! ```text
//! pending secret → draft of the configuration → the cluster makes a credential → ticket, secret, configuration → service
//! ```
//!
//! It can be repeated at any point. An interrupted join asks for the same credential again, and a machine that the cluster accepts
//! already keeps its credential, so neither costs a use of the token.

mod cluster;
mod draft;

use crate::args::Globals;
use crate::args::local::ConfigFile;
use crate::args::token::{FOLDER, Join};
use crate::error::{Exit, Failed};
use crate::output::{self, Format, plain};
use crate::run;
use crate::running;
use anyhow::Context as _;
use draft::Draft;
use longshore_config::Config;
use longshore_transport::{Keyring, Secret, verifier_with};
use longshore_util::atomic_file::{self, PRIVATE_MODE};
use longshore_wire::Role;
use longshore_wire::credential::{JoinToken, MIN_ITERATIONS, Verifier};
use longshore_worker::{Tickets, stored_node_id};
use serde::Serialize;
use std::fs::{self, DirBuilder};
use std::io::{self, Read as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

/// The service of the package.
const SERVICE: &str = "longshore-worker";
/// The secret of the worker, and the one that a join has not finished with.
const SECRET: &str = "worker.secret";
const PENDING: &str = "worker.secret.new";
/// The secret beside the shared one that `init` wrote, which other nodes may be using.
const OWN_SECRET: &str = "worker-own.secret";
/// Time between two looks at the new worker.
const POLL: Duration = Duration::from_millis(200);
/// More than any token has, in bytes.
const MAX_TOKEN: u64 = 4096;

/// The worker that this machine is now.
struct Joined {
    name: String,
    credential: String,
    /// Whether a worker that runs already must read its configuration again.
    is_changed: bool,
}

#[derive(Serialize)]
struct Report<'a> {
    name: String,
    cluster: String,
    credential: String,
    config: &'a Path,
    ready: bool,
    command: String,
}

pub(crate) async fn join(globals: &Globals, args: Join) -> anyhow::Result<()> {
    let until = Instant::now() + globals.timeout;
    let token = token(&args.token)?;
    let file = args.dir.join("worker.toml");
    let late = |_| Failed::new(Exit::TimedOut, "the cluster did not answer in time; try again");
    let Joined { name, credential, is_changed } =
        timeout(globals.timeout, configure(&args, &token, &file)).await.map_err(late)??;

    let (cluster, command) = (plain(&token.cluster), format!("{} run -c {}", output::program(), file.display()));
    let is_started = has_service(&args.dir);
    if is_started {
        start(globals, &name, if is_changed { "restart" } else { "start" }, until).await?;
    }
    if globals.format() == Format::Json {
        return output::json(&Report { name, cluster, credential, config: &file, ready: is_started, command });
    }
    if is_started {
        return output::line(&format!("{name} is a worker of cluster {cluster}, and ready"));
    }
    output::say(&format!(
        "{name} may join cluster {cluster}. No service of this machine runs it, so start the worker with:"
    ));
    output::line(&command)
}

/// Gets a credential unless the machine has a valid one, and writes the files.
async fn configure(args: &Join, token: &JoinToken, file: &Path) -> anyhow::Result<Joined> {
    let existing = existing_config(args, token, file)?;
    make_folder(&args.dir)?;
    let name = args.name.clone().unwrap_or_else(|| existing.clone().unwrap_or_default().node.name);
    let pending = args.dir.join(PENDING);
    let secret = Secret::from_file(&pending).unwrap_or_else(|_| Secret::generate());
    let verifier = verifier(&secret, &name);
    let text = match existing {
        Some(_) => longshore_input::read_text(file).with_context(|| format!("cannot read {}", file.display()))?,
        None => config_text(args, &name, token, &verifier.credential),
    };
    let mut draft = Draft::new(file, text)?;
    let config = draft.apply(args)?;
    // The cluster accepts the shared secret that `init` leaves, but a worker that has never run has not joined with it.
    let is_template = config.auth.credential == Role::Worker.name() && stored_node_id(&config.node.data_dir).is_none();
    if existing.is_some() && !is_template && cluster::is_member(&config).await? {
        output::say(
            "this machine has joined already, and keeps its credential. The token was not used: if the worker lacks its labels, set them with `longshore node label`",
        );
        drop(fs::remove_file(&pending));
        return Ok(Joined { name, credential: config.auth.credential, is_changed: draft.install(file)? });
    }

    let line = format!("{}\n", secret.text());
    write(&pending, &line)?;
    let ticket = cluster::enrol(&config, token, &verifier).await?;
    let (credential, data) = (verifier.credential, &config.node.data_dir);
    if !ticket.is_empty() {
        make_folder(data)?;
        let stored = Tickets::open(data).put(Keyring::new(secret, credential.clone()).fingerprint(), &ticket);
        stored.with_context(|| format!("cannot write to {}", data.display()))?;
    }
    let is_unknown = existing.is_none() && args.dir.join(SECRET).is_file();
    let is_beside_shared = is_template || is_unknown || config.auth.secret_file.ends_with(OWN_SECRET);
    let secret_file = if is_beside_shared { OWN_SECRET } else { SECRET };
    write(&args.dir.join(secret_file), &line)?;
    draft.set("auth", "credential", &credential)?;
    draft.set("auth", "secret_file", secret_file)?;
    let is_changed = draft.install(file)?;
    drop(fs::remove_file(&pending));
    if let Some(node) = stored_node_id(data) {
        output::say(&format!(
            "this machine has a new credential. If `longshore node list` still shows it, it gets in after `longshore node remove {node}`"
        ));
    }
    Ok(Joined { name, credential, is_changed })
}

/// The configuration of an earlier join of this cluster. Anything else that is in the way is an error.
fn existing_config(args: &Join, token: &JoinToken, file: &Path) -> anyhow::Result<Option<Config>> {
    let config = file.exists().then(|| run::load(&ConfigFile { file: file.to_owned() })).transpose()?;
    let data =
        config.as_ref().map_or_else(|| args.dir.join(data_dir(&args.dir)), |config| config.node.data_dir.clone());
    let what = match &config {
        Some(config) if config.cluster.name != token.cluster => "is a worker of another cluster",
        Some(config) if config.node.roles != [Role::Worker] => "is a control node",
        // The cluster would take this machine for that worker, whose credential it does not have.
        None if stored_node_id(&data).is_some() => "has the data of a former worker",
        _ => return Ok(config),
    };
    let (file, data) = (file.display(), data.display());
    let why =
        format!("this machine {what}. To join as a new worker, stop it, and remove {file} and the directory {data}");
    Err(Failed::new(Exit::Conflict, why).into())
}

/// Name and salt follow from the secret, so a repeated join asks for the same credential. The secret has 256 random bits: more
/// rounds would not make it harder to guess, and take seconds on a slow CPU.
fn verifier(secret: &Secret, name: &str) -> Verifier {
    let hash = Keyring::new(secret.clone(), String::new()).fingerprint();
    let credential = format!("worker-{name:.40}-{:.6}", hash.to_string());
    verifier_with(secret, &credential, Role::Worker, hash.0[16..].to_vec(), MIN_ITERATIONS)
}

/// Others can read nothing there, but apps can pass to their data.
fn make_folder(path: &Path) -> anyhow::Result<()> {
    let made = DirBuilder::new().recursive(true).mode(0o711).create(path);
    made.with_context(|| {
        format!("cannot make the directory {}; be root, or name another one with --dir", path.display())
    })
}

/// Strings and lists in JSON are valid TOML, too. A path that is not UTF-8 gives nothing, which the check of the file reports.
fn literal(value: impl Serialize) -> String {
    serde_json::to_string(&value).unwrap_or_default()
}

fn exec(args: &Join) -> toml::Value {
    if args.exec == ["any"] { "any".into() } else { args.exec.clone().into() }
}

fn token(text: &str) -> anyhow::Result<JoinToken> {
    let mut text = text.to_owned();
    if text == "-" {
        let mut bytes = Vec::new();
        let read = io::stdin().take(MAX_TOKEN).read_to_end(&mut bytes);
        text =
            read.and_then(|_| longshore_input::decode(&bytes)).context("cannot read the token from standard input")?;
    }
    Ok(longshore_input::trim(&text).parse().map_err(Failed::usage)?)
}

/// The worker's data directory, beside the configuration unless that is where the package has it.
fn data_dir(folder: &Path) -> &'static str {
    if folder == Path::new(FOLDER) { "/var/lib/longshore/worker" } else { "data" }
}

fn config_text(args: &Join, name: &str, token: &JoinToken, credential: &str) -> String {
    format!(
        r#"# Written by `longshore join`.
[node]
name = {name}
roles = ["worker"]
data_dir = {data_dir}
labels = {labels}                         # for example "dc=eu, gpu"

[cluster]
name = {cluster}
discovery = {uris}

[auth]
credential = {credential}
secret_file = "worker.secret"

[worker]
exec = {exec}                           # programs that `longshore exec` may run here, or "any"
forward = {forward}                        # ports to which `longshore forward` may connect, for example [22]
files = {files}                          # directories for `longshore file`, for example ["/srv/data"]
"#,
        name = literal(name),
        data_dir = literal(data_dir(&args.dir)),
        labels = literal(args.labels.to_string()),
        cluster = literal(&token.cluster),
        uris = literal(&args.uris),
        credential = literal(credential),
        exec = literal(exec(args)),
        forward = literal(&args.forward),
        files = literal(&args.files),
    )
}

/// Writes a file that only its owner can read, whole or not at all.
fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    atomic_file::replace(path, &path.with_extension("unfinished"), PRIVATE_MODE, text.as_bytes())
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Whether systemd runs here and has the service, which reads its configuration from this directory.
fn has_service(folder: &Path) -> bool {
    let has_unit = |folder: &&str| Path::new(folder).join(format!("{SERVICE}.service")).exists();
    folder == Path::new(FOLDER)
        && Path::new("/run/systemd/system").is_dir()
        && ["/etc/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system"].iter().any(has_unit)
}

/// Starts the service, now and at every boot, and waits until the cluster has accepted the worker.
async fn start(globals: &Globals, name: &str, verb: &str, until: Instant) -> anyhow::Result<()> {
    let advice = format!("`journalctl -u {SERVICE}` says why");
    for verb in ["enable", verb] {
        let done = Command::new("systemctl").args([verb, SERVICE]).output().await.context("cannot run systemctl")?;
        if !done.status.success() {
            let why = plain(String::from_utf8_lossy(&done.stderr).trim());
            return Err(
                Failed::new(Exit::Failed, format!("the service {SERVICE} did not start: {why}; {advice}")).into()
            );
        }
    }
    while !is_connected(globals, name).await {
        if Instant::now() > until {
            let why = format!("the service {SERVICE} runs, but is not connected to the cluster yet; {advice}");
            return Err(Failed::new(Exit::TimedOut, why).into());
        }
        sleep(POLL).await;
    }
    Ok(())
}

/// Whether a worker of this machine has this name and a control node.
async fn is_connected(globals: &Globals, name: &str) -> bool {
    for socket in running::workers() {
        let Ok(client) = crate::client::worker(globals, Some(&socket)).await else { continue };
        let worker = client.call(longshore_api::nodes::WORKER, []).await.unwrap_or_default();
        if worker.name == name && worker.connected {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn the_configuration_is_valid_whatever_the_texts_are() {
        let dir = tempfile::tempdir().unwrap();
        let args = Join {
            uris: vec![
                "longshore://c1.example:443;transport=wss".parse().unwrap(),
                "longshore://[::1]".parse().unwrap(),
            ],
            token: String::new(),
            name: None,
            labels: "dc=eu, gpu".parse().unwrap(),
            exec: vec!["any".to_owned()],
            forward: vec![22],
            files: vec!["/srv".into()],
            proxy: None,
            dir: dir.path().to_owned(),
        };
        let token = token("lsj_prod:site:secret\n").unwrap();
        let file = dir.path().join("worker.toml");
        write(&file, &config_text(&args, "edge-7", &token, "worker-edge-7-1f6c02")).unwrap();
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        let config = longshore_config::load(&file, std::iter::empty()).unwrap();
        assert_eq!((config.cluster.discovery, config.node.labels), (args.uris.clone(), args.labels.clone()));
        assert_eq!(
            (config.auth.secret_file, config.node.data_dir),
            (dir.path().join("worker.secret"), dir.path().join("data"))
        );
        let worker = config.worker;
        assert_eq!((worker.exec, worker.forward, worker.files), (args.exec.clone(), vec![22], args.files.clone()));
        let odd = config_text(&args, "\"\n[node]", &token, "c");
        assert!(toml_line(&odd, "name = ").contains("\\\"\\n[node]"), "{odd}");
    }

    fn toml_line<'a>(text: &'a str, start: &str) -> &'a str {
        text.lines().find(|line| line.starts_with(start)).unwrap()
    }
}
