//! A private container engine that does not touch the machine's network.
//!
//! By default it is the current Docker that `.ci/docker` unpacks, with the containerd image store, and with its own
//! client and plugins. `LONGSHORE_TEST_ENGINE` selects another one: `installed` for the machine's Docker, or the prefix
//! of a Podman installation.

use crate::harness::process::{Process, wait_for};
use crate::harness::slots::{Slot, Slots};
use longshore_archive::compose::Compose;
use longshore_testkit::{has_executables, has_root, or_skip};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command};
use tempfile::TempDir;

/// Where `.ci/docker` unpacks the current Docker.
const CURRENT_PREFIX: &str = "/usr/local/lib/longshore-test-docker";

/// The engine that this run of the tests uses.
enum Kind {
    Current,
    Installed,
    Podman { prefix: String },
}

impl Kind {
    fn selected() -> Self {
        match std::env::var("LONGSHORE_TEST_ENGINE") {
            Err(_) => Self::Current,
            Ok(name) if name == "installed" => Self::Installed,
            Ok(prefix) => Self::Podman { prefix },
        }
    }

    /// Returns whether this machine has the engine. Otherwise skips the test.
    fn is_available(&self) -> bool {
        match self {
            Self::Current => {
                let unpacked = fs::metadata(format!("{CURRENT_PREFIX}/bin/dockerd"));
                or_skip(unpacked.map_err(|_| "a current Docker, which .ci/docker unpacks")).is_some()
                    && has_executables(&["runc"])
            }
            Self::Installed | Self::Podman { .. } => {
                has_executables(&["docker", "dockerd"]) && or_skip(Compose::find()).is_some()
            }
        }
    }

    /// Returns a `PATH` that starts with the engine's own programs. A much newer client may reject the engine.
    fn path(&self) -> String {
        let first = match self {
            Self::Current => format!("{CURRENT_PREFIX}/bin"),
            Self::Installed | Self::Podman { .. } => "/usr/bin".to_owned(),
        };
        format!("{first}:{}:/usr/sbin", std::env::var("PATH").unwrap())
    }
}

/// Health checks and probes cost CPU time for as long as a test takes, so with more engines, two cores do little else.
static ENGINES: Slots = Slots::new(4);

/// A private `dockerd` in its own network namespace, which is stopped when dropped.
pub(crate) struct Engine {
    pub(crate) process: Child,
    /// The engine's socket address, as a value for `DOCKER_HOST`.
    host: String,
    pub(crate) dir: TempDir,
    /// The shell command that runs the engine.
    line: String,
    _slot: Option<Slot>,
}

impl Engine {
    /// Starts a private Docker engine. Returns `None`, so that the test is skipped, if none can run on this machine.
    pub(crate) fn start() -> Option<Self> {
        // Use a separate network namespace: an engine started with `--bridge=none` deletes the host engine's bridge.
        Self::spawn("unshare --net", "--iptables=false --bridge=none", Some(ENGINES.acquire()))
    }

    /// Starts an engine with a bridge and the image `box:1`, which is BusyBox. `enter` is a command that provides a
    /// network namespace of the test's own, and runs its arguments there.
    pub(crate) fn for_compose(enter: &str) -> Option<Self> {
        Self::with_bridge(enter, Some(ENGINES.acquire()))
    }

    /// Starts a test's second engine. Tests that waited for a second slot could block each other.
    pub(crate) fn second() -> Self {
        Self::with_bridge("unshare --net", None).unwrap()
    }

    fn with_bridge(enter: &str, slot: Option<Slot>) -> Option<Self> {
        if !has_executables(&["busybox", "iptables", "ip"]) {
            return None;
        }
        let engine = Self::spawn(&format!(r#"{enter} sh -c 'ip link set lo up && exec "$@"' sh"#), "", slot)?;
        engine.import("box:1", &[]);
        Some(engine)
    }

    /// Creates an image from BusyBox and some of this machine's executables.
    pub(crate) fn import(&self, name: &str, executables: &[&str]) {
        let executables = executables.join(" ");
        self.shell(&format!(
            "rm -rf root; mkdir -p root/bin root/tmp
            for name in busybox {executables}; do
                cp $(command -v $name) root/bin
                ldd root/bin/$name | grep -o '/[^ ]* (' | cut -d' ' -f1 | xargs -r cp --parents --dereference -t root
            done
            chroot root /bin/busybox --install -s /bin
            chmod -R u+w,a+rX root; tar -c -C root . | docker import - {name}"
        ));
    }

    /// Creates the images `postgres:test` and `postgres:16` from this machine's PostgreSQL.
    pub(crate) fn import_postgres(&self) {
        self.shell(include_str!("postgres-image.sh"));
    }

    fn spawn(enter: &str, options: &str, slot: Option<Slot>) -> Option<Self> {
        let kind = Kind::selected();
        if !has_root() || !has_executables(&["unshare"]) || !kind.is_available() {
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let dir_path = dir.path().display();
        fs::create_dir_all(dir.path().join(".docker/cli-plugins")).unwrap();
        let host = format!("unix://{dir_path}/docker.sock");
        let dockerd = format!(
            "dockerd -H {host} --config-file {dir_path}/config --data-root {dir_path}/data --exec-root {dir_path}/exec \
            --pidfile {dir_path}/pid {options} --default-ulimit nofile=1024:1024 --shutdown-timeout 1"
        );
        let (engine, config) = match &kind {
            Kind::Current => (dockerd, r#"{"features": {"containerd-snapshotter": true}}"#),
            Kind::Installed => (dockerd, "{}"),
            Kind::Podman { prefix } => {
                fs::write(dir.path().join("podman.sh"), include_str!("podman.sh")).unwrap();
                (format!("unshare --mount --propagation slave sh {dir_path}/podman.sh {prefix} {dir_path}"), "")
            }
        };
        fs::write(dir.path().join("config"), config).unwrap();
        let line = format!("exec {enter} {engine}");
        let mut engine = Self { process: launch(&line, dir.path()), host, dir, line, _slot: slot };
        match kind {
            Kind::Current => {
                engine.shell(&format!(
                    "for name in buildx compose; do ln -s {CURRENT_PREFIX}/bin/docker-$name .docker/cli-plugins; done"
                ));
            }
            Kind::Installed | Kind::Podman { .. } => engine.use_installed_compose(),
        }
        or_skip(engine.wait_up()).map(|_| engine)
    }

    /// Makes this machine's `docker-compose`, if it has one, the client's plugin. In CI, that is the latest release.
    pub(crate) fn use_installed_compose(&self) {
        let link = r#"! program=$(command -v docker-compose) || ln -sf "$program" .docker/cli-plugins"#;
        assert!(Command::new("sh").args(["-c", link]).current_dir(&self.dir).status().unwrap().success());
    }

    fn wait_up(&mut self) -> Result<String, String> {
        wait_for("the Docker engine", || {
            let exit_status = self.process.try_wait().unwrap();
            let log = fs::read_to_string(self.dir.path().join("log")).unwrap();
            match exit_status {
                Some(_) => Ok(Err(format!("dockerd failed to start: {}", log.lines().last().unwrap_or_default()))),
                None => self.try_shell("docker ps").map(Ok).map_err(|_| log),
            }
        })
    }

    /// Stops the engine, which stops its containers, and starts it again.
    pub(crate) fn restart(&mut self) {
        self.signal(Signal::TERM);
        self.start_again();
    }

    /// Starts the engine again without its images, on a file system of this size.
    pub(crate) fn move_to_small_disk(&mut self, size: &str) {
        self.signal(Signal::TERM);
        self.process.wait().unwrap();
        self.shell(&format!("mount -t tmpfs -o size={size} tmpfs data"));
        self.start_again();
    }

    /// Kills the engine, its containers and their shims, discards what it would keep in `/run`, and starts it again.
    pub(crate) fn cut_power(&mut self) {
        let pids = self.shell("docker ps -q | xargs -r docker inspect -f '{{.State.Pid}}' | grep -vx 0 | xargs");
        self.signal(Signal::KILL);
        self.process.wait().unwrap();
        self.shell(&format!(
            "shims=$(for pid in {pids}; do awk '/^PPid/ && $2 > 1 {{ print $2 }}' /proc/$pid/status; done || :)
            kill -9 $(cat exec/containerd/containerd.pid) $shims {pids} || :
            umount -l exec/netns/* || :"
        ));
        // A health check that was starting may still write there.
        self.wait_output("rm -rf pid exec", "");
        self.start_again();
    }

    /// Starts an engine that has been told to end.
    pub(crate) fn start_again(&mut self) {
        self.process.wait().unwrap();
        // The new engine has a new network namespace.
        let _ = self.try_shell("umount exec/netns/default");
        self.process = launch(&self.line, self.dir.path());
        self.wait_up().unwrap();
    }

    /// Returns the variables with which a program uses this engine, its client and its plugins.
    pub(crate) fn variables(&self) -> [(&'static str, String); 3] {
        let config_dir = self.dir.path().join(".docker").display().to_string();
        [("DOCKER_HOST", self.host.clone()), ("DOCKER_CONFIG", config_dir), ("PATH", Kind::selected().path())]
    }

    /// Makes a worker use this engine.
    pub(crate) fn attach(&self, worker: Process) -> Process {
        self.variables().iter().fold(worker, |worker, (name, value)| worker.with_env(name, value))
    }

    /// Runs plain Compose in a subdirectory of the engine's directory.
    pub(crate) fn compose(&self, dir: &str, arguments: &str) {
        self.shell(&format!("cd {dir}; docker compose {arguments}"));
    }

    /// Runs a shell command line against this engine, and returns its trimmed stdout.
    pub(crate) fn try_shell(&self, line: &str) -> Result<String, String> {
        let output =
            Command::new("sh").args(["-ec", line]).envs(self.variables()).current_dir(&self.dir).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        if output.status.success() { Ok(text) } else { Err(format!("{line}: {output:?}")) }
    }

    /// Like `try_shell`, but panics if the command fails.
    pub(crate) fn shell(&self, line: &str) -> String {
        self.try_shell(line).unwrap()
    }

    /// Reruns a shell command line until its output equals `expected`.
    pub(crate) fn wait_output(&self, line: &str, expected: &str) {
        wait_for(line, || self.try_shell(line).and_then(|text| if text == expected { Ok(()) } else { Err(text) }));
    }

    /// Waits until the states of all containers, one per line, equal `expected`.
    pub(crate) fn wait_containers(&self, expected: &str) {
        self.wait_output("docker ps -a --format '{{.State}}'", expected);
    }

    /// Counts the processes by which Podman monitors this engine's containers and their commands. Docker has none.
    pub(crate) fn count_monitors(&self) -> usize {
        let dir = self.dir.path().to_str().unwrap();
        let processes = fs::read_dir("/proc").unwrap().flatten();
        let commands = processes.filter_map(|process| fs::read_to_string(process.path().join("cmdline")).ok());
        commands.filter(|command| command.contains("conmon\0") && command.contains(dir)).count()
    }

    /// Sends `signal` to the `dockerd` process.
    pub(crate) fn signal(&self, signal: Signal) {
        let _ = kill_process(Pid::from_child(&self.process), signal);
    }
}

fn launch(line: &str, dir: &Path) -> Child {
    let log = File::create(dir.join("log")).unwrap();
    Command::new("sh")
        .args(["-c", line])
        .env("PATH", Kind::selected().path())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .spawn()
        .unwrap()
}

impl Drop for Engine {
    fn drop(&mut self) {
        if matches!(self.process.try_wait(), Ok(None)) {
            self.signal(Signal::CONT);
            if matches!(Kind::selected(), Kind::Podman { .. }) || std::thread::panicking() {
                // Podman's containers outlive its service, and Docker would wait for the grace period of each.
                let _ = self.try_shell("docker ps -aq | xargs -r docker rm -f");
            }
            self.signal(Signal::TERM);
        }
        let _ = self.process.wait();
        let _ = self.try_shell("umount exec/netns/default data");
    }
}
