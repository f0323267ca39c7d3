//! Under default settings, no app moves another's offsets, no retention drops records unasked, and the quotas fit.

use crate::harness::apps::{wait_logs, write};
use crate::harness::http::call;
use crate::harness::process::{Cli, Process, stderr, wait_for};
use crate::harness::single::SingleNode;
use crate::harness::workers::start_with_two_workers;
use longshore_testkit::has_root;
use std::fs;

const MIB: u64 = 1 << 20;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Starts an app that declares the topic `sales`, and returns the path of its task's socket.
fn start_app(single: &SingleNode, name: &str) -> String {
    let (cli, dir) = (single.cli(), single.dir.path().join(name));
    write(&dir, name, "#!/bin/sh\necho \"socket=$LONGSHORE_SOCKET\"\nexec sleep 300\n");
    fs::write(dir.join("app.toml"), fs::read_to_string(dir.join("app.toml")).unwrap() + "topics = ['sales']\n")
        .unwrap();
    cli.text(&["app", "deploy", dir.to_str().unwrap()]);
    cli.text(&["flow", "start", name, "--where", "name=w1", "--min-ready=1s"]);
    wait_logs(&cli, &[name], "socket=");
    cli.text(&["task", "logs", name]).split("socket=").nth(1).unwrap().lines().next().unwrap().to_owned()
}

/// Commits for a group by both routes, and returns the status on which they agree.
fn commit(socket: &str, group: &str) -> u16 {
    let offsets = br#"{"offsets": [{"offset": 1}]}"#;
    let direct = call(socket, "PUT", &format!("/v1/topics/sales/groups/{group}"), offsets).unwrap().status;
    let txn = format!(r#"{{"then": [{{"commit": "sales", "group": "{group}", "offset": 1}}]}}"#);
    assert_eq!(call(socket, "POST", "/v1/kv/txn", txn.as_bytes()).unwrap().status, direct);
    direct
}

#[test]
fn a_task_commits_only_for_the_groups_of_its_app() {
    let (single, _workers) = start_with_two_workers(("LONGSHORE_LOG", "info"));
    let cli = single.cli();
    for line in ["create sales", "append sales a", "commit sales audit start", "commit sales office start"] {
        cli.text(&words(&format!("topic {line}")));
    }
    let [office, till] = ["office", "till"].map(|name| start_app(&single, name));
    let both = |group| [commit(&office, group), commit(&till, group)];
    assert_eq!(["billing", "office", "audit"].map(both), [[200, 403], [200, 403], [403, 403]]);

    assert_eq!(cli.run(&words("topic assign sales billing typo")).status.code(), Some(3));
    cli.text(&words("topic assign sales billing till"));
    cli.text(&words("topic assign sales audit office"));
    assert_eq!(["billing", "audit"].map(both), [[403, 200], [200, 403]]);
}

#[test]
fn a_retention_that_drops_records_needs_purge() {
    let single = SingleNode::start();
    let cli = single.cli();
    for line in ["create sales", "append sales a", "append sales b", "append sales c", "commit sales g 1"] {
        wait_for("the command", || cli.try_json(&words(&format!("topic {line}"))));
    }
    let file = single.dir.path().join("fleet.toml");
    let apply = |keep: &str, flags: &[&str]| {
        fs::write(&file, format!("[topics.another]\n[topics.sales]\nkeep = '{keep}'\n")).unwrap();
        cli.run(&[&["apply", "-f", file.to_str().unwrap()], flags].concat())
    };
    for keep in ["2", "30B", "1h", "consumed"] {
        for refused in [cli.run(&["topic", "update", "sales", "--keep", keep]), apply(keep, &[])] {
            assert!(refused.status.code() == Some(4) && stderr(&refused).contains("--purge"), "{keep}: {refused:?}");
        }
    }
    let planned = apply("2", &["--dry-run"]);
    assert!(planned.status.success() && format!("{planned:?}").contains("needs --purge: topic 'sales'"), "{planned:?}");
    assert!(cli.get("/v1/topics/another").is_err(), "a refused file changes nothing");
    for keep in ["3", "1MiB", "7d", "all"] {
        cli.text(&["topic", "update", "sales", "--keep", keep]);
    }
    assert_eq!(cli.json(&words("topic show sales"))["records"], 3);
    cli.text(&words("topic update sales --keep 2 --purge"));
    assert!(apply("2", &[]).status.success());
    assert_eq!(cli.json(&words("topic show sales"))["records"], 2);
}

fn wait_quotas(cli: &Cli, is_expected: impl Fn([u64; 2]) -> bool) {
    wait_for("the quotas", || {
        let quota = |command| Ok::<_, String>(cli.try_json(&[command, "quota"])?["quota"].as_u64().unwrap() / MIB);
        let quotas = [quota("cluster")?, quota("topic")?];
        if is_expected(quotas) { Ok(()) } else { Err(format!("{quotas:?}")) }
    });
}

#[test]
fn default_quotas_follow_the_memory_and_the_disk_of_the_voters() {
    if !has_root() {
        return;
    }
    let mut single = SingleNode::start();
    let cli = single.cli();
    let [meminfo, config] = ["meminfo", "control-1.toml"].map(|name| single.dir.path().join(name));
    let mut restart_with = |mib: u64| {
        single.control.kill();
        fs::write(&meminfo, format!("MemTotal: {} kB\n", mib * 1024)).unwrap();
        let script = "mount --bind \"$0\" /proc/meminfo && exec \"$@\"";
        let wrapper = ["unshare", "--mount", "sh", "-c", script, meminfo.to_str().unwrap()];
        single.control = Process::new("control-1", config.clone()).wrapped(&wrapper);
        single.control.start(&[]);
    };
    restart_with(1024);
    // Other tests use the same disk.
    let disk = rustix::fs::statvfs(meminfo.parent().unwrap()).unwrap();
    let free_mib = disk.f_bavail * disk.f_frsize / MIB;
    wait_quotas(&cli, |[keys, topics]| keys == 448 && (free_mib / 4..free_mib).contains(&topics));
    cli.text(&words("topic quota 300MiB"));
    restart_with(2048);
    wait_quotas(&cli, |quotas| quotas == [960, 300]);
}
