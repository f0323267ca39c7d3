//! `fanout --peer salt`: measures running a command on real workers and sending them a file, compared with the same
//! number of Salt minions.
//!
//! Both systems use their default settings, with one control node or one master. All minions run on this machine, so
//! each has its own directory.

use super::stderr_text;
use crate::args::{Build, Fanout, Timing};
use crate::cluster::{Cluster, temporary_dir};
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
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

const DEFAULT_WORKERS: u32 = 50;
/// The size of the file that is sent to all workers and minions.
const FILE_BYTES: u64 = 10 * 1024 * 1024;
/// How long to wait for all minions to start.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const KIB_PER_MIB: f64 = 1024.0;

/// The name and unit of each case, in the order of the values that [`measure_longshore`] and [`measure_salt`] return.
const CASES: [(&str, &str); 4] = [
    ("run `/bin/true` on all nodes", "s"),
    ("send a 10 MiB file to all nodes", "s"),
    ("memory of all workers or minions", "MiB"),
    ("memory of the control node or Salt master", "MiB"),
];

pub(super) async fn compare_with_salt(args: &Fanout, timing: Timing, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    let count = args.count.unwrap_or(DEFAULT_WORKERS);
    let build = builds.first().context("no build to measure")?;
    let mut cluster = Cluster::start(build, None, 1, &[args.transport]).await?;
    cluster.add_fleet(count, args.transport).await?;
    let salt = Salt::start(count).await?;
    let name = |name: &str| format!("{name}, {count} nodes");
    let mut cases: Vec<Case> = CASES
        .iter()
        .map(|(case, unit)| Case::new(name(case), unit, PrimaryMetric::Rate, &[Comparison::Peer("salt".to_owned())]))
        .collect();
    for round in 0..timing.rounds {
        // Use a new file in each round, because Salt skips a file that the minions already have.
        let file = salt.file_root().join(format!("file-{round}"));
        std::io::copy(&mut File::open("/dev/urandom")?.take(FILE_BYTES), &mut File::create(&file)?)?;
        let figures = [measure_longshore(&cluster, &file).await?, measure_salt(&salt, &file).await?];
        for (number, case) in cases.iter_mut().enumerate() {
            case.add_round(figures.iter().map(|side| Sample::value(side[number])).collect());
        }
    }
    Ok(cases)
}

/// Runs one round on Longshore, and returns its values in the order of `CASES`.
async fn measure_longshore(cluster: &Cluster, file: &Path) -> anyhow::Result<[f64; 4]> {
    let exec_seconds = run_timed(&mut cluster.command(0, &["exec", "--all", "--", "/bin/true"])).await?.0;
    let file = file.to_str().context("the path of the file to send is not valid UTF-8")?;
    let send_seconds = run_timed(&mut cluster.command(0, &["file", "send", file, "--all"])).await?.0;
    Ok([exec_seconds, send_seconds, memory_mib(cluster.workers())?, memory_mib(&cluster.control)?])
}

/// Runs one round on Salt, and returns its values in the order of `CASES`.
async fn measure_salt(salt: &Salt, file: &Path) -> anyhow::Result<[f64; 4]> {
    let (exec_seconds, codes) = salt.run_on_all(&["cmd.retcode", "/bin/true"]).await?;
    anyhow::ensure!(codes.values().all(|code| code == 0), "the command failed on some minions: {codes:?}");
    let name =
        file.file_name().and_then(|name| name.to_str()).context("the path of the file to send has no file name")?;
    let (send_seconds, paths) = salt.run_on_all(&["cp.cache_file", &format!("salt://{name}")]).await?;
    for path in paths.values() {
        let path = path.as_str().with_context(|| format!("a minion did not receive the file: {path}"))?;
        anyhow::ensure!(std::fs::metadata(path)?.len() == FILE_BYTES, "{path} is incomplete");
    }
    Ok([exec_seconds, send_seconds, memory_mib(&salt.minions)?, memory_mib(std::slice::from_ref(&salt.master))?])
}

/// Returns the total memory of these nodes and their child processes.
fn memory_mib(nodes: &[Node]) -> anyhow::Result<f64> {
    Ok(nodes.iter().map(Node::process_tree_pss_kib).sum::<anyhow::Result<f64>>()? / KIB_PER_MIB)
}

/// Runs a command that must succeed, and returns its duration in seconds and its standard output.
async fn run_timed(command: &mut Command) -> anyhow::Result<(f64, Vec<u8>)> {
    let start = Instant::now();
    let output =
        command.output().await.context("cannot run the command; check that Salt is on the PATH (pip install salt)")?;
    let time = start.elapsed().as_secs_f64();
    anyhow::ensure!(output.status.success(), "{command:?} failed: {}", stderr_text(&output));
    Ok((time, output.stdout))
}

/// A master and its minions.
struct Salt {
    master: Node,
    minions: Vec<Node>,
    // Declared last, so that the processes are killed before their directory is removed.
    dir: TempDir,
}

impl Salt {
    /// Starts a master and `count` minions, and waits until all minions respond.
    async fn start(count: u32) -> anyhow::Result<Self> {
        let dir = temporary_dir(None)?;
        let path = dir.path();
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
        let mut salt = Self { master, minions, dir };
        let start = Instant::now();
        loop {
            let ping = salt.run_on_all(&["test.ping"]).await;
            match ping {
                Ok(_) => return Ok(salt),
                Err(error) => {
                    anyhow::ensure!(start.elapsed() < STARTUP_TIMEOUT, "not all minions responded: {error:#}")
                }
            }
            salt.minions.iter_mut().chain([&mut salt.master]).try_for_each(Node::ensure_running)?;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The directory that the master serves to its minions.
    fn file_root(&self) -> PathBuf {
        self.dir.path().join("files")
    }

    /// Runs a function on all minions, and returns the duration in seconds and the result from each minion.
    async fn run_on_all(&self, function: &[&str]) -> anyhow::Result<(f64, Map<String, Value>)> {
        let mut command = Command::new("salt");
        command.arg("--config-dir").arg(self.dir.path().join("master"));
        // The timeout for unresponsive minions is long enough that it never expires.
        command.args(["--out", "json", "--timeout", "60", "*"]).args(function);
        let (time, output) = run_timed(command.stdin(Stdio::null()).kill_on_drop(true)).await?;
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
fn node(dir: &Path, name: &str, config: &str, address: SocketAddr) -> anyhow::Result<Node> {
    let (executable, file) = if name == "master" { ("salt-master", "master") } else { ("salt-minion", "minion") };
    let node_dir = dir.join(name);
    std::fs::create_dir(&node_dir)?;
    std::fs::write(node_dir.join(file), format!("root_dir: {}\n{config}", node_dir.display()))?;
    let mut arguments: Vec<OsString> =
        ["--pid", "--fork", "--kill-child", "--mount-proc", executable, "--config-dir"].map(OsString::from).to_vec();
    arguments.push(node_dir.clone().into());
    if executable == "salt-minion" {
        arguments.push("--disable-keepalive".into());
    }
    Ok(Node { executable: "unshare".into(), arguments, log: node_dir.join("log"), address, child: None })
}
