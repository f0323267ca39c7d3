//! Which commands run a failed job with the restart policy `never` again.

use crate::harness::apps;
use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::join::{create_token, join, start, wait_state};
use crate::harness::process::{BINARY, Cli, stderr, wait_for};
use crate::harness::secrets;
use std::process::Command;

/// Prints the secret values of all its runs so far.
const SCRIPT: &str =
    "#!/bin/sh\ncd \"$LONGSHORE_DATA\"\nprintf %s \"$KEY\" >> runs\necho \"runs=$(cat runs).\"\nexit 3\n";
const APP_TOML: &str = r#"[flows.main]
entry = ["./run.sh"]
restart.policy = "never"
secrets = ["key"]
env.KEY = "{{ secrets.key }}"
"#;

fn wait_failed(cli: &Cli, runs: &str) {
    apps::wait_logs(cli, &["job"], &format!("runs={runs}."));
    wait_for("the job to fail", || {
        let tasks = cli.get("/v1/tasks")?;
        if tasks[0]["state"] == "failed" { Ok(()) } else { Err(tasks.to_string()) }
    });
}

#[test]
fn failed_job_runs_again_only_after_a_put_or_a_forced_drain() {
    let mut cluster = Cluster::prepare(0, Reachability::All);
    cluster.controls[0].start(&["--bootstrap"]);
    let cli = cluster.cli(0);
    let line = create_token(&cluster, &["sites", "--label", "site=a"]);
    let _worker = start(&cluster, &join(&cluster, &line, "shop"), "shop");
    wait_state(&cluster, "shop", "ready");
    let app = cluster.dir.path().join("job");
    apps::write(&app, "job", SCRIPT);
    std::fs::write(app.join("app.toml"), APP_TOML).unwrap();
    let put = |site: &str, value: &str| secrets::put(&cli, &["job/key", "--where", site], value);
    put("site=a", "a");
    put("site=b", "b");
    cli.text(&["app", "deploy", app.to_str().unwrap()]);
    cli.text(&["flow", "start", "job", "--where", "site"]);
    wait_failed(&cli, "a");

    for label in ["site=b", "site-", "site=b"] {
        cli.text(&["node", "label", "shop", label]);
        assert_eq!(cli.json(&["task", "list"])[0]["state"], "failed", "{label}");
    }
    put("site=b", "c");
    wait_failed(&cli, "ac");

    let refused = cli.run(&["node", "drain", "shop"]);
    assert!(refused.status.code() == Some(4) && stderr(&refused).contains("will run again"), "{refused:?}");
    assert_eq!(cli.json(&["node", "show", "shop"])["wanted"], "ready");
    cli.text(&["node", "drain", "shop", "--force"]);
    cli.text(&["node", "ready", "shop"]);
    wait_failed(&cli, "acc");
    let socket = cluster.dir.path().join("shop/data/s/worker.sock");
    let note = stderr(&Command::new(BINARY).args(["drain", "--socket"]).arg(socket).output().unwrap());
    assert!(note.contains("stay stopped") && note.contains("job-"), "{note}");
    cli.text(&["node", "ready", "shop"]);
    wait_state(&cluster, "shop", "ready");
    assert_eq!(cli.json(&["task", "list"])[0]["state"], "stopped");
}
