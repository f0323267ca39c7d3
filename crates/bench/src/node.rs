//! A node as a child process: of longshore, or of a store beside it. Killed when dropped.

use anyhow::Context as _;
use std::ffi::OsString;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};
use std::time::Duration;
use tokio::process::{Child, Command};

/// Ticks of `/proc/PID/stat` in a second, on every Linux that longshore runs on.
const TICKS: f64 = 100.0;

/// One node.
pub(crate) struct Node {
    /// The program, or its name in the search path.
    pub(crate) program: PathBuf,
    pub(crate) arguments: Vec<OsString>,
    /// Where its output goes.
    pub(crate) log: PathBuf,
    /// Where it serves clients.
    pub(crate) address: SocketAddr,
    pub(crate) child: Option<Child>,
}

impl Node {
    /// Starts it, or starts it again.
    pub(crate) fn start(&mut self) -> anyhow::Result<()> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut command = Command::new(&self.program);
        command.args(&self.arguments).env("LONGSHORE_LOG", "warn").kill_on_drop(true);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = command.spawn().with_context(|| format!("cannot start {}", self.program.display()))?;
        self.child = Some(child);
        Ok(())
    }

    /// Kills it with SIGKILL, and waits for its end.
    pub(crate) async fn kill(&mut self) -> anyhow::Result<()> {
        Ok(self.child.take().context("this node does not run")?.kill().await?)
    }

    /// Fails with its log if it has ended.
    pub(crate) fn check(&mut self) -> anyhow::Result<()> {
        if let Some(status) = self.child.as_mut().context("this node does not run")?.try_wait()? {
            let log = std::fs::read_to_string(&self.log)?;
            anyhow::bail!("{} ended ({status}):\n{log}", self.program.display());
        }
        Ok(())
    }

    /// Resident memory in KiB.
    pub(crate) fn memory(&self) -> anyhow::Result<f64> {
        let text = self.kernel_file("smaps_rollup")?;
        let line = text.lines().find_map(|line| line.strip_prefix("Rss:")).context("smaps_rollup has no Rss")?;
        kib(line)
    }

    /// Memory of this process and of all that it has started, in KiB. What several processes share counts once.
    pub(crate) fn family_memory(&self) -> anyhow::Result<f64> {
        let mut family = vec![self.pid()?];
        let mut sum = 0.0;
        while let Some(pid) = family.pop() {
            // One that has just ended has neither children nor memory.
            for thread in std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
                let children = std::fs::read_to_string(thread.path().join("children")).unwrap_or_default();
                family.extend(children.split_whitespace().filter_map(|child| child.parse::<u32>().ok()));
            }
            let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
            sum += text.lines().find_map(|line| line.strip_prefix("Pss:")).map_or(Ok(0.0), kib)?;
        }
        Ok(sum)
    }

    /// Processor time used so far.
    pub(crate) fn processor_time(&self) -> anyhow::Result<Duration> {
        let text = self.kernel_file("stat")?;
        // The name is in brackets and may hold anything; user and system time are the 12th and 13th field after it.
        let (_, fields) = text.rsplit_once(") ").context("stat has no name")?;
        let ticks = fields.split(' ').skip(11).take(2).map(str::parse::<u64>).sum::<Result<u64, _>>()?;
        Ok(Duration::from_secs_f64(ticks as f64 / TICKS))
    }

    fn pid(&self) -> anyhow::Result<u32> {
        self.child.as_ref().and_then(Child::id).context("this node does not run")
    }

    fn kernel_file(&self, name: &str) -> anyhow::Result<String> {
        let path = format!("/proc/{}/{name}", self.pid()?);
        std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))
    }
}

/// A number as the kernel writes it: `  1234 kB`.
pub(crate) fn kib(text: &str) -> anyhow::Result<f64> {
    Ok(text.trim().trim_end_matches(" kB").parse()?)
}

/// A free address on this machine. The port is below those that the system gives to clients: while a killed node is away,
/// one of ten thousand workers that dial could get its port, and be connected to itself.
pub(crate) fn free_address() -> anyhow::Result<SocketAddr> {
    const PORTS: u16 = 20_000;
    /// Benchmarks that run at the same time begin at different ports.
    const APART: u32 = 97;
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let first = std::process::id().wrapping_mul(APART) % u32::from(PORTS);
    for _ in 0..PORTS {
        let port = 10_000 + (first as u16 + NEXT.fetch_add(1, Relaxed)) % PORTS;
        if let Ok(listener) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
            return Ok(listener.local_addr()?);
        }
    }
    anyhow::bail!("no port between 10000 and 30000 is free")
}
