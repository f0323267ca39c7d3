//! Copies of one image join at their first boot, and wait for their admission.

use crate::harness::apps;
use crate::harness::http::call;
use crate::harness::process::{Cli, Process, stderr, wait_feature_level, wait_for};
use crate::harness::scale;
use crate::harness::secrets::{files_with, put};
use crate::harness::single::{SingleNode, TCP_PORT};
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};

const SECRET: &str = "PAY-4711";
const TILL: &str = r#"name = "till"
runtime = "exec"
[flows.main]
entry = ["/bin/sh", "-c", "echo \"$LONGSHORE_NODE=$NAME sells\"; exec sleep 600"]
secrets = ["pay"]
env = { PAY = "{{ secrets.pay }}", NAME = "{{ node.name }}" }
"#;

/// A cluster that runs a till with a secret on every worker.
fn head_office() -> (SingleNode, Cli) {
    let office = SingleNode::start();
    let cli = office.cli();
    wait_feature_level(&cli);
    let app = office.dir.path().join("till");
    fs::create_dir(&app).unwrap();
    fs::write(app.join("app.toml"), TILL).unwrap();
    put(&cli, &["till/pay"], SECRET);
    cli.text(&["app", "deploy", app.to_str().unwrap()]);
    cli.text(&["flow", "start", "till"]);
    (office, cli)
}

fn create_token(cli: &Cli, name: &str, uses: usize) -> String {
    let created = cli.json(&["token", "create", name, "--scope", "join", "--hold", "--uses", &uses.to_string()]);
    created["token"].as_str().unwrap().to_owned()
}

/// Runs `join` for the machine in `dir`, which pins the control node's certificate.
fn join(office: &SingleNode, dir: &str, arguments: &[&str]) -> Output {
    let pin = format!("tls.pin_file={}", office.dir.path().join("pin.crt").display());
    let _ = fs::copy(office.dir.path().join("data/tls.crt"), office.dir.path().join("pin.crt"));
    let dir = office.dir.path().join(dir);
    let options = ["--dir", dir.to_str().unwrap(), "--set", &pin, "--set", "tls.verify=pin"];
    office.cli().run(&[&["join", &office.wss_uri()], &options[..], arguments].concat())
}

fn make_image(office: &SingleNode, token: &str, reconnect_max: &str) {
    let timer = format!("timers.reconnect_max={reconnect_max}");
    let output =
        join(office, "image", &["--at-boot", "--token", token, "--name", "{{ 'raspberry' ~ 'pi' }}", "--set", &timer]);
    assert!(output.status.success(), "{}", stderr(&output));
}

/// Copies the image to `dir`, and starts that copy.
fn boot(office: &SingleNode, dir: &str) -> Process {
    let root = office.dir.path();
    assert!(Command::new("cp").arg("-a").arg(root.join("image")).arg(root.join(dir)).status().unwrap().success());
    let mut machine = Process::new(dir, root.join(dir).join("worker.toml"));
    machine.start(&[]);
    machine
}

fn node_id(office: &SingleNode, dir: &str) -> String {
    let file: PathBuf = office.dir.path().join(dir).join("data/node-id");
    wait_for("the node id", || fs::read_to_string(&file).map_err(|error| error.to_string())).trim().to_owned()
}

fn wait_waiting(cli: &Cli, reason: &str, count: usize) -> Vec<Value> {
    wait_for(&format!("{count} workers to wait as {reason}"), || {
        let all = cli.try_json(&["node", "waiting"])?;
        let waiting = Vec::from_iter(all.as_array().unwrap().iter().filter(|it| it["reason"] == reason).cloned());
        if waiting.len() == count { Ok(waiting) } else { Err(format!("{} wait", waiting.len())) }
    })
}

fn wait_state(cli: &Cli, name: &str, state: &str) -> Value {
    wait_for(&format!("{name} to be {state}"), || {
        let node = cli.get(&format!("/v1/nodes/{name}"))?;
        if node["state"] == state { Ok(node) } else { Err(node.to_string()) }
    })
}

fn assert_fails(output: &Output, code: i32, part: &str) {
    assert!(output.status.code() == Some(code) && stderr(output).contains(part), "{part}: {output:?}");
}

#[test]
fn copies_boot_without_a_network_and_get_no_secret_until_a_script_admits_them() {
    let count = scale::scaled(3, 200);
    let (mut office, cli) = head_office();
    let token = create_token(&cli, "image", count);
    office.control.kill();
    make_image(&office, &token, if count > 3 { "10s" } else { "300ms" });
    let dirs = Vec::from_iter((0..count).map(|number| format!("copy-{number}")));
    let machines = Vec::from_iter(dirs.iter().map(|dir| boot(&office, dir)));
    for machine in &machines {
        machine.wait_log(&["cannot join the cluster yet"]);
    }
    let files = |dir: &str| fs::read_dir(office.dir.path().join(dir)).unwrap().flatten().map(|entry| entry.file_name());
    assert!(files("copy-0").all(|name| !name.to_string_lossy().contains("secret")), "it could not be copied now");

    office.control.start(&[]);
    let waiting = wait_waiting(&cli, "held", count);
    assert!(waiting.iter().all(|worker| worker["name"] == "raspberrypi"));
    assert!(stderr(&cli.run(&["node", "admit", "--all"])).contains("--all skips held"));
    assert_fails(&cli.run(&["node", "admit", "raspberrypi"]), 4, "specify the node id");
    assert_fails(&cli.run(&["node", "remove", "raspberrypi", "--revoke"]), 4, "give one of their ids");
    assert_eq!(wait_waiting(&cli, "held", count).len(), cli.json(&["node", "waiting"]).as_array().unwrap().len());
    assert_eq!(cli.json(&["node", "list"]).as_array().unwrap().len(), 1, "only the control node is a member");
    for dir in &dirs {
        let dir = office.dir.path().join(dir);
        assert!(files_with(&dir, SECRET.as_bytes()).is_empty() && files_with(&dir, token.as_bytes()).is_empty());
    }

    for (number, worker) in waiting.iter().enumerate() {
        let (name, site) = (format!("shop-{number}"), format!("site=s{number}"));
        cli.text(&["node", "admit", worker["id"].as_str().unwrap(), "--name", &name, "--label", &site]);
    }
    for number in 0..count {
        let name = format!("shop-{number}");
        assert_eq!(wait_state(&cli, &name, "ready")["labels"], format!("site=s{number}"));
        apps::wait_logs(&cli, &["till", "--where", &format!("name={name}")], &format!("{name}={name} sells"));
    }
    assert_eq!(cli.json(&["node", "waiting"]), serde_json::json!([]));
}

#[test]
fn spare_replaces_a_machine_in_strict_mode_and_both_survive_a_restore() {
    let (mut office, cli) = head_office();
    cli.text(&["cluster", "strict", "on"]);
    make_image(&office, &create_token(&cli, "image", 9), "300ms");
    let (mut old, _spare, mut shelved) = (boot(&office, "old"), boot(&office, "spare"), boot(&office, "shelved"));
    wait_waiting(&cli, "held", 3);
    shelved.kill();
    let (old_id, spare_id) = (node_id(&office, "old"), node_id(&office, "spare"));
    cli.text(&["node", "admit", &old_id, "--name", "ulm", "--label", "site=ulm"]);
    wait_state(&cli, "ulm", "ready");
    assert_fails(&cli.run(&["node", "admit", &spare_id, "--name", "ULM"]), 4, "another node is named");
    assert_fails(&cli.run(&["node", "admit", &spare_id, "--name", "a b"]), 4, "1 to 64 characters");
    assert_fails(&cli.run(&["node", "admit", &spare_id, "--replaces", "ulm"]), 4, "it is connected");
    old.kill();
    wait_state(&cli, "ulm", "not_connected");
    let snapshot = office.dir.path().join("before.snap");
    cli.text(&["snapshot", "save", snapshot.to_str().unwrap()]);

    let shelved_id = node_id(&office, "shelved");
    let admit_shelved = cli.run(&["node", "admit", &shelved_id, "--replaces", "ulm", "--wait", "--timeout", "5s"]);
    assert_fails(&admit_shelved, 5, "is admitted, but has not connected yet");
    cli.text(&["node", "admit", &spare_id, "--replaces", "ulm"]);
    let node = wait_state(&cli, "ulm", "standby");
    assert_eq!((&node["id"], &node["labels"]), (&spare_id.as_str().into(), &"site=ulm".into()));
    shelved.start(&[]);
    let _late = boot(&office, "late");
    wait_waiting(&cli, "held", 2);

    let data = office.dir.path().join("restored");
    office.control.kill();
    cli.text(&["snapshot", "restore", snapshot.to_str().unwrap(), "--data", data.to_str().unwrap()]);
    for file in ["tls.crt", "tls.key"] {
        fs::copy(office.dir.path().join("data").join(file), data.join(file)).unwrap();
    }
    office.restart_on(&data);
    let cli = office.cli();
    assert_eq!(wait_waiting(&cli, "unknown_secret", 1)[0]["name"], "ulm");
    wait_waiting(&cli, "held", 2);
    assert_eq!(cli.json(&["node", "admit", "--all"])["admitted"].as_array().unwrap().len(), 1);
    let node = wait_state(&cli, "ulm", "standby");
    assert_eq!((&node["id"], &node["labels"]), (&spare_id.as_str().into(), &"site=ulm".into()));
    cli.text(&["node", "admit", &node_id(&office, "late"), "--name", "bonn"]);
    wait_state(&cli, "bonn", "ready");
}

#[test]
fn replacement_by_a_spare_that_never_connects_can_be_cancelled() {
    let (office, cli) = head_office();
    make_image(&office, &create_token(&cli, "image", 2), "300ms");
    let (mut old, mut spare) = (boot(&office, "old"), boot(&office, "spare"));
    wait_waiting(&cli, "held", 2);
    spare.kill();
    let (old_id, spare_id) = (node_id(&office, "old"), node_id(&office, "spare"));
    cli.text(&["node", "admit", &old_id, "--name", "ulm"]);
    wait_state(&cli, "ulm", "ready");
    old.kill();
    wait_state(&cli, "ulm", "not_connected");
    cli.text(&["node", "admit", &spare_id, "--replaces", "ulm"]);
    old.start(&[]);
    wait_waiting(&cli, "replaced", 1);
    // A restart skips the delay between its attempts.
    old.kill();
    cli.text(&["node", "remove", &spare_id]);
    old.start(&[]);
    spare.start(&[]);
    assert_eq!(wait_state(&cli, "ulm", "ready")["id"], old_id);
    assert_eq!(wait_waiting(&cli, "held", 1)[0]["id"], spare_id);
}

#[test]
fn bad_images_and_unwanted_machines_are_refused_with_a_reason() {
    let (office, cli) = head_office();
    let token = create_token(&cli, "image", 1);
    let dir = office.dir.path().join("image");
    let tcp = format!("longshore://{}:{TCP_PORT};transport=tcp;tls_verify=system", office.subnet.host(1));
    for uri in [office.wss_uri(), tcp] {
        let output = cli.run(&["join", &uri, "--at-boot", "--token", &token, "--dir", dir.to_str().unwrap()]);
        assert_fails(&output, 2, "requires a verified certificate");
    }
    for name in ["{{ uuid }}", "shop-{mac}"] {
        assert_fails(&join(&office, "image", &["--at-boot", "--token", &token, "--name", name]), 2, "--name: ");
    }
    for mistyped in [&token[..token.len() - 1], &format!("{token}.")] {
        assert_fails(&join(&office, "image", &["--at-boot", "--token", mistyped]), 2, "copy it again");
    }
    assert_fails(
        &join(&office, "image", &["--at-boot", "--token", &token, "--labels", "gpu"]),
        2,
        "cannot label itself",
    );
    let open = cli.json(&["token", "create", "open", "--scope", "join"])["token"].as_str().unwrap().to_owned();
    assert_fails(&join(&office, "image", &["--at-boot", "--token", &open]), 2, "--hold, or add --force");
    assert!(join(&office, "open", &["--at-boot", "--force", "--token", &open]).status.success());
    assert!(files_with(&dir, token.as_bytes()).is_empty());
    assert_fails(&cli.run(&["token", "create", "ci", "--scope", "read", "--hold"]), 2, "scope join");

    make_image(&office, &token, "300ms");
    let mut first = boot(&office, "first");
    wait_waiting(&cli, "held", 1);
    boot(&office, "second").wait_log(&["cannot join the cluster yet", "has no uses left"]);
    office.control.wait_log(&["a machine has failed to join", "has no uses left"]);
    assert_fails(&join(&office, "first", &["--at-boot", "--token", &token]), 4, "already a worker");
    assert!(stderr(&join(&office, "first", &["--token", &token])).contains("has already joined"));

    // A removal makes the machine wait again, which is how a mistyped name is corrected.
    cli.text(&["node", "admit", "raspberrypi", "--name", "uml"]);
    for (name, next) in [("uml", Some("ulm")), ("ulm", None)] {
        wait_state(&cli, name, "ready");
        first.terminate();
        wait_for("the removal", || cli.try_json(&["node", "remove", name, "--force"]));
        first.start(&[]);
        wait_waiting(&cli, "removed", 1);
        if let Some(next) = next {
            cli.text(&["node", "admit", name, "--name", next]);
        }
    }

    let removed = cli.json(&["node", "remove", "ulm", "--revoke"]);
    assert_eq!(removed["revoked_credentials"].as_array().unwrap().len(), 1);
    first.wait_log(&["revoked"]);
    assert_eq!(cli.json(&["node", "waiting"]), serde_json::json!([]));
}

#[test]
fn a_spare_waits_for_admission_although_its_token_has_expired_long_ago() {
    let (office, cli) = head_office();
    let create = |name: &str, options: &[&str]| {
        let created = cli.json(&[&["token", "create", name, "--scope", "join", "--expires", "1s"], options].concat());
        wait_for("the token to expire", || {
            let tokens = cli.get("/v1/tokens")?;
            let has_expired = |token: &Value| token["name"] == name && token["expired"] == true;
            if tokens.as_array().unwrap().iter().any(has_expired) { Ok(()) } else { Err(tokens.to_string()) }
        });
        created["token"].as_str().unwrap().to_owned()
    };
    make_image(&office, &create("image", &["--hold"]), "500ms");
    for number in 0..101 {
        let body = format!(r#"{{"name": "ci-{number}", "scope": "read", "expires_in_ms": 1}}"#);
        assert!(call(office.socket(), "POST", "/v1/tokens", body.as_bytes()).unwrap().status < 300);
    }
    assert!(stderr(&join(&office, "plain", &["--token", &create("plain", &[])])).contains("has expired"));
    let _spare = boot(&office, "spare");
    wait_waiting(&cli, "held", 1);
    cli.text(&["node", "admit", "raspberrypi", "--name", "ulm"]);
    wait_state(&cli, "ulm", "ready");
}
