//! `flow update` changes a running instance, and the cluster rolls back a bad change automatically.

use super::{run, shown, tasks, write};
use crate::harness::cluster::{Cluster, Reach};
use crate::harness::process::wait_for;
use serde_json::Value;

/// A long-running script that exits with code 7 if its arguments contain "bad".
pub(super) const SERVICE: &str = r#"#!/bin/sh
echo "started with $LONGSHORE_ARGS"
case "$LONGSHORE_ARGS" in *bad*) exit 7;; esac
while [ -d "$LONGSHORE_DATA" ]; do sleep 1; done
"#;

#[test]
fn update_changes_count_and_arguments_and_rolls_back_a_detached_failure() {
    let cluster = Cluster::start(2, Reach::All);
    let cli = cluster.cli(0);
    wait_for("the feature level", || match cli.try_json(&["cluster", "status"])? {
        status if status["feature_level"].as_u64() >= Some(6) => Ok(()),
        status => Err(status.to_string()),
    });
    cli.text(&["app", "deploy", &write(&cluster, "web", SERVICE, "args.banner = \"\"\n")]);
    run(&cli, "flow start web --on one --wait", 0);
    let lease = |flow: &Value, task: &Value| {
        tasks(flow).iter().find(|each| each["task"] == task["task"]).map(|each| each["lease"].clone())
    };
    let first = cli.json(&["flow", "show", "web"])["tasks"][0].clone();
    assert!(run(&cli, "flow update web --where nowhere", 4).contains("would run nowhere"));
    assert!(run(&cli, "flow update web --arg colour=red", 2).contains("it takes banner"));

    run(&cli, "flow update web --on 2", 0);
    let grown = cli.json(&["flow", "show", "web"]);
    assert_eq!((tasks(&grown).len(), lease(&grown, &first)), (2, Some(first["lease"].clone())));

    run(&cli, "flow update web --arg banner=bad --auto-rollback --detach", 0);
    let is_back = |flow: &Value| flow["upgrade"]["undoes"].is_object() && flow["upgrade"]["state"] == "complete";
    let back = wait_for("the rollback", || shown(&cli, "web", is_back));
    assert_eq!((&back["specification"], &back["args"]["banner"]), (&2.into(), &"".into()));
    assert_eq!(tasks(&grown).iter().filter(|task| lease(&back, task) == lease(&grown, task)).count(), 1);
    let text = run(&cli, "flow show web", 0);
    assert!(text.contains("code 7") && text.contains(r#"{"banner":"bad"}"#));

    run(&cli, "flow rollback web", 0);
    assert_eq!(tasks(&cli.json(&["flow", "show", "web"])).len(), 1);
    run(&cli, "flow stop web --wait", 0);
}
