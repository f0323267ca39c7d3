//! Rolling upgrades of an app that keeps serving requests.

use super::{PYTHON, run, shown, tasks, write};
use crate::harness::cluster::{Cluster, Reach};
use crate::harness::process::{Cli, stderr, wait_for};
use crate::harness::scale::{full, scaled};
use serde_json::Value;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

/// Responds with its version. Version 3 never becomes ready.
const SERVER: &str = r#"
print("started", VERSION, flush=True)
if VERSION == 3: raise SystemExit(7)
call("POST", "/v1/ready")
def serve():
    request = call("GET", "/v1/requests")
    if request.status != 200: return time.sleep(0.1)
    call("POST", "/v1/requests/%s/reply" % json.load(request)["id"], str(VERSION))
repeat(serve)
"#;

fn version(cluster: &Cluster, number: u32) -> String {
    write(cluster, "shop", &format!("{PYTHON}VERSION = {number}{SERVER}"), "ready = \"socket\"\n")
}

/// Repeatedly sends requests to all connected workers while `work` runs. No request may fail.
fn under_load(cli: &Cli, work: impl FnOnce()) {
    std::thread::scope(|scope| {
        let (_working, ended) = sync_channel::<()>(0);
        scope.spawn(move || {
            let mut answers = 0;
            while ended.recv_timeout(Duration::from_millis(50)) == Err(RecvTimeoutError::Timeout) {
                let asked =
                    cli.run(&["request", "--where", "state=ready", "shop", "x", "-o", "json", "--timeout", "60s"]);
                let lines = String::from_utf8_lossy(&asked.stdout);
                assert!(asked.status.success(), "{lines}{}", stderr(&asked));
                answers += lines.matches("\"reply\"").count();
            }
            println!("{answers} requests, none failed");
            assert!(answers > 0);
        });
        work();
    });
}

fn with_version(flow: &Value, version: u32) -> impl Iterator<Item = &Value> {
    tasks(flow).iter().filter(move |task| task["version"] == version)
}

#[test]
fn a_good_version_rolls_out_and_a_bad_one_is_stopped() {
    let (workers, batch) = scaled((4, 1), (20, 2));
    let mut cluster = Cluster::start(workers, Reach::All);
    let leader = wait_for("a leader", || cluster.leader_seen_by(0));
    let cli = cluster.cli((leader + 1) % 3);
    let running = |version: u32, count: usize| {
        let enough =
            |flow: &Value| with_version(flow, version).filter(|task| task["state"] == "running").count() == count;
        wait_for(&format!("{count} tasks of version {version}"), || shown(&cli, "shop", enough))
    };
    cli.text(&["app", "deploy", &version(&cluster, 1)]);
    run(&cli, "flow start shop --wait", 0);
    let upgrade = format!("app deploy {} --upgrade", version(&cluster, 2));
    if full() {
        under_load(&cli, || drop(run(&cli, &upgrade, 0)));
        running(2, workers);
        under_load(&cli, || drop(run(&cli, "flow rollback shop --batch 50%", 0)));
    }
    for worker in &mut cluster.workers[..2] {
        worker.kill();
    }
    running(1, workers - 2);
    under_load(&cli, || assert!(run(&cli, &upgrade, 0).contains("2 follow when their workers connect")));

    let stopped = run(&cli, &format!("app deploy {} --upgrade", version(&cluster, 3)), 1);
    assert!(stopped.contains("stopped in wave 1") && stopped.contains("code 7"));
    cluster.workers[0].start(&[]);
    assert_eq!(with_version(&running(2, workers - 1 - batch), 3).count(), batch);
    assert!(run(&cli, "flow show shop", 0).contains("version 3 stopped"));

    // The rollback continues without the CLI process and the leader that started it.
    run(&cli, "flow rollback shop --detach", 0);
    cluster.controls[leader].kill();
    wait_for("the rollback", || shown(&cli, "shop", |flow| flow["upgrade"]["state"] == "complete"));
    cluster.workers[1].start(&[]);
    let flow = running(2, workers);
    for task in tasks(&flow).iter().filter(|task| task["node_name"] == "worker-1" || task["node_name"] == "worker-2") {
        let output = cli.text(&["task", "logs", task["task"].as_str().unwrap()]);
        assert!(output.contains("started 2") && !output.contains("started 3"), "{output}");
    }
    run(&cli, "flow stop shop --wait", 0);
}
