//! Placement by site and by size, through `apply` and the `flow` commands.

use crate::harness::cluster::Cluster;
use crate::harness::flows::{check_instance, run, tasks, write_app};
use crate::harness::process::{Cli, stderr, wait_for};
use std::fs;

const SCRIPT: &str = "#!/bin/sh\nexec sleep 600\n";

#[test]
fn each_site_gets_a_task_that_fits_and_pending_sites_are_explained() {
    let mut cluster = Cluster::start_single(2);
    let cli = cluster.cli(0);
    cli.text(&["app", "deploy", &write_app(&cluster, "huge", SCRIPT, "reserve.memory = '100TiB'\n")]);
    assert!(run(&cli, "flow start huge --per site", 2).contains("--on 1 --per site"));
    run(&cli, "flow start huge --on 1 --per site", 0);
    assert_eq!(cli.json(&["flow", "show", "huge"])["reason_code"], "missing_label");
    run(&cli, "node label worker-1 site=a", 0);
    run(&cli, "node label worker-2 site=b", 0);
    wait_text(&cli, "flow show huge", "MiB unreserved");

    let app = write_app(&cluster, "db", SCRIPT, "data = 'pinned'\nreserve = { memory = '1MiB', cpu = 0.5 }\n");
    let file = cluster.dir.path().join("fleet.toml");
    fs::write(&file, format!("[flows.db]\napp = '{app}'\non = 1\nper = 'site'\n")).unwrap();
    let apply = format!("apply -f {}", file.display());
    run(&cli, &apply, 0);
    let started = cli.json(&["flow", "show", "db"]);
    assert_eq!(tasks(&started).len(), 2);
    run(&cli, &apply, 0);
    assert_eq!(cli.json(&["flow", "show", "db"])["revision"], started["revision"]);
    assert!(cli.json(&["flow", "update", "db", "--no-per", "--dry-run"])["specifications"][1]["per"].is_null());

    assert!(run(&cli, "node label worker-2 site=c", 4).contains("db would start without its data on worker-2"));
    run(&cli, "node label worker-2 site=c --empty", 0);
    wait_for("site c's task", || check_instance(&cli, "db", |db| db["pending"] == 0 && tasks(db).len() == 2));

    check_relabelling(&mut cluster);
}

/// Expects `worker-1` at site `a`, and `worker-2` at site `c`.
fn check_relabelling(cluster: &mut Cluster) {
    let cli = cluster.cli(0);
    let script = "#!/bin/sh\ncd \"$LONGSHORE_DATA\"\ntouch $SITE\necho $SITE has $(ls).\nexec sleep 600\n";
    let variables = "env.SITE = '{{ labels.site }}'\nenv.RACK = '{{ labels.rack | default(0) }}'\n";
    cli.text(&["app", "deploy", &write_app(cluster, "cache", script, variables)]);
    cli.text(&["flow", "start", "cache", "--on=1", "--per=site", "--window=0 2 * * *", "--window-length=1h"]);
    wait_text(&cli, "task logs cache", "a has a.");
    wait_text(&cli, "task logs cache", "c has c.");
    assert!(!run(&cli, "node label worker-1 frozen", 0).contains("restart"));
    assert!(run(&cli, "node label worker-1 rack=7", 0).contains("may restart cache without waiting"));
    assert!(!run(&cli, "node label worker-1 site=b --keep-data", 0).contains("ends"));
    wait_text(&cli, "task logs cache", "b has a b.");
    let output = run(&cli, "node label worker-1 site=d --empty", 0);
    assert!(output.contains("this ends cache, db on worker-1") && output.matches("warning").count() == 1, "{output}");
    wait_text(&cli, "task logs cache", "d has d.");

    cluster.workers[1].kill();
    run(&cli, "node label worker-2 site=e --empty", 0);
    run(&cli, "node label worker-1 site=c --empty", 0);
    wait_text(&cli, "status --where site=c", "cache does not run for every site");
}

/// Repeats a command until it prints `expected`, whatever its exit code.
fn wait_text(cli: &Cli, command: &str, expected: &str) {
    wait_for(expected, || {
        let output = cli.run(&Vec::from_iter(command.split(' ')));
        let text = String::from_utf8_lossy(&output.stdout);
        if text.contains(expected) { Ok(()) } else { Err(format!("{text}{}", stderr(&output))) }
    });
}
