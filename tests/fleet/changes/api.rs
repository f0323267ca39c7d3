//! The API of safe changes: stored options, plans, promotion, and the counts of tasks that a change has not reached.

use crate::harness::process::{Process, wait_for};
use crate::harness::single::SingleNode;
use crate::harness::workers::{wait_responsive, worker};
use crate::harness::{apps, http};
use serde_json::{Value, json};
use std::fs;

/// One control node and the workers `north` and `south`, with the app `till`, which declares the secret `db`.
struct Fixture {
    workers: [Process; 2],
    single: SingleNode,
}

impl Fixture {
    /// Starts the control node with the extra configuration `control_config` and both workers, stores the secret, and
    /// deploys version 1 of `till`.
    fn start() -> Self {
        let single = SingleNode::start();
        let mut workers = ["north", "south"].map(|name| worker(&single, name, &single.wss_uri(), ""));
        for worker in &mut workers {
            worker.start(&[]);
        }
        for worker in &workers {
            wait_responsive(&single, &worker.name);
        }
        let fixture = Self { workers, single };
        fixture.ok("PUT /v1/secrets/till/db", "first");
        fixture.deploy(1, "");
        fixture
    }

    /// Deploys a version of `till`, with `extra_manifest` appended to its flow.
    fn deploy(&self, version: u32, extra_manifest: &str) {
        let dir = self.single.dir.path().join(format!("till-{version}"));
        apps::write(&dir, "till", &format!("#!/bin/sh\necho {version}\nexec sleep 600\n"));
        let manifest = fs::read_to_string(dir.join("app.toml")).unwrap();
        let secret = "secrets = [\"db\"]\nenv.DB = \"{{ secrets.db }}\"\n";
        fs::write(dir.join("app.toml"), format!("{manifest}{secret}{extra_manifest}")).unwrap();
        self.single.cli().text(&["app", "deploy", dir.to_str().unwrap()]);
    }

    /// Sends a request such as `GET /v1/tasks`.
    fn call(&self, request: &str, body: &str) -> http::HttpResponse {
        let (method, path) = request.split_once(' ').unwrap();
        http::call(self.single.socket(), method, path, body.as_bytes()).unwrap()
    }

    /// Sends a request such as `GET /v1/tasks`, and returns its JSON response. Panics unless it succeeds.
    fn ok(&self, request: &str, body: &str) -> Value {
        self.call(request, body).success_json().unwrap_or_else(|error| panic!("{request}: {error}"))
    }

    /// Waits until the value at a JSON pointer in the instance equals `expected`, and returns the instance.
    fn wait_field(&self, pointer: &str, expected: impl Into<Value>) -> Value {
        let expected = expected.into();
        wait_for(&format!("{pointer} to be {expected}"), || {
            let instance = self.ok("GET /v1/instances/till", "");
            if instance.pointer(pointer) == Some(&expected) { Ok(instance) } else { Err(instance.to_string()) }
        })
    }

    /// Starts the flow of `till` with the JSON request `body`, and waits until both tasks are running.
    fn start_flow(&self, body: &str) {
        self.ok("POST /v1/apps/till/flows/main", body);
        self.wait_field("/tasks/0/state", "running");
        self.wait_field("/tasks/1/state", "running");
    }

    /// Asserts that the metric `longshore_{name}` has this value for the instance `till`.
    fn assert_metric(&self, name: &str, value: u32) {
        let metrics = String::from_utf8(self.call("GET /metrics", "").body).unwrap();
        let sample = format!("longshore_{name}{{flow_instance=\"till\"}} {value}\n");
        assert!(metrics.contains(&sample), "no {sample} in {metrics}");
    }
}

#[test]
fn stored_canary_holds_a_rollout_until_it_is_promoted() {
    let fixture = Fixture::start();
    fixture.start_flow(r#"{"rollout": {"canary": "name=north", "batch": "100%", "min_ready_ms": 1000}}"#);
    fixture.deploy(2, "");
    for invalid in [
        r#"{"rollout_options": {"canery": "1"}}"#,
        r#"{"rollout_options": {"deadline_ms": 1}}"#,
        r#"{"rollout": {"canary": "0"}}"#,
        r#"{"window": {"cron": "0 0 31 2 *", "length_ms": 60000}}"#,
        r#"{"window": {"cron": "@daily", "length_ms": 60000}, "no_window": true}"#,
    ] {
        assert_eq!(fixture.call("POST /v1/instances/till/update", invalid).json().unwrap()["code"], "invalid");
    }

    let planned = fixture.ok("POST /v1/instances/till/upgrade", r#"{"dry_run": true}"#);
    assert_eq!(planned["plan"]["restart"], json!(["north", "south"]));
    assert_eq!(fixture.ok("GET /v1/instances/till", "")["upgrade"], Value::Null);

    fixture.ok("POST /v1/instances/till/upgrade", "{}");
    fixture.wait_field("/upgrade/state", "held");
    // Repeating the request neither promotes nor restarts the rollout.
    let held = fixture.ok("POST /v1/instances/till/upgrade", "{}");
    assert_eq!((&held["upgrade"]["state"], &held["upgrade"]["ready"]), (&json!("held"), &json!(1)));
    assert_eq!((&held["rollback"]["from"]["version"], &held["rollback"]["to"]["version"]), (&json!(2), &json!(1)));
    assert_eq!(fixture.ok("GET /v1/summary/tasks?by=version", "")["counts"], json!({"1": 1, "2": 1}));
    assert_eq!(fixture.ok("GET /v1/summary/instances?by=upgrade", "")["counts"], json!({"held": 1}));
    fixture.assert_metric("rollout_held", 1);

    let planned = fixture.ok("POST /v1/instances/till/promote", r#"{"dry_run": true}"#);
    assert_eq!(planned["plan"]["restart"], json!(["south"]));
    fixture.ok("POST /v1/instances/till/promote", "{}");
    let complete = fixture.wait_field("/upgrade/state", "complete");
    assert_eq!((&complete["upgrade"]["kind"], &complete["upgrade"]["ready"]), (&json!("upgrade"), &json!(2)));
    let cleared = fixture.ok("POST /v1/instances/till/update", r#"{"rollout_options": {}}"#);
    assert_eq!((&cleared["rollout_options"], &cleared["revision"]), (&Value::Null, &complete["revision"]));
}

#[test]
fn tasks_that_a_change_has_not_reached_are_counted() {
    let mut fixture = Fixture::start();
    fixture.start_flow(r#"{"where": "!closed", "rollout": {"batch": "100%", "min_ready_ms": 1000}}"#);
    let labels = fixture.ok("POST /v1/plans/labels?node=south", r#"{"labels": {"closed": true}}"#);
    assert_eq!(labels["plan"][0]["end"], json!(["south"]));
    let planned = fixture.ok("PUT /v1/secrets/till/db?dry_run=true", "second");
    assert_eq!(planned["plan"][0]["restart"], json!(["north", "south"]));

    assert_eq!(fixture.ok("PUT /v1/secrets/till/db", "second")["changed"], true);
    let rotated = fixture.wait_field("/secret_rollout/state", "complete");
    assert_eq!((&rotated["upgrade"]["ready"], &rotated["rollback"]["secrets"]), (&json!(2), &json!(["till/db"])));
    fixture.ok("POST /v1/instances/till/rollback", r#"{"undo": "secret"}"#);
    let withdrawn = fixture.wait_field("/secret_rollout/state", "complete");
    assert_eq!(withdrawn["outdated_secrets"], json!([{"secret": "till/db", "tasks": 2, "withdrawn": true}]));
    let secret = &fixture.ok("GET /v1/secrets", "")[0];
    assert_eq!((&secret["outdated_tasks"], &secret["withdrawn_from"]), (&json!(2), &json!(["till"])));
    assert_eq!(fixture.ok("GET /v1/summary/instances?by=upgrade", "")["counts"], json!({"degraded": 1}));
    fixture.assert_metric("tasks_outdated_secrets", 2);
    assert_eq!(fixture.ok("PUT /v1/secrets/till/db", "second")["changed"], false);
    fixture.wait_field("/outdated_secrets", json!([]));

    fixture.single.cli().text(&["node", "label", "north", "lane=1"]);
    fixture.deploy(2, "env.LANE = \"{{ labels.lane }}\"\n");
    fixture.ok("POST /v1/instances/till/upgrade", "{}");
    let failed = fixture.wait_field("/upgrade/state", "failed");
    let south = &failed["tasks"][1];
    assert_eq!((&south["version"], &south["change"]["phase"]), (&json!(1), &json!("prepare_failed")));
    assert_eq!(failed["upgrade"]["failed_task"], south["task"]);
    assert_eq!(failed["failed_changes"]["tasks"][0]["node"], "south");
    let unhealthy = fixture.ok("GET /v1/summary/tasks?by=node&unhealthy=true&states=true", "");
    assert_eq!((&unhealthy["counts"], &unhealthy["problems"]), (&json!({"south": 1}), &json!({"south": 1})));
    fixture.assert_metric("tasks_change_failed", 1);

    fixture.workers[1].kill();
    fixture.wait_field("/tasks/1/node_state", "not_connected");
    assert_eq!(fixture.ok("PUT /v1/secrets/till/db?revoke=true", "third")["unreached"], json!(["south"]));
}

#[test]
fn a_task_that_crashes_after_its_rollout_is_counted_and_ranked_as_down() {
    let fixture = Fixture::start();
    fixture.start_flow(r#"{"rollout": {"batch": "100%", "min_ready_ms": 1000}}"#);
    let dir = fixture.single.dir.path().join("till-2");
    apps::write(&dir, "till", "#!/bin/sh\n[ \"$BROKEN\" = no ] || exit 1\nexec sleep 600\n");
    let manifest = fs::read_to_string(dir.join("app.toml")).unwrap();
    fs::write(dir.join("app.toml"), format!("{manifest}env.BROKEN = \"{{{{ labels.broken }}}}\"\n")).unwrap();
    for node in ["north", "south"] {
        fixture.single.cli().text(&["node", "label", node, "broken=no"]);
    }
    fixture.single.cli().text(&["app", "deploy", dir.to_str().unwrap(), "--note", "new prices"]);
    fixture.ok("POST /v1/instances/till/upgrade", "{}");
    fixture.wait_field("/upgrade/state", "complete");
    let running = &fixture.ok("GET /v1/summary/nodes?by=label:broken&versions=true", "")["versions"]["no"][0];
    assert_eq!((&running["version"], &running["source"]["note"]), (&json!(2), &json!("new prices")));

    fixture.single.cli().text(&["node", "label", "south", "broken=yes"]);
    assert_eq!(fixture.wait_field("/upgrade/not_ready", 1)["upgrade"]["ready"], 1);
    wait_for("the crashing task to rank first", || {
        let counts = fixture.ok("GET /v1/summary/tasks?by=node&limit=1", "")["counts"].clone();
        if counts == json!({"south": 1}) { Ok(()) } else { Err(counts.to_string()) }
    });
}
