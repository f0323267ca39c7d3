//! `longshore init`: generates the configuration and secrets of a new cluster, ready to run on a single machine.

use anyhow::Context as _;
use longshore_cli::args::local::Init;
use longshore_cli::args::token::SYSTEM_CONFIG_DIR;
use longshore_cli::error::{CliError, Exit};
use longshore_cli::output;
use longshore_transport::{Secret, make_verifier};
use longshore_wire::Role;
use longshore_wire::credential::Verifier;
use std::fs::{DirBuilder, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;

/// A generated file that has not been written yet.
struct NewFile {
    name: &'static str,
    content: String,
}

/// Runs `longshore init`: writes the files of a new cluster, and prints the next steps.
pub(crate) fn init(args: &Init) -> anyhow::Result<()> {
    validate_cluster_name(&args.cluster)?;
    write_all(args)?;
    output::line(&next_steps(&args.dir))
}

/// Writes all files, or none if any of them already exists.
fn write_all(args: &Init) -> anyhow::Result<()> {
    let dir = &args.dir;
    let files = generate_files(args)?;
    let present: Vec<&str> = files.iter().map(|file| file.name).filter(|name| dir.join(name).exists()).collect();
    if !present.is_empty() {
        let (dir, present) = (dir.display(), present.join(", "));
        let message = format!("{dir} already contains {present}; nothing was changed. Choose another directory");
        return Err(CliError::new(Exit::Conflict, message).into());
    }
    // Other users cannot list the directory, but apps must be able to traverse it to the worker's data directory.
    let result = DirBuilder::new().recursive(true).mode(0o711).create(dir);
    result.with_context(|| format!("cannot create the directory {}", dir.display()))?;
    files.iter().try_for_each(|file| write_new_file(dir, file))
}

/// Validates the cluster name by the same rule as the configuration file.
fn validate_cluster_name(name: &str) -> anyhow::Result<()> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if (1..=64).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(CliError::usage(format!("--cluster '{name}' must be 1 to 64 letters, digits, - _ or .")).into())
}

fn generate_files(args: &Init) -> anyhow::Result<Vec<NewFile>> {
    let mut verifiers: Vec<Verifier> = Vec::new();
    let mut files = Vec::new();
    for (role, name) in
        [(Role::Control, "control.secret"), (Role::Worker, "worker.secret"), (Role::Client, "client.secret")]
    {
        let secret = Secret::generate();
        verifiers.push(make_verifier(&secret, role.name(), role, args.iterations));
        files.push(NewFile { name, content: format!("{}\n", secret.text()) });
    }
    let verifiers = serde_json::to_string_pretty(&verifiers)? + "\n";
    files.push(NewFile { name: "verifiers.json", content: verifiers });
    // The systemd services read their configuration from that directory, and may write only to /var/lib/longshore.
    let data = if args.dir == Path::new(SYSTEM_CONFIG_DIR) { "/var/lib/longshore" } else { "data" };
    files.push(NewFile { name: "control.toml", content: control_toml(&args.cluster, data) });
    files.push(NewFile { name: "worker.toml", content: worker_toml(&args.cluster, data) });
    Ok(files)
}

/// Writes a new file. Never overwrites one, even if it was created after the check in `write_all`.
fn write_new_file(dir: &Path, file: &NewFile) -> anyhow::Result<()> {
    let path = dir.join(file.name);
    let result = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path).and_then(|mut out| {
        out.write_all(file.content.as_bytes())?;
        out.sync_all()
    });
    result.with_context(|| format!("cannot write {}", path.display()))
}

/// Returns the text of a control node's initial configuration file. `data` is the node's data directory.
fn control_toml(cluster: &str, data: &str) -> String {
    format!(
        r#"# Control node configuration. Paths are relative to this file's directory.
[node]
name = "control-1"                  # use a different name on each machine
roles = ["control"]
data_dir = "{data}/control-1"

[cluster]
name = "{cluster}"
# How control nodes discover each other: a DNS name, or their addresses.
discovery = ["longshore://127.0.0.1:8143;transport=wss"]

[auth]
secret_file = "control.secret"
verifiers_file = "verifiers.json"   # only used by --bootstrap

# Listeners for workers and other control nodes. With several machines, listen on 0.0.0.0 and advertise an address that
# the others can reach, for example advertise = "control-1.example.com:8143".
[[listen]]
uri = "longshore://127.0.0.1:8143;transport=wss"

[[listen]]
uri = "longshore://127.0.0.1:8139;transport=tls"

[api]
listen = "127.0.0.1:8138"           # for API clients with a token (longshore token create); the local CLI uses a Unix socket instead

# A snapshot every hour. Copy them to another machine: with control.secret, they restore the whole cluster.
[snapshots]
folder = "{data}/snapshots"
"#
    )
}

/// Returns the text of a worker's initial configuration file. `data` is the node's data directory.
fn worker_toml(cluster: &str, data: &str) -> String {
    format!(
        r#"# Worker configuration. A worker needs no open port. Paths are relative to this file's directory.
[node]
name = "worker-1"                   # use a different name on each machine
roles = ["worker"]
data_dir = "{data}/worker-1"
labels = ""                         # for example "dc=eu, gpu"

[cluster]
name = "{cluster}"
discovery = ["longshore://127.0.0.1:8143;transport=wss"]

[auth]
secret_file = "worker.secret"

[worker]
exec = []                           # executables that `longshore exec` may run on this machine, or "any"
forward = []                        # ports that `longshore forward` may connect to, for example [22]
files = []                          # directories that `longshore file` may access, for example ["/srv/data"]
"#
    )
}

/// Returns the instructions that `init` prints after writing its files to `dir`.
fn next_steps(dir: &Path) -> String {
    let dir = dir.display();
    let binary = output::binary_name();
    format!(
        "\
Wrote control.toml, worker.toml, control.secret, worker.secret, client.secret and verifiers.json to {dir}
Keep a copy of control.secret on another machine: a snapshot needs it to restore your secrets.

Try it on this machine, each command in its own terminal, as the same user:
  {binary} run -c {dir}/control.toml --bootstrap     # creates the cluster unless one exists, so it is safe to repeat
  {binary} run -c {dir}/worker.toml
  {binary} node list

For several machines:
  1. In control.toml and worker.toml, set cluster.discovery to a DNS name or the addresses of your control nodes.
  2. Control nodes: copy control.toml and control.secret. On each one, set node.name, listen on 0.0.0.0 (listen.uri), and
     set listen.advertise to an address that all others can reach. Only the first one needs verifiers.json and --bootstrap.
  3. Workers: `{binary} token create site --scope join --uses 40` prints the command that joins a new machine as a worker.
  4. If a machine cannot join, run `{binary} doctor -c FILE` to find out why."
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn generated_files_are_valid_and_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let args = Init { dir: dir.path().join("a/b"), cluster: "prod".to_owned(), iterations: 4096 };
        write_all(&args).unwrap();
        for name in ["control.toml", "worker.toml"] {
            let config = longshore_config::load(&args.dir.join(name), std::iter::empty()).unwrap();
            assert_eq!(config.cluster.name, "prod");
            Secret::from_file(&config.auth.secret_file).unwrap();
            assert_eq!(config.snapshots.dir, (name == "control.toml").then(|| args.dir.join("data/snapshots")));
        }
        let mode = std::fs::metadata(args.dir.join("worker.secret")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let verifiers = std::fs::read(args.dir.join("verifiers.json")).unwrap();
        assert_eq!(serde_json::from_slice::<Vec<Verifier>>(&verifiers).unwrap().len(), 3);
        let before = std::fs::read(args.dir.join("worker.secret")).unwrap();
        std::fs::remove_file(args.dir.join("control.toml")).unwrap();
        assert!(write_all(&args).unwrap_err().to_string().contains("worker.secret"));
        assert_eq!(std::fs::read(args.dir.join("worker.secret")).unwrap(), before);
    }
}
