//! Holds a shop's credential, the sockets of its tasks and its site's admin token, and checks every guard against them.
//!
//! The cluster is in strict mode, and runs the flows of `examples/shop`. A message or route that is not classified here
//! fails the test.

mod messages;
mod routes;

use crate::harness::apps;
use crate::harness::http::{Connection, HttpResponse};
use crate::harness::process::{BINARY, Cli, Process, stderr, wait_for};
use crate::harness::secrets::{assert_nowhere, files_with, put, wait_task};
use crate::harness::single::SingleNode;
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

/// Is in every secret, key, record and file of the other sites.
const PRIVATE: &str = "not-for-ulm";
const IDLE_ENTRY: &str = r#"entry = ["/bin/sh", "-c", "echo \"<$LONGSHORE_SOCKET>\"; exec sleep 1000"]"#;

/// The stolen shop `ours`, another shop `theirs`, and head office.
struct Chain {
    workers: Vec<Process>,
    single: SingleNode,
    cli: Cli,
}

impl Chain {
    /// Joins a worker for each name and its labels.
    fn start(workers: &[(&str, [&str; 2])]) -> Self {
        let single = SingleNode::start();
        let cli = single.cli();
        let join = |&(name, [first, second]): &(&str, [&str; 2])| {
            let create = ["token", "create", name, "--scope", "join", "--label", first, "--label", second];
            let token = wait_for("a join token", || cli.try_json(&create));
            let dir = single.dir.path().join(name);
            let mut join = Command::new(BINARY);
            join.args(["join", &single.wss_uri(), "--name", name, "--token", token["token"].as_str().unwrap()]);
            let joined = join.arg("--dir").arg(&dir).output().unwrap();
            assert!(joined.status.success(), "{}", stderr(&joined));
            let mut worker = Process::new(name, dir.join("worker.toml"));
            worker.start(&[]);
            worker
        };
        let workers: Vec<Process> = workers.iter().map(join).collect();
        for worker in &workers {
            crate::harness::workers::wait_responsive(&single, &worker.name);
        }
        Self { workers, single, cli }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.single.dir.path().join(name)
    }

    /// Applies `examples/shop` with idle processes, ports of its own, and the till on the shop's machine.
    fn apply_example(&self) {
        let copy = apps::copy_example("shop", self.single.dir.path());
        let files = ["apply.toml", "shop/app.toml", "till/app.toml", "office/app.toml", "backups/app.toml"];
        for file in files.map(|name| copy.join(name)) {
            let mut text = fs::read_to_string(&file).unwrap().replace("kind=till", "kind=shop");
            for port in ["5440", "8180", "8079", "8078"] {
                text = text.replace(port, &format!("1{port}"));
            }
            let lines = text.lines().filter(|line| !line.starts_with("health"));
            let lines: Vec<&str> =
                lines.map(|line| if line.starts_with("entry") { IDLE_ENTRY } else { line }).collect();
            fs::write(file, lines.join("\n")).unwrap();
        }
        self.cli.text(&["apply", "-f", copy.to_str().unwrap()]);
    }

    /// Deploys an app whose flow `main` is idle. `rest` continues that flow's table.
    fn deploy(&self, app: &str, rest: &str) {
        fs::create_dir_all(self.path(app)).unwrap();
        fs::write(self.path(app).join("app.toml"), format!("[flows.main]\n{IDLE_ENTRY}\n{rest}")).unwrap();
        self.cli.text(&["app", "deploy", self.path(app).to_str().unwrap()]);
    }

    fn task(&self, instance: &str, worker: &str) -> String {
        format!("{instance}-{}", self.cli.json(&["node", "show", worker])["short_id"])
    }

    /// Returns the path of a task's app socket.
    fn socket(&self, instance: &str, worker: &str) -> String {
        let log = apps::wait_logs(&self.cli, &[&self.task(instance, worker)], ">");
        log.split(['<', '>']).nth(1).unwrap().to_owned()
    }

    fn sales(&self) -> Vec<Value> {
        let text = self.cli.text(&["topic", "read", "sales", "-o", "json"]);
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// What the stolen shop must not change.
    fn state_of_others(&self) -> Value {
        let task = |instance, worker| {
            let task = self.cli.json(&["task", "show", &self.task(instance, worker)]);
            ["node", "state", "restarts", "version"].map(|field| task[field].clone())
        };
        let node = |name| ["id", "state", "labels"].map(|field| self.cli.json(&["node", "show", name])[field].clone());
        let keys = ["apps/shop/price", "apps/shop/sites/bonn/cash"].map(|key| self.cli.json(&["kv", "get", key]));
        serde_json::json!([
            [task("office", "hq"), task("billing", "hq"), task("send", "theirs"), task("db", "theirs")],
            [node("hq"), node("theirs")],
            keys,
            self.cli.json(&["topic", "show", "sales"])["groups"][0]["offsets"][0]["offset"],
        ])
    }
}

/// Sends `METHOD TARGET [BODY]` to an app socket.
fn call(socket: &str, request: &str) -> HttpResponse {
    let mut words = request.splitn(3, ' ');
    let [method, target, body] = [(); 3].map(|()| words.next().unwrap_or_default());
    Connection::open(socket).unwrap().call(method, target, &[], body.as_bytes()).unwrap()
}

#[test]
fn stolen_shop_harms_only_itself() {
    let mut chain = Chain::start(&[
        ("ours", ["kind=shop", "site=ulm"]),
        ("theirs", ["kind=shop", "site=bonn"]),
        ("hq", ["kind=office", "site=office"]),
    ]);
    let cli = chain.single.cli();
    cli.text(&["cluster", "strict", "on"]);
    for secret in ["shop/till", "shop/sql", "shop/backup"] {
        put(&cli, &[secret, "--where", "site=ulm"], "only-for-ulm");
        put(&cli, &[secret, "--where", "site=bonn"], PRIVATE);
    }
    put(&cli, &["backups/logins"], PRIVATE);
    chain.apply_example();
    chain.deploy("billing", "topics = [{ name = 'sales', can = ['read', 'commit'] }]");
    cli.text(&["flow", "start", "billing", "--on", "partitions:sales", "--where", "kind=office", "--wait"]);
    cli.text(&["kv", "put", "apps/shop/price", "4"]);
    let theirs = chain.socket("send", "theirs");
    assert_eq!(call(&theirs, &format!("PUT /v1/kv/sites/bonn/cash?lease=1h {PRIVATE}")).status, 200);
    assert_eq!(call(&theirs, &format!("POST /v1/topics/sales/records {PRIVATE}")).status, 200);
    let before = chain.state_of_others();

    routes::try_app_socket(&chain);
    routes::try_api(&chain);
    chain.workers[0].kill();
    messages::try_all(&chain);
    routes::fill_queue(&chain);

    assert_eq!(chain.state_of_others(), before);
    assert_eq!(cli.json(&["task", "list", "--instance", "office"]).as_array().map(Vec::len), Some(1));
    assert_nowhere(&chain.path("ours"), PRIVATE.as_bytes());
    assert!(!files_with(&chain.path("ours"), b"only-for-ulm").is_empty(), "the search would miss a secret");
    let sales = chain.sales();
    assert!(sales[0]["node"] == "theirs" && sales[1..].iter().all(|sale| sale["node"] == "ours"), "{sales:?}");

    let office = chain.socket("billing", "hq");
    let commit =
        format!(r#"PUT /v1/topics/sales/groups/billing {{"offsets":[{{"partition":0,"offset":{}}}]}}"#, sales.len());
    assert_eq!([call(&office, "GET /v1/topics/sales/records").status, call(&office, &commit).status], [200; 2]);
    cli.text(&["exec", "--queue", "theirs", "--", "true"]);
    chain.deploy("report", "");
    cli.text(&["flow", "start", "report", "--where", "site=bonn", "--wait"]);
    wait_task(&cli, "report", "theirs", |task| task["state"] == "running");
}

#[test]
fn key_cache_keeps_the_keys_of_other_sites_from_a_confined_flow() {
    let mut chain = Chain::start(&[("ours", ["kind=shop", "site=ulm"])]);
    chain.deploy("till", &format!("keys = 'site'\n[flows.wide]\n{IDLE_ENTRY}\n"));
    let [confined, wide] = ["main", "wide"].map(|flow| {
        chain.cli.text(&["flow", "start", &format!("till/{flow}"), "--name", flow, "--wait"]);
        chain.socket(flow, "ours")
    });
    let read = |socket: &str| {
        ["price", "sites/ulm/a", "sites/bonn/a"]
            .map(|key| call(socket, &format!("GET /v1/kv/{key}?consistency=cached")).status)
    };
    for key in ["price", "sites/ulm/a", "sites/bonn/a"] {
        assert_eq!(call(&wide, &format!("PUT /v1/kv/{key} 1")).status, 200);
    }
    assert_eq!([read(&wide), read(&confined)], [[200; 3], [200, 200, 403]]);
    assert_eq!(call(&confined, "GET /v1/kv").json().unwrap()["entries"].as_array().map(Vec::len), Some(2));
    chain.single.control.kill();
    assert_eq!([read(&wide), read(&confined)], [[200; 3], [200, 200, 403]]);
}
