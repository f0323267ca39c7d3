//! `fanout --peer salt`: measures running a command on real workers and sending them a file, compared with the same
//! number of Salt minions.
//!
//! Both systems use their default settings, with one control node or one master. All minions run on this machine, so
//! each has its own directory.

use super::said;
use crate::args::{Build, Fanout, Pace};
use crate::cluster::{Cluster, temporary_folder};
use crate::figures::{Case, Figures, Main, Other};
use crate::node::{Node, free_address};
use anyhow::Context as _;
use serde_json::{Map, Value};
use std::ffi::OsString;
use std::fs::File;
use std::io::Read as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::process::Command;
use tokio::time::sleep;

const WORKERS: u32 = 50;
const FILE: u64 = 10 * 1024 * 1024;
/// How long to wait for all minions to start.
const START: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_secs(2);
const MIB: f64 = 1024.0;

/// The name and unit of each case, in the order of the values that [`ours`] and [`theirs`] return.
const CASES: [(&str, &str); 4] = [
    ("`/bin/true` on all", "s"),
    ("a file of 10 MiB to all", "s"),
    ("memory of all workers, or minions", "MiB"),
    ("memory of the control node, or master", "MiB"),
];

pub(super) async fn beside_salt(args: &Fanout, pace: Pace, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    let count = args.count.unwrap_or(WORKERS);
    let build = builds.first().context("no build to measure")?;
    let mut cluster = Cluster::start(build, None, 1, &[args.transport]).await?;
    cluster.add_fleet(count, args.transport).await?;
    let salt = Salt::start(count).await?;
    let name = |name: &str| format!("{name}, {count} of them");
    let mut cases: Vec<Case> = CASES
        .iter()
        .map(|(case, unit)| Case::new(name(case), unit, Main::Rate, &[Other::Peer("salt".to_owned())]))
        .collect();
    for round in 0..pace.rounds {
        // Use a new file in each round, because Salt skips a file that the minions already have.
        let file = salt.files().join(format!("file-{round}"));
        std::io::copy(&mut File::open("/dev/urandom")?.take(FILE), &mut File::create(&file)?)?;
        let figures = [ours(&cluster, &file).await?, theirs(&salt, &file).await?];
        for (number, case) in cases.iter_mut().enumerate() {
            case.add(figures.iter().map(|side| Figures::value(side[number])).collect());
        }
    }
    Ok(cases)
}

async fn ours(cluster: &Cluster, file: &Path) -> anyhow::Result<[f64; 4]> {
    let run = timed(&mut cluster.command(0, &["exec", "--all", "--", "/bin/true"])).await?.0;
    let file = file.to_str().context("the path is not valid UTF-8")?;
    let sent = timed(&mut cluster.command(0, &["file", "send", file, "--all"])).await?.0;
    Ok([run, sent, memory(cluster.workers())?, memory(&cluster.control)?])
}

async fn theirs(salt: &Salt, file: &Path) -> anyhow::Result<[f64; 4]> {
    let (run, codes) = salt.all(&["cmd.retcode", "/bin/true"]).await?;
    anyhow::ensure!(codes.values().all(|code| code == 0), "the command failed on some minions: {codes:?}");
    let name = file.file_name().and_then(|name| name.to_str()).context("the path has no file name")?;
    let (sent, paths) = salt.all(&["cp.cache_file", &format!("salt://{name}")]).await?;
    for path in paths.values() {
        let path = path.as_str().with_context(|| format!("a minion did not receive the file: {path}"))?;
        anyhow::ensure!(std::fs::metadata(path)?.len() == FILE, "{path} is incomplete");
    }
    Ok([run, sent, memory(&salt.minions)?, memory(std::slice::from_ref(&salt.master))?])
}

/// Returns the total memory of these nodes and their child processes.
fn memory(nodes: &[Node]) -> anyhow::Result<f64> {
    Ok(nodes.iter().map(Node::family_memory).sum::<anyhow::Result<f64>>()? / MIB)
}

/// Runs a command that must succeed, and returns its duration in seconds and its standard output.
async fn timed(command: &mut Command) -> anyhow::Result<(f64, Vec<u8>)> {
    let start = Instant::now();
    let output = command.output().await.context("are Salt's executables on the PATH? (pip install salt)")?;
    let time = start.elapsed().as_secs_f64();
    anyhow::ensure!(output.status.success(), "{command:?} failed: {}", said(&output));
    Ok((time, output.stdout))
}

/// A master and its minions.
struct Salt {
    master: Node,
    minions: Vec<Node>,
    // Declared last, so that the processes are killed before their directory is removed.
    folder: TempDir,
}

impl Salt {
    /// Starts a master and `count` minions, and waits until all minions respond.
    async fn start(count: u32) -> anyhow::Result<Self> {
        let folder = temporary_folder(None)?;
        let path = folder.path();
        std::fs::create_dir(path.join("files"))?;
        let publish = free_address()?;
        let returns = free_address()?;
        let files = path.join("files");
        let config = format!(
            "interface: {}\npublish_port: {}\nret_port: {}\nauto_accept: true\nfile_roots: {{base: [{}]}}\n",
            publish.ip(),
            publish.port(),
            returns.port(),
            files.display()
        );
        let mut master = node(path, "master", &config, returns)?;
        master.start()?;
        let mut minions = Vec::new();
        for number in 1..=count {
            let name = format!("minion-{number}");
            let config = format!("id: {name}\nmaster: {}\nmaster_port: {}\n", returns.ip(), returns.port());
            let mut minion = node(path, &name, &config, returns)?;
            minion.start()?;
            minions.push(minion);
        }
        let mut salt = Self { master, minions, folder };
        let start = Instant::now();
        loop {
            let ping = salt.all(&["test.ping"]).await;
            match ping {
                Ok(_) => return Ok(salt),
                Err(error) => anyhow::ensure!(start.elapsed() < START, "not all minions responded: {error:#}"),
            }
            salt.minions.iter_mut().chain([&mut salt.master]).try_for_each(Node::check)?;
            sleep(POLL).await;
        }
    }

    /// The directory that the master serves to its minions.
    fn files(&self) -> PathBuf {
        self.folder.path().join("files")
    }

    /// Runs a function on all minions, and returns the duration in seconds and the result from each minion.
    async fn all(&self, function: &[&str]) -> anyhow::Result<(f64, Map<String, Value>)> {
        let mut command = Command::new("salt");
        command.arg("--config-dir").arg(self.folder.path().join("master"));
        // The timeout for unresponsive minions is long enough that it never expires.
        command.args(["--out", "json", "--timeout", "60", "*"]).args(function);
        let (time, output) = timed(command.stdin(Stdio::null()).kill_on_drop(true)).await?;
        // Salt prints one JSON object per minion as the results arrive.
        let mut results = Map::new();
        for result in serde_json::Deserializer::from_slice(&output).into_iter::<Map<String, Value>>() {
            results.extend(result?);
        }
        anyhow::ensure!(results.len() == self.minions.len(), "only {} minions responded", results.len());
        Ok((time, results))
    }
}

/// Configures a master or minion in its own directory. Salt spawns processes that outlive their parent, so each node
/// runs in a PID namespace, whose processes are all killed together.
fn node(folder: &Path, name: &str, config: &str, address: SocketAddr) -> anyhow::Result<Node> {
    let (program, file) = if name == "master" { ("salt-master", "master") } else { ("salt-minion", "minion") };
    let own = folder.join(name);
    std::fs::create_dir(&own)?;
    std::fs::write(own.join(file), format!("root_dir: {}\n{config}", own.display()))?;
    let mut arguments: Vec<OsString> =
        ["--pid", "--fork", "--kill-child", "--mount-proc", program, "--config-dir"].map(OsString::from).to_vec();
    arguments.push(own.clone().into());
    if program == "salt-minion" {
        arguments.push("--disable-keepalive".into());
    }
    Ok(Node { program: "unshare".into(), arguments, log: own.join("log"), address, child: None })
}
