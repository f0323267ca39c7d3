//! The feature level while one control node still runs an older release.

use crate::harness::apps;
use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::process::{Cli, Process, stderr, wait_for};
use crate::harness::single::SingleNode;
use longshore_wire::level::{CURRENT, FLOOR};
use serde_json::json;
use std::path::Path;
use std::process::Output;

/// Prepares the process of `control-{number}` without starting it. If `old`, the node acts like an earlier release that
/// supports only the floor.
fn control(cluster: &Cluster, number: usize, old: bool) -> Process {
    let name = format!("control-{number}");
    let config = cluster.dir.path().join(format!("{name}.toml"));
    let process = Process::new(&name, config);
    if old { process.with_env("LONGSHORE_CONTROL__FEATURE_LEVEL", &FLOOR.to_string()) } else { process }
}

/// Waits until `control-2` reports the cluster's feature level as `level`, and names exactly the nodes in
/// `held_back_by` as preventing a higher one.
fn wait_level(cluster: &Cluster, level: u64, held_back_by: &[&str]) {
    wait_for(&format!("feature level {level}"), || {
        let status = cluster.cli(1).get("/v1/cluster")?;
        let matches = status["feature_level"] == level && status["held_back_by"] == json!(held_back_by);
        if matches { Ok(()) } else { Err(status.to_string()) }
    });
}

/// Runs a command that needs a level above the floor.
fn assign_group(cli: &Cli, dir: &Path) -> Output {
    let app = dir.join("shop");
    if !app.exists() {
        apps::write(&app, "shop", "#!/bin/sh\n");
        cli.text(&["app", "deploy", app.to_str().unwrap()]);
        cli.text(&["topic", "create", "sales"]);
    }
    cli.run(&["topic", "assign", "sales", "billing", "shop"])
}

#[test]
fn a_new_cluster_has_the_current_level_from_its_first_response() {
    let single = SingleNode::start();
    assert_eq!(single.cli().get("/v1/cluster").unwrap()["feature_level"], CURRENT);
}

#[test]
fn a_trial_under_a_release_below_the_floor_ends_before_it_opens_the_data() {
    let cluster = Cluster::prepare(0, Reachability::All);
    let mut trial = control(&cluster, 1, false).with_env("LONGSHORE_CONTROL__FEATURE_LEVEL", "12");
    trial.start(&["--bootstrap=force"]);
    assert!(!trial.wait_exit().success());
    assert!(trial.log().contains("needs release 0.9.0"), "{}", trial.log());
    assert!(!cluster.dir.path().join("control-1/log").exists());
}

#[test]
fn an_old_control_node_holds_back_new_commands_until_it_is_upgraded() {
    let mut cluster = Cluster::prepare(0, Reachability::All);
    cluster.controls = (1..=3).map(|number| control(&cluster, number, number == 1)).collect();
    cluster.start_controls();
    wait_level(&cluster, FLOOR.into(), &["control-1"]);
    let assign = |cluster: &Cluster| assign_group(&cluster.cli(2), cluster.dir.path());
    let rejection = stderr(&assign(&cluster));
    assert!(rejection.contains("feature level 14") && rejection.contains("'control-1'"), "{rejection}");
    let status = cluster.cli(1).text(&["cluster", "status"]);
    assert!(status.lines().any(|line| line.starts_with("level") && line.contains("control-1")), "{status}");

    // The old node may come back, so it holds back the level even while it is down.
    cluster.controls[0].kill();
    wait_for("another leader", || cluster.cli(1).try_json(&["kv", "put", "a", "1"]));
    let rejection = stderr(&assign(&cluster));
    assert!(rejection.contains("'control-1'"), "{rejection}");

    cluster.controls[0] = control(&cluster, 1, false);
    cluster.controls[0].start(&[]);
    wait_level(&cluster, CURRENT.into(), &[]);
    let set = assign(&cluster);
    assert!(set.status.success(), "{}", stderr(&set));

    // The old release cannot open this data, and its error names the release to install.
    cluster.controls[0].kill();
    cluster.controls[0] = control(&cluster, 1, true);
    cluster.controls[0].start(&[]);
    assert!(!cluster.controls[0].wait_exit().success());
    let log = cluster.controls[0].log();
    let last = log.lines().last().unwrap_or_default();
    assert!(last.contains("supports only level 13; install release") && !last.contains("LogId"), "{log}");
}

#[test]
fn pinned_feature_level_allows_downgrading_a_control_node() {
    let mut cluster = Cluster::prepare(0, Reachability::All);
    let (cli, dir) = (cluster.cli(0), cluster.dir.path().to_owned());
    let mut restart = |old: bool| {
        cluster.controls[0] = control(&cluster, 1, old);
        cluster.controls[0].start(&["--bootstrap=force"]);
    };
    let registered = |generation: u64| {
        wait_for("the node to register", || {
            let status = cli.get("/v1/cluster")?;
            if status["members"][0]["generation"] == generation { Ok(status) } else { Err(status.to_string()) }
        })
    };
    restart(true);
    registered(1);
    assert_eq!(cli.json(&["cluster", "level", "--hold"]), json!({"level": FLOOR, "held": true, "held_back_by": []}));

    restart(false);
    assert_eq!(registered(2)["members"][0]["feature_level"], FLOOR);
    let rejection = stderr(&assign_group(&cli, &dir));
    assert!(rejection.contains("cluster level --release"), "{rejection}");
    restart(true);
    assert_eq!(registered(3)["feature_level"], FLOOR);

    restart(false);
    let member = registered(4)["members"][0].clone();
    let binary = cli.json(&["version"]);
    assert_eq!((&member["version"], &member["build"]), (&binary["release"], &binary["build"]));
    assert_eq!(cli.json(&["cluster", "level", "--release"])["held"], false);
    wait_for("the level to rise", || {
        let level = cli.try_json(&["cluster", "level", "--release"])?;
        if level["level"] == CURRENT { Ok(()) } else { Err(level.to_string()) }
    });
}
