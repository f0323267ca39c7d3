//! Runs the guides' commands verbatim on an isolated machine, and checks that web pages cannot use that machine's API.
//!
//! An `sh` block is executed. A `console` block is meant for other machines, so only its commands and flags are
//! checked, although a test may pick commands from it. Any other block is written to a file if its first line is a
//! comment with the path. A command that ends in `# exits with 1` must fail.

mod backups;
mod compose;
mod database;
mod maintenance;
mod monitoring;
mod recovery;

use crate::harness::process::{BINARY, TaskReaper, stderr, wait_for};
use longshore_testkit::{has_executables, has_root, or_skip};
use serde_json::Value;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use tempfile::TempDir;

/// Returns the Markdown text of a page, given its path below `docs`.
fn read_guide(guide: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(guide)).unwrap()
}

/// Returns the language and the lines of each code block in a guide.
fn code_blocks(guide: &str) -> Vec<(String, Vec<String>)> {
    let block = |text: &str| {
        let mut lines = text.lines().map(str::to_owned);
        (lines.next().unwrap(), lines.collect())
    };
    read_guide(guide).split("```").skip(1).step_by(2).map(block).collect()
}

/// A simulated machine with its own network namespace, `/run` and working directory.
struct Machine {
    /// A sleeping process that keeps the machine's namespaces alive.
    namespace_holder: Child,
    /// The node processes on this machine, in start order.
    started: Vec<Child>,
    _task_reaper: TaskReaper,
    dir: TempDir,
}

impl Machine {
    /// Reports the test as skipped and returns `None` if namespaces are unavailable.
    fn new() -> Option<Self> {
        if !has_root() || !has_executables(&["ip", "mount", "nsenter", "unshare"]) {
            return None;
        }
        or_skip(Self::try_new())
    }

    fn try_new() -> Result<Self, String> {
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
    fn command(&self, line: &str) -> Command {
        let dir = self.dir.path();
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--net", "--target", &self.namespace_holder.id().to_string(), "sh", "-c"]);
        command.arg(format!("cd {} && exec {line}", dir.display()));
        command.env("PATH", format!("{}/bin:{}", dir.display(), std::env::var("PATH").unwrap()));
        command.env("TMPDIR", dir).env("HOME", dir).env_remove("LONGSHORE_API").stdin(Stdio::null());
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    /// Retries a command until it succeeds, since nodes take a moment to start. Returns its stdout.
    fn retry(&self, line: &str) -> String {
        let output = wait_for(line, || match self.run(line) {
            output if output.status.success() => Ok(output),
            output => Err(format!("{}\n{}", stderr(&output), self.log())),
        });
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// Runs `line` in the background, appending its output to the machine's log.
    fn start(&mut self, line: &str) {
        let log = File::options().create(true).append(true).open(self.dir.path().join("log")).unwrap();
        let child = self.command(line).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        self.started.push(child);
    }

    /// Runs a guide's `sh` blocks, checks the usage in its `console` blocks, and writes its file blocks.
    fn follow_guide(&mut self, guide: &str) {
        self.follow_blocks(&code_blocks(guide));
    }

    fn follow_blocks(&mut self, blocks: &[(String, Vec<String>)]) {
        for (language, lines) in blocks {
            match (language.as_str(), lines[0].strip_prefix("# ")) {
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
    fn execute(&mut self, line: &str) {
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
    fn check_usage(&self, line: &str) {
        let command = line.trim_start_matches("$ ").trim_start_matches("sudo ").split(" <").next().unwrap();
        if command.starts_with("longshore ") {
            let output = self.run(&format!("{command} --help"));
            assert!(output.status.success(), "{line}: {}", stderr(&output));
        }
    }

    /// Starts the cluster from the beginning of the first guide, on which the other guides build.
    fn with_cluster() -> Option<Self> {
        let mut machine = Self::new()?;
        for line in &code_blocks("start/first-cluster.md")[0].1 {
            machine.execute(line);
        }
        machine.retry("longshore node info worker-1");
        Some(machine)
    }

    /// Returns the combined output of all nodes started on this machine.
    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// Kills the node at `index` in `started` and removes it, which shifts the later indexes.
    fn kill(&mut self, index: usize) {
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

#[test]
fn the_guides_for_ci_alerts_offline_sites_and_migration_work_as_written() {
    let Some(mut machine) = Machine::with_cluster() else { return };
    for guide in
        ["guides/ci.md", "guides/one-image.md", "topics/alerts.md", "guides/offline.md", "guides/from-nomad-or-salt.md"]
    {
        machine.follow_guide(guide);
    }
    machine.retry("longshore topic read sales | grep 4.20");
    machine.retry("longshore flow list | grep web");
}

#[test]
fn the_guide_to_replacing_a_machine_works_as_written() {
    if !has_executables(&["psql", "pg_isready", "pg_ctlcluster", "openssl"]) {
        return;
    }
    let Some(mut machine) = Machine::with_cluster() else { return };
    let guide = "guides/replacing-a-machine.md";
    let blocks = code_blocks(guide);
    let replacement = blocks.iter().position(|(_, lines)| lines[0].contains("--replaces")).unwrap();
    machine.follow_blocks(&blocks[..replacement]);
    machine.kill(machine.started.len() - 1);
    machine.follow_blocks(&blocks[replacement..=replacement]);
    machine.retry("longshore node list --where 'site=ulm && state=standby' | grep shop-1");
    assert_eq!(machine.retry("longshore task list -o json"), "[]");
    machine.follow_blocks(&blocks[replacement + 1..]);
    let query = blocks[replacement + 1].1.last().unwrap();
    assert!(machine.retry(query).contains("coffee"));
    std::fs::write(machine.dir.path().join("password.txt"), r"it's $$ a new \ password").unwrap();
    machine.retry("longshore secret put db/password --where site=ulm < password.txt");
    assert!(machine.retry(query).contains("coffee"));
    machine.retry("longshore flow stop db --wait");
}

#[test]
fn the_guide_to_connecting_services_works_as_written() {
    if !has_executables(&["redis-server", "redis-cli"]) {
        return;
    }
    let Some(mut machine) = Machine::new() else { return };
    machine.follow_guide("guides/connecting-services.md");
    machine.retry("longshore service list | grep cache/redis");
}

#[test]
fn the_guide_to_changing_a_fleet_works_as_written() {
    let Some(mut machine) = Machine::new() else { return };
    let blocks = code_blocks("guides/changing-a-fleet.md");
    machine.follow_blocks(&blocks[..1]);
    machine.retry("longshore node list --where 'state=ready && role=worker' | grep -c worker- | grep -x 3");
    machine.follow_blocks(&blocks[1..]);
    let logs = machine.retry("longshore task logs till");
    assert!(logs.contains("till 2 is open"), "{logs}");
    for kind in ["rollout.failed", "rollout.held", "rollout.promoted"] {
        machine.retry(&format!("longshore events --kind {kind} | grep till"));
    }
    let tasks: Value = serde_json::from_str(&machine.retry("longshore task list -o json")).unwrap();
    let is_current = |task: &&Value| task["version"] == 3 && task["outdated_secrets"][0].is_null();
    assert_eq!(tasks.as_array().unwrap().iter().filter(is_current).count(), 3, "{tasks:#}");
}

/// Runs on one machine, without systemd or DNS records. The control node's machine also joins as a worker, in the
/// directory that `init` wrote to. The recovery page is then applied to that cluster.
#[test]
fn the_production_guide_produces_a_cluster_that_the_recovery_page_restores() {
    if !has_executables(&["openssl"]) {
        return;
    }
    let Some(mut machine) = Machine::new() else { return };
    std::fs::write(machine.dir.path().join("hosts"), "127.0.0.1 localhost control-1.example.com\n").unwrap();
    machine.retry("mount --bind hosts /etc/hosts");
    machine.retry("mount -t tmpfs tmpfs /var/lib");
    machine.retry("longshore init etc/longshore --cluster prod");
    machine.follow_guide("guides/production.md");
    machine.retry("longshore config show -c etc/longshore/control.toml | grep control-1.example.com:443");

    let with_certificate = |name: &str, command: &str| {
        let discovery = "LONGSHORE_CLUSTER__DISCOVERY='longshore://127.0.0.1:443;transport=wss'";
        let tls = format!("LONGSHORE_TLS__CERT_FILE=$PWD/{name}.crt LONGSHORE_TLS__KEY_FILE=$PWD/{name}.key");
        format!("env {discovery} {tls} longshore {command} -c etc/longshore/control.toml")
    };
    machine.retry("openssl req -x509 -newkey ed25519 -nodes -subj /CN=ca -keyout ca.key -out ca.crt");
    for (name, command, is_ca) in [("api", "config check", false), ("ca", "config check", true), ("ca", "doctor", true)]
    {
        let message = stderr(&machine.run(&with_certificate(name, command)));
        assert_eq!(message.contains("CA:FALSE"), is_ca, "{name}, {command}: {message}");
    }
    // The guide leaves `--bootstrap` in the service's options.
    let control_service = format!("{} --bootstrap", with_certificate("api", "run"));
    machine.start(&control_service);

    let shared_secret = machine.retry("cat etc/longshore/worker.secret");
    let join = machine.retry(&find_command("guides/production.md", "longshore token create berlin"));
    recovery::start_till_and_save_snapshot(&machine);
    let join = format!("{join} --dir etc/longshore --set timers.reconnect_max=500ms");
    let run = machine.retry(&join);
    assert!(stderr(&machine.run(&join)).contains("has already joined"));
    assert_eq!(machine.retry("cat etc/longshore/worker.secret"), shared_secret);
    machine.start(&run);

    machine.retry(&find_command("guides/production.md", "longshore token create ada"));
    machine.retry(&find_command("guides/production.md", "longshore context add"));
    machine.retry("longshore --context prod node list --where 'site=berlin && state=ready' | grep worker-1");
    let plain = stderr(&machine.run("longshore --api http://127.0.0.1:8138 node list"));
    assert!(plain.contains("write https://"), "{plain}");
    recovery::follow_recovery_page(&mut machine, &control_service);
}

#[test]
fn a_command_waits_for_a_control_node_that_is_starting() {
    let Some(mut machine) = Machine::new() else { return };
    for line in &code_blocks("start/first-cluster.md")[0].1[..2] {
        machine.execute(line);
    }
    // Port 8138 (0x1FCA) is already open while the node checks for an existing cluster.
    machine.retry("grep :1FCA /proc/net/tcp");
    let output = machine.run("longshore token create site --scope join");
    assert!(output.status.success(), "{}", stderr(&output));
}

#[test]
fn the_first_guide_adds_a_second_machine() {
    let (Some(mut first), Some(mut second)) = (Machine::with_cluster(), Machine::new()) else { return };
    first.retry(&format!("ip link add veth0 type veth peer name veth0 netns {}", second.namespace_holder.id()));
    for (machine, address) in [(&first, "10.0.0.1"), (&second, "10.0.0.2")] {
        machine.retry(&format!("ip address add {address}/24 dev veth0"));
        machine.retry("ip link set veth0 up");
    }
    let quoted = |prefix: &str| find_command("start/first-cluster.md", prefix);
    let edit = |script: &str| first.retry(&format!("sed -i '{script}' prod/control.toml"));
    edit(&format!("s|^discovery = .*|{}|", quoted("discovery = ")));
    edit(&format!(r"s|^uri = .*8143.*|{}\n{}|", quoted("uri = "), quoted("advertise = ")));
    first.kill(0);
    first.execute(&quoted("longshore run -c prod/control.toml"));

    let join = first.retry(&quoted("longshore token create"));
    second.retry("mount -t tmpfs tmpfs /var/lib");
    // This is what `init` leaves behind once its unused worker.toml is deleted.
    second.retry("sh -c 'mkdir -p etc/longshore && echo shared > etc/longshore/worker.secret'");
    let run = second.retry(&format!("{join} --dir etc/longshore --name second"));
    assert_eq!(second.retry("cat etc/longshore/worker.secret"), "shared");
    second.start(&run);
    for worker in ["worker-1", "second"] {
        first.retry(&format!("longshore node list --where state=ready | grep {worker}"));
    }
}

/// Returns the first command in a guide that starts with `prefix`, without its prompt and `sudo`.
fn find_command(guide: &str, prefix: &str) -> String {
    let lines = code_blocks(guide).into_iter().flat_map(|(_, lines)| lines);
    let mut commands = lines.map(|line| line.trim_start_matches("$ ").trim_start_matches("sudo ").to_owned());
    commands.find(|command| command.starts_with(prefix)).unwrap()
}

#[test]
fn the_readme_works_as_written() {
    let readme = "../README.md";
    if !has_executables(&["uptime"]) {
        return;
    }
    let Some(mut machine) = Machine::new() else { return };
    machine.start(&find_command(readme, "cargo run -- dev").replace("cargo run --", "longshore"));
    machine.retry("grep 'worker-2: nothing is shared yet' log");
    let lines = code_blocks(readme).into_iter().flat_map(|(_, lines)| lines);
    let commands: Vec<_> = lines.filter_map(|line| line.strip_prefix("target/debug/").map(str::to_owned)).collect();
    assert!(commands.len() >= 3, "{commands:?}");
    for command in &commands {
        machine.execute(command);
    }
    machine.retry("grep 'shared is .good morning' log");

    let Some(mut machine) = Machine::new() else { return };
    let troy = find_command(readme, "cargo build -p longshore-flow");
    machine.start(&format!("longshore {}", troy.split_once("cargo run -- ").unwrap().1));
    machine.retry("longshore kv put apps/lookup/price 42");
    for worker in ["worker-1", "worker-2"] {
        machine.retry(&format!("grep '{worker} .*the price is 42' log"));
    }
}

#[test]
fn the_first_guide_works_as_written_and_cross_origin_requests_are_rejected() {
    let Some(mut machine) = Machine::new() else { return };
    machine.follow_guide("start/first-cluster.md");
    check_cross_origin_requests(&machine);
    machine.retry("longshore flow stop hello --wait");
    check_local_node_discovery(&mut machine);
}

/// Sends the requests that a browser would send for a third-party page, and those that other clients send.
fn check_cross_origin_requests(machine: &Machine) {
    let token = machine.retry("longshore token create ci --scope operate");
    let (api, socket) = ("http://127.0.0.1:8138", "--unix-socket prod/data/control-1/api.sock http://localhost");
    let page = "-H 'Origin: https://evil.example' -H 'Content-Type: text/plain'";
    // DNS rebinding: the page's own host name resolves to this machine.
    let rebound = "-H 'Host: evil.example:8138' -H 'Origin: http://evil.example:8138'";
    let token = format!("-H 'Authorization: Bearer {token}'");
    let balancer = "-H 'Host: api.example.com'";
    let write = r#"/v1/kv/txn -d '{"then":[{"put":"page","value":"x"}]}'"#;
    for (expected, request) in [
        ("403", format!("{page} {api}{write}")),
        ("403", format!("{page} -X POST {api}/v1/cluster/leave")),
        ("401", format!("{rebound} {api}{write}")),
        ("401", format!("-H 'Host: evil.example' {api}/v1/kv")),
        ("403", format!("{token} {page} {api}{write}")),
        // The socket is protected too, because an operator may forward it to a TCP port.
        ("403", format!("{page} {socket}{write}")),
        ("403", format!("{rebound} {socket}/v1/kv")),
        ("404", format!("{socket}/v1/kv/page")),
        ("401", format!("{api}{write}")),
        ("200", format!("{api}/readyz")),
        ("200", format!("{balancer} {api}/readyz")),
        ("200", format!("--http1.0 -H Host: {api}/livez")),
        ("200", format!("{token} {balancer} {api}{write}")),
    ] {
        let status = machine.retry(&format!("curl -s -o response -w '%{{http_code}}' {request}"));
        let response = std::fs::read_to_string(machine.dir.path().join("response")).unwrap_or_default();
        assert_eq!(status, expected, "{request}: {response}");
    }
}

/// Commands find the running local control node, and fail with an explanation if there are several or none.
fn check_local_node_discovery(machine: &mut Machine) {
    let wait_failure = |machine: &Machine, code: i32, message: &str| {
        wait_for(message, || match machine.run("longshore node list") {
            output if output.status.code() == Some(code) && stderr(&output).contains(message) => Ok(()),
            output => Err(format!("{output:?}")),
        });
    };
    machine.start("longshore dev --workers 0 --transport tcp");
    wait_failure(machine, 2, "several clusters");
    let dev = machine.started.len() - 1;
    machine.kill(dev);
    machine.retry("longshore node show control-1");
    machine.kill(0);
    wait_failure(machine, 6, "/run/longshore");
    machine.start("longshore run -c prod/control.toml");
    machine.retry("longshore node show control-1");
}
