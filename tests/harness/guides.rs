//! A simulated machine that runs the guides' commands verbatim.
//!
//! An `sh` block is executed. A `console` block is meant for other machines, so only its commands and flags are
//! checked, although a test may pick commands from it. Any other block is written to a file if its first line is a
//! comment with the path. A command that ends in `# exits with 1` must fail.

use crate::harness::engine::Engine;
use crate::harness::process::{BINARY, TaskReaper, stderr, wait_for};
use longshore_testkit::{has_executables, has_root, or_skip};
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use tempfile::TempDir;

/// Returns the Markdown text of a page, given its path below `docs`. With `PATH#ANCHOR`, returns only the section
/// under that second-level heading, which must have no punctuation.
pub(crate) fn read_guide(guide: &str) -> String {
    let (page, anchor) = guide.split_once('#').unwrap_or((guide, ""));
    let text = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(page)).unwrap();
    if anchor.is_empty() {
        return text;
    }
    let has_anchor = |section: &&str| section.lines().next().unwrap().to_lowercase().replace(' ', "-") == anchor;
    text.split("\n## ").find(has_anchor).unwrap_or_else(|| panic!("{guide} does not exist")).to_owned()
}

/// Returns the language and the lines of each code block in a guide.
pub(crate) fn code_blocks(guide: &str) -> Vec<(String, Vec<String>)> {
    let block = |text: &str| {
        let mut lines = text.lines().map(str::to_owned);
        (lines.next().unwrap(), lines.collect())
    };
    read_guide(guide).split("```").skip(1).step_by(2).map(block).collect()
}

/// A simulated machine with its own network namespace, `/run` and working directory.
pub(crate) struct Machine {
    /// A sleeping process that keeps the machine's namespaces alive.
    pub(crate) namespace_holder: Child,
    /// The node processes on this machine, in start order.
    pub(crate) started: Vec<Child>,
    _task_reaper: TaskReaper,
    pub(crate) dir: TempDir,
}

impl Machine {
    /// Reports the test as skipped and returns `None` if namespaces are unavailable.
    pub(crate) fn new() -> Option<Self> {
        if !has_root() || !has_executables(&["ip", "mount", "nsenter", "unshare"]) {
            return None;
        }
        or_skip(Self::try_new())
    }

    pub(crate) fn try_new() -> Result<Self, String> {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("bin")).unwrap();
        symlink(BINARY, dir.path().join("bin/longshore")).unwrap();
        symlink(Path::new(env!("CARGO_MANIFEST_DIR")).join("examples"), dir.path().join("examples")).unwrap();
        let script = "ip link set lo up && mount -t tmpfs tmpfs /run && echo ready && exec sleep 1000";
        let mut command = Command::new("unshare");
        command.args(["--mount", "--net", "sh", "-c", script]).stdout(Stdio::piped()).stderr(Stdio::null());
        let namespace_holder = command.spawn().map_err(|error| format!("unshare: {error}"))?;
        let _task_reaper = TaskReaper(dir.path().to_owned());
        let mut machine = Self { namespace_holder, started: Vec::new(), _task_reaper, dir };
        let mut first_line = String::new();
        BufReader::new(machine.namespace_holder.stdout.take().unwrap()).read_line(&mut first_line).unwrap();
        if first_line == "ready\n" {
            Ok(machine)
        } else {
            Err("this machine does not allow creating namespaces".to_owned())
        }
    }

    /// Builds a command that runs `line` in a shell on this machine.
    pub(crate) fn command(&self, line: &str) -> Command {
        let dir = self.dir.path();
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--net", "--target", &self.namespace_holder.id().to_string(), "sh", "-c"]);
        command.arg(format!("cd {} && exec {line}", dir.display()));
        command.env("PATH", format!("{}/bin:{}", dir.display(), std::env::var("PATH").unwrap()));
        command.env("TMPDIR", dir).env("HOME", dir).env_remove("LONGSHORE_API").stdin(Stdio::null());
        command
    }

    pub(crate) fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    /// Retries a command until it succeeds, since nodes take a moment to start. Returns its stdout.
    pub(crate) fn retry(&self, line: &str) -> String {
        let output = wait_for(line, || match self.run(line) {
            output if output.status.success() => Ok(output),
            output => Err(format!("{}\n{}", stderr(&output), self.log())),
        });
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// Runs `line` in the background, appending its output to the machine's log.
    pub(crate) fn start(&mut self, line: &str) {
        let log = File::options().create(true).append(true).open(self.dir.path().join("log")).unwrap();
        let child = self.command(line).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        self.started.push(child);
    }

    /// Runs a guide's `sh` blocks, checks the usage in its `console` blocks, and writes its file blocks.
    pub(crate) fn follow_guide(&mut self, guide: &str) {
        self.follow_blocks(&code_blocks(guide));
    }

    pub(crate) fn follow_blocks(&mut self, blocks: &[(String, Vec<String>)]) {
        for (language, lines) in blocks {
            match (language.as_str(), lines[0].strip_prefix("# ").or(lines[0].strip_prefix("-- "))) {
                ("sh", _) => lines.iter().for_each(|line| self.execute(line)),
                ("console", _) => lines.iter().for_each(|line| self.check_usage(line)),
                (_, Some(path)) => {
                    let path = self.dir.path().join(path.trim_start_matches('/'));
                    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                    std::fs::write(path, lines.join("\n") + "\n").unwrap();
                }
                (_, None) => {}
            }
        }
    }

    /// Starts a node in the background. Runs a line that must fail once, and retries any other until it succeeds.
    pub(crate) fn execute(&mut self, line: &str) {
        if line.starts_with("longshore run ") || line.starts_with("longshore dev ") {
            self.start(line);
        } else if line.ends_with("# exits with 1") {
            let output = self.run(line);
            assert_eq!(output.status.code(), Some(1), "{line}: {output:?}");
        } else {
            println!("$ {line}\n{}", self.retry(line));
        }
    }

    /// Asserts that the command and flags of a `longshore` line parse, by running it with `--help`.
    pub(crate) fn check_usage(&self, line: &str) {
        let command = line.trim_start_matches("$ ").trim_start_matches("sudo ").split(" <").next().unwrap();
        if command.starts_with("longshore ") {
            let output = self.run(&format!("{command} --help"));
            assert!(output.status.success(), "{line}: {}", stderr(&output));
        }
    }

    /// Starts the cluster from the beginning of the first guide, on which the other guides build.
    pub(crate) fn with_cluster() -> Option<Self> {
        let mut machine = Self::new()?;
        for line in &code_blocks("start/first-cluster.md")[0].1 {
            machine.execute(line);
        }
        machine.retry("longshore node info worker-1");
        Some(machine)
    }

    /// Returns the combined output of all nodes started on this machine.
    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// Kills the node at `index` in `started` and removes it, which shifts the later indexes.
    pub(crate) fn kill(&mut self, index: usize) {
        let mut child = self.started.remove(index);
        child.kill().unwrap();
        child.wait().unwrap();
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        for child in self.started.iter_mut().chain([&mut self.namespace_holder]) {
            drop(child.kill());
            drop(child.wait());
        }
    }
}

/// Returns the first command in a guide that starts with `prefix`, without its prompt and `sudo`.
pub(crate) fn find_command(guide: &str, prefix: &str) -> String {
    let lines = code_blocks(guide).into_iter().flat_map(|(_, lines)| lines);
    let mut commands = lines.map(|line| line.trim_start_matches("$ ").trim_start_matches("sudo ").to_owned());
    commands.find(|command| command.starts_with(prefix)).unwrap()
}

/// Starts an engine in the machine's network namespace, behind its default Docker socket.
pub(crate) fn add_engine(machine: &Machine) -> Option<Engine> {
    let pid = machine.namespace_holder.id();
    let engine = Engine::for_compose(&format!("nsenter --net --target {pid}"))?;
    symlink(engine.dir.path().join("docker.sock"), format!("/proc/{pid}/root/run/docker.sock")).unwrap();
    symlink(engine.dir.path().join(".docker"), machine.dir.path().join(".docker")).unwrap();
    symlink(engine.shell("command -v docker"), machine.dir.path().join("bin/docker")).unwrap();
    Some(engine)
}
