//! `fanout --peer salt`: real workers run a program and get a file, beside as many minions of Salt.
//!
//! Both run as they are installed, with one control node and one master. All minions are on this machine, so each has a directory of
//! its own.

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

/// Workers, unless the arguments say how many.
const WORKERS: u32 = 50;
/// Bytes of the file.
const FILE: u64 = 10 * 1024 * 1024;
/// Time for all minions to start.
const START: Duration = Duration::from_secs(600);
/// Pause between two looks.
const POLL: Duration = Duration::from_secs(2);
/// KiB in a MiB.
const MIB: f64 = 1024.0;

/// What is measured; the figures of [`ours`] and [`theirs`] have the same order.
const CASES: [(&str, &str); 4] = [
    ("`/bin/true` on all", "s"),
    ("a file of 10 MiB to all", "s"),
    ("memory of all workers, or minions", "MiB"),
    ("memory of the control node, or master", "MiB"),
];

pub(super) async fn beside_salt(args: &Fanout, pace: Pace, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    let count = args.count.unwrap_or(WORKERS);
    let build = builds.first().context("there is a build to measure")?;
    let mut cluster = Cluster::start(build, None, 1, &[args.transport]).await?;
    cluster.add_fleet(count, args.transport).await?;
    let salt = Salt::start(count).await?;
    let name = |name: &str| format!("{name}, {count} of them");
    let mut cases: Vec<Case> = CASES
        .iter()
        .map(|(case, unit)| Case::new(name(case), unit, Main::Rate, &[Other::Peer("salt".to_owned())]))
        .collect();
    for round in 0..pace.rounds {
        // A new file in each round: Salt does not send one that the minions have.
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
    let file = file.to_str().context("the path is text")?;
    let sent = timed(&mut cluster.command(0, &["file", "send", file, "--all"])).await?.0;
    Ok([run, sent, memory(cluster.workers())?, memory(&cluster.control)?])
}

async fn theirs(salt: &Salt, file: &Path) -> anyhow::Result<[f64; 4]> {
    let (run, codes) = salt.all(&["cmd.retcode", "/bin/true"]).await?;
    anyhow::ensure!(codes.values().all(|code| code == 0), "not all minions have run it: {codes:?}");
    let name = file.file_name().and_then(|name| name.to_str()).context("the file has a name")?;
    let (sent, paths) = salt.all(&["cp.cache_file", &format!("salt://{name}")]).await?;
    for path in paths.values() {
        let path = path.as_str().with_context(|| format!("a minion has not got the file: {path}"))?;
        anyhow::ensure!(std::fs::metadata(path)?.len() == FILE, "{path} is not complete");
    }
    Ok([run, sent, memory(&salt.minions)?, memory(std::slice::from_ref(&salt.master))?])
}

/// Memory of these nodes in MiB.
fn memory(nodes: &[Node]) -> anyhow::Result<f64> {
    Ok(nodes.iter().map(Node::family_memory).sum::<anyhow::Result<f64>>()? / MIB)
}

/// Runs a command that must succeed; the seconds that it took, and what it has printed.
async fn timed(command: &mut Command) -> anyhow::Result<(f64, Vec<u8>)> {
    let start = Instant::now();
    let output = command.output().await.context("are Salt's programs in PATH? (pip install salt)")?;
    let time = start.elapsed().as_secs_f64();
    anyhow::ensure!(output.status.success(), "{command:?} failed: {}", said(&output));
    Ok((time, output.stdout))
}

/// A master and its minions.
struct Salt {
    master: Node,
    minions: Vec<Node>,
    // The last field: the processes must have ended before their directory is removed.
    folder: TempDir,
}

impl Salt {
    /// Starts them, and waits until all minions answer.
    async fn start(count: u32) -> anyhow::Result<Self> {
        let folder = temporary_folder(None)?;
        let path = folder.path();
        std::fs::create_dir(path.join("files"))?;
        let (publish, answers) = (free_address()?, free_address()?);
        let files = path.join("files");
        let config = format!(
            "interface: {}\npublish_port: {}\nret_port: {}\nauto_accept: true\nfile_roots: {{base: [{}]}}\n",
            publish.ip(),
            publish.port(),
            answers.port(),
            files.display()
        );
        let mut master = node(path, "master", &config, answers)?;
        master.start()?;
        let mut minions = Vec::new();
        for number in 1..=count {
            let name = format!("minion-{number}");
            let config = format!("id: {name}\nmaster: {}\nmaster_port: {}\n", answers.ip(), answers.port());
            let mut minion = node(path, &name, &config, answers)?;
            minion.start()?;
            minions.push(minion);
        }
        let mut salt = Self { master, minions, folder };
        let start = Instant::now();
        loop {
            let answered = salt.all(&["test.ping"]).await;
            match answered {
                Ok(_) => return Ok(salt),
                Err(error) => anyhow::ensure!(start.elapsed() < START, "not all minions answer: {error:#}"),
            }
            salt.minions.iter_mut().chain([&mut salt.master]).try_for_each(Node::check)?;
            sleep(POLL).await;
        }
    }

    /// What the master gives to its minions.
    fn files(&self) -> PathBuf {
        self.folder.path().join("files")
    }

    /// Runs a function on all minions; the seconds that it took, and the answer of each.
    async fn all(&self, function: &[&str]) -> anyhow::Result<(f64, Map<String, Value>)> {
        let mut command = Command::new("salt");
        command.arg("--config-dir").arg(self.folder.path().join("master"));
        // The time after which it gives up minions that say nothing: it is never reached.
        command.args(["--out", "json", "--timeout", "60", "*"]).args(function);
        let (time, output) = timed(command.stdin(Stdio::null()).kill_on_drop(true)).await?;
        // It prints an object for each minion, as they answer.
        let mut answers = Map::new();
        for answer in serde_json::Deserializer::from_slice(&output).into_iter::<Map<String, Value>>() {
            answers.extend(answer?);
        }
        anyhow::ensure!(answers.len() == self.minions.len(), "only {} minions have answered", answers.len());
        Ok((time, answers))
    }
}

/// A master or minion with a directory of its own. It starts processes that outlive it, so it gets a process namespace, which ends
/// with all of them.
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
