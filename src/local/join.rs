//! `longshore join`: makes this machine a worker. Its secret is made here and never leaves the machine.
//!
//! ```text
//! draft of the configuration → the cluster makes a credential for the new secret → secret → configuration → service
//! ```
//!
//! The configuration gets its name last, so a join that was interrupted can be repeated.

use crate::args::Globals;
use crate::args::local::ConfigFile;
use crate::args::token::{FOLDER, Join};
use crate::client::{Call, Client};
use crate::commands::generated_name;
use crate::error::{Exit, Failed};
use crate::output::{self, Format, plain};
use crate::run;
use crate::running;
use anyhow::Context as _;
use longshore_config::Config;
use longshore_discovery::Discovery;
use longshore_transport::{
    AuthenticatedLink, Dialled, Identity, Keyring, Race, RefuseAll, Secret, Session, SessionOptions, client_handshake,
    make_verifier,
};
use longshore_wire::credential::{DEFAULT_ITERATIONS, JoinToken, JoinWorker, Verifier};
use longshore_wire::handshake::RejectCode;
use longshore_wire::{Code, Failure, NodeId, Role, class, encode};
use serde_json::{Value, json};
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::process::Command;
use tokio::time::{sleep, timeout};
use ulid::Ulid;

/// The service of the package.
const SERVICE: &str = "longshore-worker";
/// Time for the cluster to make a credential.
const ANSWER: Duration = Duration::from_secs(10);
/// Time between two looks at the new worker.
const POLL: Duration = Duration::from_millis(200);
/// More than any token has, in bytes.
const MAX_TOKEN: u64 = 4096;

pub(crate) async fn join(globals: &Globals, args: Join) -> anyhow::Result<()> {
    let until = Instant::now() + globals.timeout;
    let token = token(&args.token)?;
    let (file, draft) = (args.dir.join("worker.toml"), args.dir.join("worker.toml.new"));
    // With the data of a former worker, the cluster would take this machine for that one, whose credential it does not have.
    let data = args.dir.join(data_dir(&args.dir));
    if let Some(left) = [&file, &data.join("node-id")].into_iter().find(|left| left.exists()) {
        let why = format!(
            "{} is there: this machine is or was a worker. To join as a new one, stop it, and remove {} and the folder {}",
            left.display(),
            file.display(),
            data.display()
        );
        return Err(Failed::new(Exit::Conflict, why).into());
    }
    // Others can read nothing here, but apps can pass to the worker's data folder.
    let made = DirBuilder::new().recursive(true).mode(0o711).create(&args.dir);
    made.with_context(|| {
        format!("cannot make the folder {}; be root, or name another one with --dir", args.dir.display())
    })?;
    let name = args.name.clone().unwrap_or_else(|| Config::default().node.name);
    let credential = generated_name(Role::Worker, Some(&name))?;
    write(&draft, &config_text(&args, &name, &token, &credential))?;
    let joined = timeout(globals.timeout, enrol(&draft, &token, &credential)).await;
    let late = |_| Err(Failed::new(Exit::TimedOut, "the cluster did not answer in time; try again").into());
    let written = joined.unwrap_or_else(late).and_then(|secret| {
        write(&args.dir.join("worker.secret"), &format!("{}\n", secret.text()))?;
        fs::rename(&draft, &file).with_context(|| format!("cannot write {}", file.display()))
    });
    if let Err(error) = written {
        drop(fs::remove_file(&draft));
        return Err(error);
    }

    let (cluster, command) = (plain(&token.cluster), format!("{} run -c {}", output::program(), file.display()));
    let is_started = has_service(&args.dir);
    if is_started {
        start(globals, &name, until).await?;
    }
    if globals.format() == Format::Json {
        return output::json(&json!({
            "name": name, "cluster": cluster, "credential": credential, "config": file, "ready": is_started, "command": command,
        }));
    }
    if is_started {
        return output::line(&format!("{name} is a worker of cluster {cluster}, and ready"));
    }
    output::say(&format!(
        "{name} may join cluster {cluster}. No service of this machine runs it, so start the worker with:"
    ));
    output::line(&command)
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

/// The worker's data folder, beside the configuration unless that is where the package has it.
fn data_dir(folder: &Path) -> &'static str {
    if folder == Path::new(FOLDER) { "/var/lib/longshore/worker" } else { "data" }
}

fn config_text(args: &Join, name: &str, token: &JoinToken, credential: &str) -> String {
    // A JSON string is a TOML string, too.
    let text = |value: &str| Value::from(value).to_string();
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
files = {files}                          # folders for `longshore file`, for example ["/srv/data"]
"#,
        name = text(name),
        data_dir = text(data_dir(&args.dir)),
        labels = text(&args.labels.to_string()),
        cluster = text(&token.cluster),
        uris = json!(args.uris),
        credential = text(credential),
        exec = if args.exec == ["any"] { json!("any") } else { json!(args.exec) },
        forward = json!(args.forward),
        files = json!(args.files),
    )
}

/// Writes a file that only its owner can read, whole or not at all.
fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    let (unfinished, folder) = (path.with_extension("unfinished"), path.parent().unwrap_or(Path::new(".")));
    let writing = || {
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&unfinished)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&unfinished, path)?;
        File::open(folder)?.sync_all()
    };
    writing().with_context(|| format!("cannot write {}", path.display()))
}

/// Makes a secret, and has the cluster make a credential for it. Control nodes are tried one after the other: they are asked for the
/// same credential, which costs one use of the token.
async fn enrol(draft: &Path, token: &JoinToken, credential: &str) -> anyhow::Result<Secret> {
    let config = run::load(&ConfigFile { file: draft.to_owned() })?;
    let (secret, name) = (Secret::generate(), credential.to_owned());
    let making = {
        let secret = secret.clone();
        tokio::task::spawn_blocking(move || make_verifier(&secret, &name, Role::Worker, DEFAULT_ITERATIONS))
    };
    let unreachable = |why: String| Failed::new(Exit::Unreachable, why);
    let found = Discovery::new(run::resolver(&config)).resolve_all(&config.cluster.discovery).await;
    let mut race =
        Race::new(found.map_err(|error| unreachable(error.to_string()))?.endpoints, &run::dial_options(&config)?);
    let keyring = Keyring::new(Secret::from_bytes(token.secret.as_bytes())?, token.credential());
    let me = Identity::new(NodeId::from(Ulid::generate()), Role::Joiner, token.cluster.clone(), run::RELEASE);
    let (verifier, mut reasons) = (making.await?, Vec::new());
    while let Some(Dialled { endpoint, result, .. }) = race.next().await {
        let link = match result {
            Ok(link) => link,
            Err(error) => {
                reasons.push(error.to_string());
                continue;
            }
        };
        match client_handshake(link, &me, &keyring).await {
            Ok(proven) => match ask(proven, &config.node.name, &verifier).await {
                Ok(()) => return Ok(secret),
                Err(failure) if is_refusal(&failure) => return Err(Failed::from(failure).into()),
                Err(failure) => reasons.push(format!("{endpoint}: {failure}")),
            },
            Err(error) if error.code() == Some(RejectCode::Credential) => {
                reasons.push(format!("{endpoint}: this cluster does not know the token; it may be revoked"));
            }
            Err(error) => reasons.push(format!("{endpoint}: {error}")),
        }
    }
    let reasons: Vec<String> = reasons.iter().map(|reason| plain(reason)).collect();
    Err(unreachable(format!("no control node lets this machine join: {}", reasons.join("; "))).into())
}

async fn ask(proven: AuthenticatedLink, name: &str, verifier: &Verifier) -> Result<(), Failure> {
    let session = Session::start(proven, SessionOptions::default(), Arc::new(RefuseAll));
    let verifier = session.peer().key.seal(&encode(verifier));
    let body = encode(&JoinWorker { name: name.to_owned(), verifier });
    session.request(class::JOIN, body, ANSWER).await.map(drop)
}

/// Whether all control nodes would say the same.
fn is_refusal(failure: &Failure) -> bool {
    matches!(failure.code, Code::Forbidden | Code::Invalid | Code::Conflict | Code::TooLarge | Code::Unsupported)
}

/// Whether systemd runs here and has the service, which reads its configuration from this folder.
fn has_service(folder: &Path) -> bool {
    let has_unit = |folder: &&str| Path::new(folder).join(format!("{SERVICE}.service")).exists();
    folder == Path::new(FOLDER)
        && Path::new("/run/systemd/system").is_dir()
        && ["/etc/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system"].iter().any(has_unit)
}

/// Starts the service, now and at every boot, and waits until the cluster has accepted the worker.
async fn start(globals: &Globals, name: &str, until: Instant) -> anyhow::Result<()> {
    let started = Command::new("systemctl").args(["enable", "--now", SERVICE]).output().await;
    let started = started.context("cannot run systemctl")?;
    let advice = format!("`journalctl -u {SERVICE}` says why");
    if !started.status.success() {
        let why = plain(String::from_utf8_lossy(&started.stderr).trim());
        return Err(Failed::new(Exit::Failed, format!("the service {SERVICE} did not start: {why}; {advice}")).into());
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
        let Ok(client) = Client::worker(globals, Some(&socket)).await else { continue };
        let worker = client.json(Call::get("/v1/worker")).await.unwrap_or_default();
        if worker["name"] == name && worker["connected"] == true {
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
