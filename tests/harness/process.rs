//! Runs `longshore` nodes and CLI commands under test.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{PidfdFlags, pidfd_open};
use serde_json::Value;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

/// The path of the binary under test.
pub(crate) const BINARY: &str = env!("CARGO_BIN_EXE_longshore");
/// Runs a command on a simulated machine that can be rebooted.
pub(crate) const MACHINE_SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/harness/machine.sh");
/// The timeout for every wait. It is generous because tests must not depend on the machine's speed.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

/// The commands that the client lacks.
pub(crate) const ROLE_COMMANDS: [&str; 9] =
    ["dev", "init", "join", "run", "config", "discover", "doctor", "snapshot restore", "recover"];

pub(crate) fn client_binary() -> Result<PathBuf, String> {
    let path = Path::new(BINARY).with_file_name("longshore-cli");
    if path.exists() { Ok(path) } else { Err("longshore-cli, which `cargo test --workspace` builds".to_owned()) }
}

/// Builds a `longshore` command. With `LONGSHORE_TEST_CLIENT` set, the client runs all that it has.
pub(crate) fn longshore(arguments: &[&str]) -> Command {
    let global_options = arguments.iter().step_by(2).take_while(|word| word.starts_with('-')).count();
    let line = arguments.get(2 * global_options..).unwrap_or_default().join(" ");
    let needs_roles = line.starts_with("version") || ROLE_COMMANDS.iter().any(|command| line.starts_with(command));
    let use_client = !needs_roles && std::env::var_os("LONGSHORE_TEST_CLIENT").is_some();
    let mut command = Command::new(if use_client { client_binary().unwrap() } else { BINARY.into() });
    // This wait has a fixed deadline, whose default a busy machine can miss.
    let has_timeout = arguments.iter().any(|word| word.starts_with("--timeout"));
    if line.starts_with("flow ") && arguments.contains(&"--wait") && !has_timeout {
        command.arg(format!("--timeout={}s", WAIT_TIMEOUT.as_secs()));
    }
    command.args(arguments);
    command
}

/// Polls `probe` until it returns `Ok`.
///
/// # Panics
/// Panics with the probe's last error after [`WAIT_TIMEOUT`].
pub(crate) fn wait_for<T>(what: &str, mut probe: impl FnMut() -> Result<T, String>) -> T {
    let start = Instant::now();
    loop {
        match probe() {
            Ok(value) => return value,
            Err(error) if start.elapsed() > WAIT_TIMEOUT => {
                panic!("timed out after {WAIT_TIMEOUT:?} waiting for {what}: {error}")
            }
            Err(_) => pause_after(start.elapsed()),
        }
    }
}

/// Sleeps between two probes. Some probes start a process, so a long wait at a fixed rate would take a third of a core.
pub(crate) fn pause_after(waited: Duration) {
    std::thread::sleep((waited / 8).clamp(Duration::from_millis(50), Duration::from_millis(500)));
}

/// A `longshore run` process for one configuration file. It is killed when dropped.
pub(crate) struct Process {
    pub(crate) name: String,
    config: PathBuf,
    log: PathBuf,
    /// The running process, or `None` while the node is stopped.
    child: Option<Child>,
    /// The command that runs the binary, if any.
    wrapper: Vec<String>,
    /// Additional environment variables.
    env_vars: Vec<(String, String)>,
    /// The limit on open file descriptors.
    max_open_files: Option<u32>,
}

impl Process {
    /// Prepares a process without starting it. The log is written next to `config`.
    pub(crate) fn new(name: &str, config: PathBuf) -> Self {
        let log = config.with_extension("log");
        Self {
            name: name.to_owned(),
            config,
            log,
            child: None,
            wrapper: Vec::new(),
            env_vars: Vec::new(),
            max_open_files: None,
        }
    }

    /// Prepares a second process on the same machine, with other ports, and with `data_dir` as its data directory.
    pub(crate) fn clone_on(&self, data_dir: &Path) -> Self {
        let config = self.config.with_file_name(format!("{}-clone.toml", self.name));
        let text = std::fs::read_to_string(&self.config).unwrap();
        let (before, listeners) = text.split_once("[[listen]]").unwrap();
        let listeners = listeners.replace(":8140;", ";").replacen(";transport", ":9140;transport", 1);
        std::fs::write(&config, format!("{before}[[listen]]{listeners}")).unwrap();
        let mut clone = Self::new(&self.name, config).with_env("LONGSHORE_NODE__DATA_DIR", data_dir.to_str().unwrap());
        clone.set_env("LONGSHORE_API__LISTEN", "127.0.0.1:0");
        clone.wrapper.clone_from(&self.wrapper);
        clone
    }

    pub(crate) fn in_namespace(self, namespace: &str) -> Self {
        self.wrapped(&["ip", "netns", "exec", namespace])
    }

    pub(crate) fn wrapped(mut self, wrapper: &[&str]) -> Self {
        self.wrapper = wrapper.iter().map(ToString::to_string).collect();
        self
    }

    pub(crate) fn with_env(mut self, name: &str, value: &str) -> Self {
        self.set_env(name, value);
        self
    }

    pub(crate) fn set_env(&mut self, name: &str, value: &str) {
        self.env_vars.push((name.to_owned(), value.to_owned()));
    }

    /// Limits the number of open file descriptors, starting with the next start.
    pub(crate) fn limit_open_files(&mut self, limit: u32) {
        self.max_open_files = Some(limit);
    }

    /// Runs another subcommand with this node's configuration file.
    pub(crate) fn command(&self, arguments: &[&str]) -> Output {
        let mut command = Command::new(BINARY);
        command.args(arguments).arg("-c").arg(&self.config).stdin(Stdio::null());
        self.apply_env(&mut command);
        command.output().expect("failed to run longshore")
    }

    /// Sets the node's environment variables and removes the proxy settings of the machine that runs the tests.
    fn apply_env(&self, command: &mut Command) {
        for name in ["HTTPS_PROXY", "https_proxy", "NO_PROXY", "no_proxy"] {
            command.env_remove(name);
        }
        command.envs(self.env_vars.iter().map(|(name, value)| (name, value)));
    }

    /// Spawns `longshore run` with additional `arguments`, without waiting for the node to be ready.
    pub(crate) fn start(&mut self, arguments: &[&str]) {
        assert!(self.child.is_none(), "{} is already running", self.name);
        let log = File::options().create(true).append(true).open(&self.log).unwrap();
        let limit = self.max_open_files.map(|limit| format!("ulimit -n {limit} && exec \"$@\""));
        // The shell and `ip` exec the binary, so the child's pid is the node's pid.
        let mut argv: Vec<&str> = self.wrapper.iter().map(String::as_str).collect();
        argv.extend(limit.iter().flat_map(|limit| ["sh", "-c", limit, "sh"]));
        argv.push(BINARY);
        let mut command = Command::new(argv[0]);
        command.args(&argv[1..]);
        self.apply_env(&mut command);
        let child = command
            .args(["run", "-c"])
            .arg(&self.config)
            .args(arguments)
            .env("LONGSHORE_LOG", "info")
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .expect("failed to start longshore");
        self.child = Some(child);
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.as_ref().expect("the process is not running").id()
    }

    /// Sends SIGSTOP and waits until all threads have stopped.
    pub(crate) fn suspend(&self) {
        self.signal(rustix::process::Signal::STOP);
        wait_for(&format!("{} to be suspended", self.name), || {
            let threads = std::fs::read_dir(format!("/proc/{}/task", self.pid())).map_err(|error| error.to_string())?;
            for thread in threads.flatten() {
                let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
                // The state is the first field after the command name, which is in parentheses.
                let is_stopped = stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('T'));
                if !is_stopped {
                    return Err(stat);
                }
            }
            Ok(())
        });
    }

    pub(crate) fn signal(&self, signal: rustix::process::Signal) {
        let pid = rustix::process::Pid::from_raw(i32::try_from(self.pid()).unwrap()).unwrap();
        rustix::process::kill_process(pid, signal).unwrap();
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub(crate) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            drop(child.kill());
            child.wait().expect("failed to wait for the killed process");
        }
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub(crate) fn terminate(&mut self) -> ExitStatus {
        let pid = rustix::process::Pid::from_raw(i32::try_from(self.pid()).unwrap()).unwrap();
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        self.wait_exit()
    }

    /// Waits for the process to exit without sending a signal.
    pub(crate) fn wait_exit(&mut self) -> ExitStatus {
        let child = self.child.as_mut().expect("the process is not running");
        let status = wait_for(&format!("{} to exit", self.name), || {
            child.try_wait().unwrap().ok_or_else(|| "still running".to_owned())
        });
        self.child = None;
        status
    }

    /// Returns everything that the process has written to stdout and stderr so far.
    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits for a log line that contains all of `parts`.
    pub(crate) fn wait_log(&self, parts: &[&str]) -> String {
        wait_for(&format!("a log line of {} with {parts:?}", self.name), || {
            let log = self.log();
            let line = log.lines().find(|line| parts.iter().all(|part| line.contains(part)));
            line.map(str::to_owned).ok_or_else(|| format!("log so far:\n{log}"))
        })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let log = self.log();
            let tail: Vec<&str> = log.lines().rev().take(40).collect();
            eprintln!("--- last lines of {}:", self.name);
            for line in tail.iter().rev() {
                eprintln!("{line}");
            }
        }
    }
}

/// When dropped, kills every guard (the process that supervises a task) whose directory is under the given path, and
/// thereby its task. Tasks outlive a killed worker by design, so they would otherwise outlive the test.
pub(crate) struct TaskReaper(pub(crate) PathBuf);

impl Drop for TaskReaper {
    fn drop(&mut self) {
        let mut guards = Vec::new();
        for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
            let pid = entry.file_name().to_str().and_then(|name| name.parse().ok());
            let Some(pid) = pid.and_then(rustix::process::Pid::from_raw) else { continue };
            let cmdline = std::fs::read_to_string(entry.path().join("cmdline")).unwrap_or_default();
            if cmdline.strip_prefix("longshore\0guard\0").is_some_and(|dir| Path::new(dir).starts_with(&self.0)) {
                guards.extend(pidfd_open(pid, PidfdFlags::empty()));
                let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
            }
        }
        // A task runs, and may write, until its guard has exited.
        let timeout = Timespec { tv_sec: 10, tv_nsec: 0 };
        for guard in guards {
            let _ = rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&guard, PollFlags::IN)], Some(&timeout)));
        }
    }
}

/// Runs CLI commands against one API endpoint.
#[derive(Clone)]
pub(crate) struct Cli {
    /// The API's URL, passed to commands as `LONGSHORE_API`.
    pub(crate) api: String,
}

impl Cli {
    pub(crate) fn new(api: &str) -> Self {
        Self { api: api.to_owned() }
    }

    /// Targets an API's Unix socket, which needs no token.
    pub(crate) fn for_socket(socket: &Path) -> Self {
        Self { api: format!("unix://{}", socket.display()) }
    }

    /// Runs a command to completion.
    pub(crate) fn run(&self, arguments: &[&str]) -> Output {
        self.spawn(arguments).wait_with_output().expect("failed to read the command's output")
    }

    /// Starts a command with stdout and stderr piped.
    pub(crate) fn spawn(&self, arguments: &[&str]) -> Child {
        longshore(arguments)
            .env("LONGSHORE_API", &self.api)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("failed to start longshore")
    }

    /// Runs a command that must succeed, and returns its stdout.
    pub(crate) fn text(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        assert!(output.status.success(), "longshore {arguments:?}: {}", stderr(&output));
        String::from_utf8(output.stdout).expect("stdout is not valid UTF-8")
    }

    /// Runs a command with `-o json`. If the command fails, the error holds its stderr.
    pub(crate) fn try_json(&self, arguments: &[&str]) -> Result<Value, String> {
        let output = self.run(&[arguments, &["-o", "json"]].concat());
        if !output.status.success() {
            return Err(stderr(&output));
        }
        serde_json::from_slice(&output.stdout)
            .map_err(|error| format!("longshore {arguments:?} printed invalid JSON: {error}"))
    }

    /// Reads a route over the API's Unix socket. Probes use this, because it costs far less than a process.
    pub(crate) fn get(&self, path: &str) -> Result<Value, String> {
        let socket = self.api.strip_prefix("unix://").expect("the API is a Unix socket");
        super::http::call(socket, "GET", path, b"")?.success_json()
    }

    /// Runs a command with `-o json` that must succeed.
    pub(crate) fn json(&self, arguments: &[&str]) -> Value {
        self.try_json(arguments).unwrap_or_else(|error| panic!("longshore {arguments:?}: {error}"))
    }
}

/// Returns a command's stderr, trimmed.
pub(crate) fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).trim().to_owned()
}

/// Returns the local TCP addresses on which process `pid` listens, as listed in /proc/net.
pub(crate) fn listening_addresses(pid: u32) -> Vec<String> {
    let inodes: Vec<String> = std::fs::read_dir(format!("/proc/{pid}/fd"))
        .expect("failed to list the process's file descriptors")
        .flatten()
        .filter_map(|entry| std::fs::read_link(entry.path()).ok())
        .filter_map(|target| target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']').map(str::to_owned))
        .collect();
    let mut addresses = Vec::new();
    /// The code of the TCP state LISTEN in /proc/net/tcp.
    const LISTEN: &str = "0A";
    for table in ["tcp", "tcp6"] {
        let text = std::fs::read_to_string(Path::new("/proc/net").join(table)).unwrap_or_default();
        for line in text.lines().skip(1) {
            let fields: Vec<&str> = line.split_whitespace().collect();
            if fields[3] == LISTEN && inodes.iter().any(|inode| inode == fields[9]) {
                addresses.push(format!("{table} {}", fields[1]));
            }
        }
    }
    addresses
}

/// Reads a memory field of /proc/PID/status, in KiB.
pub(crate) fn memory_kib(pid: u32, field: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
    line.trim_matches(|letter: char| !letter.is_ascii_digit()).parse().unwrap()
}

/// Waits until the leader of a new cluster has raised its feature level. Workers can be ready before that.
pub(crate) fn wait_feature_level(cli: &Cli) {
    wait_for("the feature level", || {
        let level = cli.try_json(&["cluster", "level"])?;
        if level["level"] == longshore_wire::level::CURRENT { Ok(()) } else { Err(level.to_string()) }
    });
}
