//! Saved contexts: failover over HTTPS, and the precedence of API addresses and tokens.

use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::process::{longshore, stderr, wait_for};
use crate::harness::single::SingleNode;
use rustix::process::{Pid, Signal, kill_process};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

/// A simulated CLI user. Commands run with a clean environment, and with this path as home and working directory.
struct User<'a>(&'a Path);

impl User<'_> {
    /// Builds a `longshore` command whose arguments are the space-separated words of `line`.
    fn command(&self, line: &str) -> Command {
        let mut command = longshore(&Vec::from_iter(line.split(' ')));
        command.current_dir(self.0).env_clear().env("HOME", self.0).stdin(Stdio::null());
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    fn run_ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {}", stderr(&output));
        String::from_utf8(output.stdout).unwrap()
    }

    fn assert_fails(&self, line: &str, code: i32, expected_message: &str) {
        let output = self.run(line);
        assert!(output.status.code() == Some(code) && stderr(&output).contains(expected_message), "{line}: {output:?}");
    }
}

/// Terminates the child process when dropped.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        let _ = self.0.wait();
    }
}

#[test]
fn a_context_fails_over_between_control_nodes() {
    let mut cluster = Cluster::prepare(0, Reachability::All);
    cluster.controls = cluster.controls.drain(..).map(|node| node.with_env("LONGSHORE_API__TLS", "on")).collect();
    cluster.start_controls();
    let home = cluster.dir.path().to_owned();
    std::fs::write(home.join("token"), cluster.cli(0).text(&["token", "create", "ada", "--scope", "admin"])).unwrap();
    let user = User(&home);
    let api = [1, 2, 3].map(|host| format!("https://{}:8138", cluster.subnet.host(host)));

    let direct = format!("--api {} --token-file token node list", api[0]);
    user.assert_fails(&direct, 6, "SSL_CERT_FILE");
    user.assert_fails(&direct, 6, ":8138: the certificate is not trusted; get");
    assert!(user.command(&direct).env("SSL_CERT_FILE", "control-1/tls.crt").output().unwrap().status.success());
    let add = format!("context add prod --api {} --token-file token", api.join(" "));
    user.run_ok(&format!("{add} --ca-file control-1/tls.crt"));
    user.assert_fails(&format!("--context prod --api {} node list", api[1]), 6, "--replace … --ca-file");
    let certificates = [1, 2, 3].map(|node| format!("--ca-file control-{node}/tls.crt")).join(" ");
    user.run_ok(&format!("{add} {certificates} --replace"));
    std::fs::remove_file(home.join("token")).unwrap();
    user.run_ok("context use prod");
    user.run_ok("kv put a 1");
    user.assert_fails("cluster leave", 2, "exactly one API address");

    cluster.controls[0].suspend();
    user.run_ok("kv put a 2");
    cluster.controls[0].kill();
    assert_eq!(user.run_ok("kv get a"), "2");
    cluster.controls[1].kill();
    user.run_ok("node list --local");
    cluster.controls[2].kill();
    user.assert_fails("node list", 6, "no control node of the context 'prod'");
}

#[test]
fn flags_variables_and_dev_take_precedence_over_the_current_context() {
    let single = SingleNode::start();
    let user = User(single.dir.path());
    let home = single.dir.path();
    let token = wait_for("a token", || single.cli().try_json(&["token", "create", "ada", "--scope", "admin"]));
    let token = token["token"].as_str().unwrap();
    let api = format!("http://{}:8138", single.subnet.host(1));
    std::fs::write(home.join("token"), format!("\u{feff}{token}\r\n")).unwrap();
    std::fs::write(home.join("wrong"), "lst_wrong").unwrap();
    let add = format!("context add prod --api {api} --token-file token");
    user.run_ok(&add);
    user.assert_fails(&add, 4, "--replace");
    user.assert_fails(&add.replace("prod", "../prod"), 2, "context");
    user.assert_fails("context add plain --api http://cluster.test --token-file token", 2, "plain HTTP");
    user.assert_fails(&format!("{add} --replace --ca-file token"), 2, "no valid PEM certificate");
    user.assert_fails("context use stage", 3, "no context 'stage'");
    user.run_ok("--context prod kv put place prod");
    user.run_ok("context use prod");
    let listed = user.run_ok("context list -o json");
    assert!(listed.contains(&api) && listed.contains(r#""current": true"#) && !listed.contains(token), "{listed}");
    let saved = home.join(".longshore/contexts/prod.toml").metadata().unwrap();
    assert_eq!(saved.permissions().mode() & 0o777, 0o600);

    user.assert_fails(&format!("--api {api} kv get place"), 7, "requires a token");
    assert_eq!(user.command("kv get place").env("LONGSHORE_API", &api).output().unwrap().status.code(), Some(7));
    user.assert_fails("--token-file wrong kv get place", 7, "token is unknown");
    // An unset shell variable must not select the current context or its token.
    user.assert_fails("--api= kv put place lost", 2, "is empty");
    for variable in ["LONGSHORE_API", "LONGSHORE_TOKEN"] {
        assert_eq!(user.command("kv put place lost").env(variable, "").output().unwrap().status.code(), Some(2));
    }
    user.assert_fails(
        &format!("--context prod --api {} kv get place", single.cli().api),
        2,
        "not an address of the context",
    );

    let dev = ChildGuard(user.command("dev --workers 1").stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    wait_for("commands to go to dev", || {
        let output = user.run("kv get place");
        let is_dev = output.status.code() == Some(3) && stderr(&output).contains("add --context prod");
        if is_dev { Ok(()) } else { Err(format!("{output:?}")) }
    });
    assert_eq!(user.run_ok("--context prod kv get place"), "prod");
    drop(dev);
    user.assert_fails("kv put place dev", 2, "longshore context use prod");
    user.run_ok("context use prod");
    assert_eq!(user.run_ok("kv get place"), "prod");

    std::fs::write(home.join(".longshore/contexts/cut.toml"), "api = [").unwrap();
    user.assert_fails("context list", 1, "cut.toml, line 1");
    assert!(String::from_utf8_lossy(&user.run("context list").stdout).contains(&api));
    user.run_ok("context remove cut");

    user.run_ok("context remove prod");
    assert_eq!(user.run_ok("context list -o json").trim(), "[]");
    assert!(!home.join(".longshore/contexts/current").exists());
}
