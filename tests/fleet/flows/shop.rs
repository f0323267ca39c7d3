//! Runs `examples/shop` on three sites through changes, faults and an outage.

mod outages;

use crate::harness::apps;
use crate::harness::blackhole_proxy::start_throttled_proxy;
use crate::harness::process::{BINARY, Cli, Process, TaskReaper, stderr, wait_for};
use crate::harness::secrets::{put, wait_task};
use crate::harness::single::SingleNode;
use longshore_testkit::has_executables;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::UNIX_EPOCH;

/// One shop: a worker that reaches the cluster through its own proxy.
struct Site {
    name: &'static str,
    worker: Process,
    /// The directory that contains the worker's configuration and data.
    dir: PathBuf,
    /// The `IP:port` on which the shop's web server listens.
    address: String,
    /// While set, the site's proxy drops all traffic.
    is_cut: Arc<AtomicBool>,
}

impl Site {
    /// Joins a worker with a token and starts it. `host` is the host number of its web server in the subnet.
    /// `bytes_per_second` limits its link to the cluster.
    fn join(single: &SingleNode, name: &'static str, host: u8, bytes_per_second: Option<u32>) -> Self {
        let address = format!("{}:8080", single.subnet.host(host));
        let dir = single.dir.path().join(name);
        let labels = ["kind=shop".to_owned(), format!("site={name}"), format!("listen={address}")];
        let mut create = vec!["token", "create", name, "--scope", "join"];
        create.extend(labels.iter().flat_map(|label| ["--label", label]));
        let token = wait_for("a join token", || single.cli().try_json(&create));
        let mut join = Command::new(BINARY);
        join.args(["join", &single.wss_uri(), "--name", name, "--token", token["token"].as_str().unwrap()]);
        let joined = join.arg("--dir").arg(&dir).output().unwrap();
        assert!(joined.status.success(), "{}", stderr(&joined));
        let is_cut = Arc::default();
        let mut worker = Process::new(name, dir.join("worker.toml"))
            .with_env("LONGSHORE_PROXY__URL", &start_throttled_proxy(single.subnet, &is_cut, bytes_per_second));
        worker.start(&[]);
        Self { name, worker, dir, address, is_cut }
    }

    /// Sends a request to the shop's web server and parses the response as JSON.
    fn curl(&self, path: &str, arguments: &[&str]) -> Result<Value, String> {
        let url = format!("http://{}{path}", self.address);
        let output = Command::new("curl").args(["-sS", "--noproxy", "*", "-m", "20", &url]).args(arguments).output();
        let output = output.unwrap();
        serde_json::from_slice(&output.stdout).map_err(|_| stderr(&output))
    }

    /// Posts a sale to the shop's web server, with `token` as the bearer token.
    fn sell(&self, token: &str, item: &str) -> Result<Value, String> {
        let reply = self.curl("/sales", &["-H", &format!("Authorization: Bearer {token}"), "-d", item])?;
        if reply["error"].is_null() { Ok(reply) } else { Err(reply.to_string()) }
    }

    /// Waits until the shop's front page shows this banner and number of sales.
    fn wait_page(&self, banner: &str, sales: u64) {
        let expected = json!({"site": self.name, "banner": banner, "sales": sales});
        wait_for(&expected.to_string(), || {
            self.curl("/", &[]).and_then(|page| if page == expected { Ok(()) } else { Err(page.to_string()) })
        });
    }

    /// Returns the site's task processes whose command line contains `part`.
    fn processes(&self, part: &str) -> Vec<Pid> {
        let is_match = |process: &Path| {
            fs::read_link(process.join("cwd")).is_ok_and(|cwd| cwd.starts_with(&self.dir))
                && fs::read_to_string(process.join("cmdline")).is_ok_and(|line| line.contains(part))
        };
        let found = fs::read_dir("/proc").unwrap().flatten().filter(|process| is_match(&process.path()));
        found.filter_map(|process| Pid::from_raw(process.file_name().to_str()?.parse().ok()?)).collect()
    }

    /// Kills the worker and all its tasks, as a power cut would.
    fn kill_everything(&mut self) {
        self.worker.kill();
        drop(TaskReaper(self.dir.clone()));
        wait_for("all tasks to exit", || match self.processes("").as_slice() {
            [] => Ok(()),
            remaining => Err(format!("{remaining:?}")),
        });
    }

    /// Waits until the site's database dump contains `item`.
    fn wait_dump(&self, item: &str) {
        wait_for(&format!("a dump with {item}"), || {
            let mut grep = Command::new("grep");
            let found = grep.args(["-rqs", "--include=dump.sql", item]).arg(&self.dir).status().unwrap();
            if found.success() { Ok(()) } else { Err("no such dump".to_owned()) }
        });
    }
}

/// Copies `examples/shop` into the test's directory, and returns the copy. It omits the instances of the till, of
/// head office and of the backups, which need other machines; `services::shop` runs those.
fn copy_example(single: &SingleNode) -> PathBuf {
    let copy = apps::copy_example("shop", single.dir.path());
    let file = copy.join("apply.toml");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, text.split_once("[flows.till]").unwrap().0).unwrap();
    copy
}

fn wait_shops_ready(cli: &Cli) {
    wait_for("three shops", || {
        let ready = cli.try_json(&["node", "list", "--where", "kind=shop && state=ready"])?;
        if ready.as_array().map(Vec::len) == Some(3) { Ok(()) } else { Err(ready.to_string()) }
    });
}

/// Replaces every `from` in the file with `to`. Panics if there is none.
fn edit(file: &Path, from: &str, to: &str) {
    let text = fs::read_to_string(file).unwrap();
    assert!(text.contains(from), "{} lacks {from}", file.display());
    fs::write(file, text.replace(from, to)).unwrap();
}

/// Rolls out a version that never listens on its port. Checks that the canary is rolled back and that the other
/// sites never get the version.
fn roll_out_a_version_that_never_listens(cli: &Cli, app: &Path) {
    let changes = [
        (app.join("web.py"), "host, port = ", "__import__('time').sleep(1000)\nhost, port = "),
        (app.join("app.toml"), "start_timeout = \"60s\"", "start_timeout = \"3s\""),
    ];
    for (file, from, to) in &changes {
        edit(file, from, to);
    }
    cli.text(&["app", "deploy", app.to_str().unwrap()]);
    for (file, from, to) in &changes {
        edit(file, to, from);
    }
    let upgrade = cli.run(&["flow", "upgrade", "web"]);
    assert_eq!(upgrade.status.code(), Some(1), "{}", stderr(&upgrade));
    // A worker that rolls back quickly reports only the rollback, and never the unhealthy state before it.
    let events = cli.text(&["events", "--kind", "task.unhealthy", "--kind", "rollout.task_failed", "-o", "json"]);
    let after_hung_task = events.lines().skip(1).map(|line| serde_json::from_str::<Value>(line).unwrap());
    let sites: BTreeSet<String> = after_hung_task.map(|event| event["node_name"].to_string()).collect();
    assert_eq!(sites.len(), 1, "expected the hung task and one site with the new version: {events}");
}

fn unix_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap()
}

/// Waits for the event of a successful dump that the site `ulm` started within `time`.
fn wait_dump_event(cli: &Cli, time: &Range<u64>) {
    let is_match = |event: Value| {
        event["failed"] == false && event["started"].as_u64().is_some_and(|started| time.contains(&started))
    };
    wait_for("the event of the offline dump", || {
        let events = cli.text(&["events", "--kind", "task.ended", "--where", "site=ulm", "-o", "json"]);
        if events.lines().flat_map(serde_json::from_str).any(is_match) { Ok(()) } else { Err(events) }
    });
}

#[test]
#[ignore = "a soak test; run `just soak`"]
fn shops_are_updated_recover_from_faults_and_work_offline() {
    if !has_executables(&["psql", "pg_dump", "pg_isready"]) {
        return;
    }
    let single = SingleNode::start();
    let cli = single.cli();
    let copy = copy_example(&single);
    let file = copy.join("apply.toml");
    let app = copy.join("shop");
    edit(&app.join("app.toml"), "\"0 3 * * *\"", "\"*/10 * * * * *\"");
    let apply = |flags: &[&str]| {
        cli.text(&[&["apply", "-f", file.to_str().unwrap(), "--batch", "100%", "--no-canary"], flags].concat())
    };
    let mut sites =
        [("aalen", 71), ("bonn", 72), ("ulm", 73)].map(|(name, host)| Site::join(&single, name, host, None));
    wait_shops_ready(&cli);

    put(&cli, &["shop/till"], "first");
    put(&cli, &["shop/sql"], "password");
    apply(&[]);
    for site in &sites {
        site.wait_page("Welcome", 0);
        site.sell("first", "tea").unwrap();
    }

    edit(&file, "Welcome", "Sale");
    apply(&[]);
    for site in &sites {
        site.wait_page("Sale", 1);
    }

    put(&cli, &["shop/till", "--where", "site=ulm"], "second");
    let [aalen, bonn, ulm] = &mut sites;
    wait_for("the new token", || ulm.sell("second", "milk"));
    assert!(ulm.sell("first", "milk").unwrap_err().contains("wrong token"));
    aalen.sell("first", "milk").unwrap();
    bonn.sell("first", "milk").unwrap();
    wait_for("the rollout to complete", || {
        let instance = cli.get("/v1/instances/web")?;
        if instance["upgrade"]["state"] == "complete" { Ok(()) } else { Err(instance.to_string()) }
    });

    kill_process(bonn.processes("web.py")[0], Signal::STOP).unwrap();
    wait_task(&cli, "web", "bonn", |task| task["restarts"] == 1 && task["health"] == "healthy");

    roll_out_a_version_that_never_listens(&cli, &app);
    for site in &[&aalen, &bonn, &ulm] {
        site.wait_page("Sale", 2);
    }

    ulm.is_cut.store(true, Relaxed);
    ulm.kill_everything();
    edit(&file, "Sale", "Closing down");
    apply(&["--detach"]);
    let booted = unix_ms();
    ulm.worker.start(&[]);
    ulm.wait_page("Sale", 2);
    ulm.sell("second", "sold-offline").unwrap();
    ulm.wait_dump("sold-offline");
    ulm.wait_page("Sale", 3);

    let offline = booted..unix_ms();
    ulm.is_cut.store(false, Relaxed);
    ulm.wait_page("Closing down", 3);
    aalen.wait_page("Closing down", 2);
    wait_dump_event(&cli, &offline);
}
