//! A node of Longshore or of another system, run as a child process and killed on drop.

use anyhow::Context as _;
use std::ffi::OsString;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};
use std::time::Duration;
use tokio::process::{Child, Command};

/// The clock tick rate of `/proc/PID/stat`, which is the same on every Linux platform that Longshore supports.
const TICKS_PER_SECOND: f64 = 100.0;

/// A server process of Longshore or of another system, killed on drop.
pub(crate) struct Node {
    /// The path of the executable, or a name to look up on the PATH.
    pub(crate) executable: PathBuf,
    pub(crate) arguments: Vec<OsString>,
    /// The file that receives stdout and stderr.
    pub(crate) log: PathBuf,
    /// The address on which the node serves clients.
    pub(crate) address: SocketAddr,
    /// The server process; `None` until it is started, and after it is killed.
    pub(crate) child: Option<Child>,
}

impl Node {
    /// Starts or restarts the process.
    pub(crate) fn start(&mut self) -> anyhow::Result<()> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut command = Command::new(&self.executable);
        command.args(&self.arguments).env("LONGSHORE_LOG", "warn").kill_on_drop(true);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = command.spawn().with_context(|| format!("cannot start {}", self.executable.display()))?;
        self.child = Some(child);
        Ok(())
    }

    /// Kills the process with SIGKILL and waits for it to exit.
    pub(crate) async fn kill(&mut self) -> anyhow::Result<()> {
        Ok(self.child.take().context("the node is not running")?.kill().await?)
    }

    /// Returns an error that includes the log if the process has exited.
    pub(crate) fn ensure_running(&mut self) -> anyhow::Result<()> {
        if let Some(status) = self.child.as_mut().context("the node is not running")?.try_wait()? {
            let log = std::fs::read_to_string(&self.log)?;
            anyhow::bail!("{} exited ({status}):\n{log}", self.executable.display());
        }
        Ok(())
    }

    /// Returns the resident set size.
    pub(crate) fn rss_kib(&self) -> anyhow::Result<f64> {
        let text = self.read_proc_file("smaps_rollup")?;
        let line = text.lines().find_map(|line| line.strip_prefix("Rss:")).context("smaps_rollup has no Rss")?;
        parse_kib(line)
    }

    /// Returns the memory of the process and all its descendants. Shared pages are counted once.
    pub(crate) fn process_tree_pss_kib(&self) -> anyhow::Result<f64> {
        let mut pending = vec![self.pid()?];
        let mut sum = 0.0;
        while let Some(pid) = pending.pop() {
            // A process that has just exited counts as having no children and no memory.
            for thread in std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
                let children = std::fs::read_to_string(thread.path().join("children")).unwrap_or_default();
                pending.extend(children.split_whitespace().filter_map(|child| child.parse::<u32>().ok()));
            }
            let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
            sum += text.lines().find_map(|line| line.strip_prefix("Pss:")).map_or(Ok(0.0), parse_kib)?;
        }
        Ok(sum)
    }

    /// Returns the user and system CPU time used so far.
    pub(crate) fn cpu_time(&self) -> anyhow::Result<Duration> {
        cpu_time(self.pid()?)
    }

    pub(crate) fn pid(&self) -> anyhow::Result<u32> {
        self.child.as_ref().and_then(Child::id).context("the node is not running")
    }

    /// Reads `/proc/PID/NAME` of the server process.
    pub(crate) fn read_proc_file(&self, name: &str) -> anyhow::Result<String> {
        let path = format!("/proc/{}/{name}", self.pid()?);
        std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))
    }
}

/// Returns the user and system CPU time that a process has used so far.
pub(crate) fn cpu_time(pid: u32) -> anyhow::Result<Duration> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The process name is in parentheses and may contain any character. User and system time are the 12th and 13th
    // fields after it.
    let (_, fields) = text.rsplit_once(") ").context("cannot parse /proc/PID/stat: the process name is missing")?;
    let ticks = fields.split(' ').skip(11).take(2).map(str::parse::<u64>).sum::<Result<u64, _>>()?;
    Ok(Duration::from_secs_f64(ticks as f64 / TICKS_PER_SECOND))
}

/// Parses a size in the format of `/proc`, such as `  1234 kB`.
pub(crate) fn parse_kib(text: &str) -> anyhow::Result<f64> {
    Ok(text.trim().trim_end_matches(" kB").parse()?)
}

/// Returns a free loopback address. The port is below the ephemeral range: otherwise, while a killed node is down, one
/// of thousands of dialing workers could be assigned its port and connect to itself.
pub(crate) fn free_address() -> anyhow::Result<SocketAddr> {
    /// The number of ports, starting at 10,000, in which a free one is searched for.
    const PORT_COUNT: u16 = 20_000;
    /// Makes concurrent benchmark processes start at different ports.
    const PID_STRIDE: u32 = 97;
    /// The offset of the next port to try, so that successive calls return different ports.
    static NEXT_OFFSET: AtomicU16 = AtomicU16::new(0);
    let first = std::process::id().wrapping_mul(PID_STRIDE) % u32::from(PORT_COUNT);
    for _ in 0..PORT_COUNT {
        let port = 10_000 + (first as u16 + NEXT_OFFSET.fetch_add(1, Relaxed)) % PORT_COUNT;
        if let Ok(listener) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
            return Ok(listener.local_addr()?);
        }
    }
    anyhow::bail!("no port between 10000 and 30000 is free")
}
