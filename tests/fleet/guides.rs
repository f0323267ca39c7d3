//! Runs the guides' commands as they are written.

mod backups;
mod compose;
mod database;
mod git;
mod maintenance;
mod monitoring;
mod recovery;

use crate::harness::guides::{Machine, code_blocks, find_command};
use crate::harness::process::stderr;
use longshore_testkit::has_executables;
use serde_json::Value;

#[test]
fn the_guides_for_ci_alerts_offline_sites_and_migration_work_as_written() {
    let Some(mut machine) = Machine::with_cluster() else { return };
    for guide in [
        "guides/ci.md#deploying-from-a-pipeline",
        "guides/one-image.md",
        "topics/alerts.md",
        "guides/running-shops.md#a-site-that-is-offline",
        "guides/from-nomad-or-salt.md",
    ] {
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
    let guide = "guides/running-shops.md#replacing-a-machine";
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
    machine.follow_guide("topics/services.md");
    machine.retry("longshore service list | grep cache/redis");
}

#[test]
fn the_guide_to_changing_a_fleet_works_as_written() {
    let Some(mut machine) = Machine::new() else { return };
    let blocks = code_blocks("guides/changing-a-fleet.md#rolling-out-changes");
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

/// Runs the first control node, without systemd or DNS records. Its machine also joins as a worker. The recovery page
/// is then applied to that cluster.
#[test]
fn the_production_guide_produces_a_cluster_that_the_recovery_page_restores() {
    if !has_executables(&["openssl", "restic"]) {
        return;
    }
    let Some(mut machine) = Machine::new() else { return };
    std::fs::write(machine.dir.path().join("hosts"), "127.0.0.1 localhost control-1.example.com\n").unwrap();
    machine.retry("mount --bind hosts /etc/hosts");
    machine.retry("mount -t tmpfs tmpfs /var/lib");
    machine.follow_guide("guides/production.md#setting-up-the-cluster");
    machine.retry(&find_command("guides/production.md", "longshore init"));
    machine.retry("sh -c 'mkdir -p etc && cp -a prod/control-1 etc/longshore'");
    machine.retry("longshore config show -c etc/longshore/control.toml | grep control-1.example.com:443");

    let with_env = |variables: &str, command: &str| {
        let discovery = "LONGSHORE_CLUSTER__DISCOVERY='longshore://127.0.0.1:443;transport=wss'";
        format!("env {discovery} {variables} longshore {command} -c etc/longshore/control.toml")
    };
    let serve_ca = "LONGSHORE_TLS__CERT_FILE=$PWD/prod/ca.pem LONGSHORE_TLS__KEY_FILE=$PWD/prod/ca.key";
    for (variables, command) in [("", "config check"), (serve_ca, "config check"), (serve_ca, "doctor")] {
        let message = stderr(&machine.run(&with_env(variables, command)));
        assert_eq!(message.contains("CA:FALSE"), variables == serve_ca, "{variables} {command}: {message}");
    }
    // The guide leaves `--bootstrap` in the service's options.
    let control_service = with_env("LONGSHORE_SNAPSHOTS__EVERY=1s LONGSHORE_SNAPSHOTS__KEEP=1000", "run --bootstrap");
    machine.start(&control_service);

    let join = machine.retry(&find_command("guides/production.md", "longshore token create berlin"));
    recovery::start_till_and_save_snapshot(&machine);
    let join = format!("{join} --dir etc/longshore --name worker-1 --set timers.reconnect_max=500ms");
    let run = machine.retry(&join);
    assert!(stderr(&machine.run(&join)).contains("has already joined"));
    machine.start(&run);

    machine.retry(&find_command("guides/production.md", "longshore token create ada"));
    machine.retry(&find_command("guides/production.md", "longshore context add"));
    machine.retry("longshore --context prod node list --where 'site=berlin && state=ready' | grep worker-1");
    let plain = stderr(&machine.run("longshore --api http://127.0.0.1:8138 node list"));
    assert!(plain.contains("write https://"), "{plain}");

    // A machine that knows only the CA accepts the renewed certificate.
    let serial = "sh -c 'openssl s_client -connect 127.0.0.1:8138 2>/dev/null | openssl x509 -noout -serial'";
    let old_serial = machine.retry(serial);
    machine.retry(&find_command("guides/production.md", "openssl req -x509 -CA"));
    machine.retry("cp prod/control-1/api.crt etc/longshore");
    machine.retry(&format!("{serial} | grep -v {old_serial}"));
    machine.retry("longshore --context prod node list");
    recovery::follow_recovery_page(&mut machine, &control_service);
}

#[test]
fn joining_in_the_directory_of_init_keeps_the_shared_secret() {
    let Some(mut machine) = Machine::new() else { return };
    machine.retry("longshore init prod --iterations 4096");
    machine.start("longshore run -c prod/control.toml --bootstrap");
    let shared_secret = machine.retry("cat prod/worker.secret");
    let join = machine.retry("longshore token create berlin --scope join --label site=berlin") + " --dir prod";
    let run = machine.retry(&join);
    assert!(stderr(&machine.run(&join)).contains("has already joined"));
    assert_eq!(machine.retry("cat prod/worker.secret"), shared_secret);
    machine.start(&run);
    machine.retry("longshore node list --where 'site=berlin && state=ready' | grep worker-1");
}

#[test]
fn a_self_signed_certificate_is_renewed_for_machines_that_trust_it() {
    if !has_executables(&["openssl"]) {
        return;
    }
    let Some(mut machine) = Machine::new() else { return };
    let extensions = "-addext basicConstraints=critical,CA:FALSE -addext subjectAltName=IP:127.0.0.1";
    machine.retry(&format!(
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=prod -keyout api.key -out old.crt {extensions}"
    ));
    machine.retry("cp old.crt api.crt");
    machine.retry(&find_command("reference/configuration.md", "openssl x509"));
    assert!(!machine.run("cmp api.crt old.crt").status.success());
    machine.retry("longshore init prod --cluster prod");
    let tls = "LONGSHORE_API__TLS=on LONGSHORE_TLS__CERT_FILE=$PWD/api.crt LONGSHORE_TLS__KEY_FILE=$PWD/api.key";
    machine.start(&format!("env {tls} longshore run -c prod/control.toml --bootstrap"));
    let token = machine.retry("longshore token create image --scope join --hold | grep -o 'lsj_[^ ]*'");
    machine.retry(&format!(
        "longshore join 'longshore://127.0.0.1:8143;transport=wss' --ca-file old.crt --dir spare --token {token}"
    ));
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
