//! `longshore init`: generates the configuration and secrets of a new cluster, for a single machine or for the control
//! nodes that `--control` names. It never overwrites a file.

mod control_nodes;

use anyhow::Context as _;
use longshore_cli::args::local::Init;
use longshore_cli::args::token::SYSTEM_CONFIG_DIR;
use longshore_cli::error::{CliError, Exit};
use longshore_cli::output;
use longshore_transport::{Secret, make_verifier};
use longshore_util::atomic_file::{self, PRIVATE_MODE};
use longshore_wire::Role;
use longshore_wire::credential::Verifier;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{DirBuilder, OpenOptions};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// The only directory to which the control node's systemd service may write.
const SYSTEM_DATA_DIR: &str = "/var/lib/longshore";

/// A generated file that has not been written yet.
#[derive(Clone)]
struct NewFile {
    /// Relative to the output directory.
    path: PathBuf,
    content: String,
}

impl NewFile {
    fn new(name: &str, content: String) -> Self {
        Self { path: name.into(), content }
    }
}

/// The files of a new cluster's first credentials.
struct Credentials {
    secrets: Vec<NewFile>,
    verifiers: NewFile,
}

/// Runs `longshore init`: writes the files of a new cluster, and prints the next steps.
pub(crate) fn init(args: &Init) -> anyhow::Result<()> {
    write_all(args)?;
    let steps = if args.control.is_empty() { next_steps(&args.dir) } else { control_nodes::next_steps(args) };
    output::line(&steps)
}

/// Writes all files, or none if the arguments are invalid or any of the files already exists.
fn write_all(args: &Init) -> anyhow::Result<()> {
    longshore_config::check_name(&args.cluster).map_err(|message| CliError::usage(format!("--cluster {message}")))?;
    let files = if args.control.is_empty() { generate_files(args)? } else { control_nodes::generate_files(args)? };
    check_absent(&args.dir, &files)?;
    files.iter().try_for_each(|file| write_new_file(&args.dir, file))
}

/// Fails if `dir` has one of the files, or the subdirectory of one.
fn check_absent(dir: &Path, files: &[NewFile]) -> Result<(), CliError> {
    let entries: BTreeSet<&OsStr> = files.iter().filter_map(|file| file.path.iter().next()).collect();
    let present = entries.into_iter().filter(|name| dir.join(name).symlink_metadata().is_ok());
    let present: Vec<_> = present.map(OsStr::to_string_lossy).collect();
    if present.is_empty() {
        return Ok(());
    }
    let (dir, present) = (dir.display(), present.join(", "));
    let message = format!("{dir} already contains {present}; nothing was changed. Choose another directory");
    Err(CliError::new(Exit::Conflict, message))
}

/// Generates a credential for each role, with the role's name.
fn generate_credentials(roles: &[Role], iterations: u32) -> anyhow::Result<Credentials> {
    let mut verifiers: Vec<Verifier> = Vec::new();
    let mut secrets = Vec::new();
    for &role in roles {
        let secret = Secret::generate();
        verifiers.push(make_verifier(&secret, role.name(), role, iterations));
        secrets.push(NewFile::new(&format!("{}.secret", role.name()), format!("{}\n", secret.text())));
    }
    let verifiers = NewFile::new("verifiers.json", serde_json::to_string_pretty(&verifiers)? + "\n");
    Ok(Credentials { secrets, verifiers })
}

/// Generates the files of a cluster on a single machine.
fn generate_files(args: &Init) -> anyhow::Result<Vec<NewFile>> {
    let credentials = generate_credentials(&[Role::Control, Role::Worker, Role::Client], args.iterations)?;
    let mut files = credentials.secrets;
    files.push(credentials.verifiers);
    // The systemd services read their configuration from that directory.
    let data = if args.dir == Path::new(SYSTEM_CONFIG_DIR) { SYSTEM_DATA_DIR } else { "data" };
    files.push(NewFile::new("control.toml", control_toml(&args.cluster, data)));
    files.push(NewFile::new("worker.toml", worker_toml(&args.cluster, data)));
    Ok(files)
}

/// Writes a new file and creates its directory. Never overwrites a file, even if it was created after `check_absent`.
fn write_new_file(dir: &Path, file: &NewFile) -> anyhow::Result<()> {
    let path = dir.join(&file.path);
    let parent = atomic_file::parent_dir(&path);
    // Other users cannot list the directory, but apps must be able to traverse it to the worker's data directory.
    let result = DirBuilder::new().recursive(true).mode(0o711).create(parent);
    result.with_context(|| format!("cannot create the directory {}", parent.display()))?;
    let created = OpenOptions::new().write(true).create_new(true).mode(PRIVATE_MODE).open(&path);
    let result = created.and_then(|out| atomic_file::write_to(out, file.content.as_bytes()));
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
  1. Control nodes: `{binary} init DIR --control HOST1,HOST2,HOST3` writes the files of a new cluster for those machines.
  2. Workers: `{binary} token create site --scope join --uses 40` prints the command that joins a new machine as a worker.
  3. If a machine cannot join, run `{binary} doctor -c FILE` to find out why."
    )
}

#[cfg(test)]
mod tests;
