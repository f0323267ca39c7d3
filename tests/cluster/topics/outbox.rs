//! Buffered appends of a task: offline, after a restore or a revert of the disk, and with a full disk or topic.

use crate::harness::apps::{wait_logs, write};
use crate::harness::http::{self, Connection};
use crate::harness::process::{Cli, Process, stderr, wait_for};
use crate::harness::single::SingleNode;
use crate::harness::small_disk::SmallDisk;
use crate::harness::workers::{wait_responsive, worker};
use longshore_testkit::or_skip;
use serde_json::Value;
use std::fs;
use std::path::Path;
use std::process::Command;

const BUFFER: &str = "/v1/topics/sales/records?buffer=true";

/// The worker `w1` with one task of the app `till`, which declares the topic `sales`.
struct Shop {
    worker: Process,
    single: SingleNode,
    cli: Cli,
    socket: String,
}

impl Shop {
    fn start() -> Self {
        Self::start_with(SingleNode::start(), "64KiB")
    }

    fn start_with(single: SingleNode, limit: &str) -> Self {
        let cli = single.cli();
        let mut worker = worker(&single, "w1", &single.wss_uri(), &format!("[worker]\noutbox = '{limit}'\n"));
        worker.start(&[]);
        wait_responsive(&single, "w1");
        let app = single.dir.path().join("till");
        write(&app, "till", "#!/bin/sh\necho \"<$LONGSHORE_SOCKET>\"\nexec sleep 1000\n");
        let manifest = fs::read_to_string(app.join("app.toml")).unwrap();
        fs::write(app.join("app.toml"), manifest + "topics = ['sales']\n").unwrap();
        wait_for("the topic", || cli.try_json(&["topic", "create", "sales"]));
        cli.text(&["app", "deploy", app.to_str().unwrap()]);
        let socket = start_flow(&cli, "till", "all");
        Self { worker, single, cli, socket }
    }

    /// Appends a record under a request id, and returns the status. Retries while the worker is starting.
    fn sell(&self, id: usize, value: &str) -> u16 {
        let header = format!("x-longshore-request-id: {id:026}");
        wait_for("the app socket", || {
            Connection::open(&self.socket)?.call("POST", BUFFER, &[&header], value.as_bytes())
        })
        .status
    }

    /// Sells records of 5 kB until one is refused with 507, and returns the accepted ones.
    fn sell_until_full(&self) -> Vec<String> {
        let mut sold = Vec::new();
        for id in 0..100 {
            let value = format!("{id:05000}");
            match self.sell(id, &value) {
                202 => sold.push(value),
                507 => return sold,
                status => panic!("status {status}"),
            }
        }
        panic!("the outbox never became full");
    }

    /// Waits until the topic has exactly these values, and returns its records.
    fn wait_sales(&self, expected: &[impl AsRef<str>]) -> Vec<Value> {
        wait_for("the sales", || {
            let text = String::from_utf8(self.cli.run(&["topic", "read", "sales", "-o", "json"]).stdout).unwrap();
            let mut records: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
            records.retain(|record| record["gap"].is_null());
            let values = records.iter().map(|record| record["value"].as_str().unwrap());
            if values.eq(expected.iter().map(AsRef::as_ref)) { Ok(records) } else { Err(text) }
        })
    }

    /// Saves a snapshot, and returns its path.
    fn snapshot(&self) -> String {
        let dir = tempfile::tempdir_in(self.single.dir.path()).unwrap().keep();
        let path = dir.join("backup").display().to_string();
        self.cli.text(&["snapshot", "save", &path]);
        path
    }

    fn restore(&mut self, snapshot: &str) {
        let data = Path::new(snapshot).with_file_name("data");
        self.cli.text(&["snapshot", "restore", snapshot, "--data", data.to_str().unwrap()]);
        self.single.restart_on(&data);
        self.cli = self.single.cli();
    }

    /// Waits until nothing is left to deliver.
    fn wait_delivered(&self) {
        wait_for("the delivery", || {
            let text = self.cli.text(&["data", "list"]);
            if text.contains("outbox") { Err(text) } else { Ok(()) }
        });
    }

    /// Waits until the output of a command contains `part`.
    fn wait_output(&self, arguments: &[&str], part: &str) {
        wait_for(part, || {
            let text = self.cli.text(arguments);
            if text.contains(part) { Ok(()) } else { Err(text) }
        });
    }
}

/// Starts an instance of `till`, and returns its task's socket.
fn start_flow(cli: &Cli, name: &str, on: &str) -> String {
    cli.text(&["flow", "start", "till", "--name", name, "--on", on]);
    wait_logs(cli, &[name], ">").split(['<', '>']).nth(1).unwrap().to_owned()
}

#[test]
fn offline_sales_arrive_once_after_a_kill_and_a_revert_of_the_disk() {
    let mut shop = Shop::start();
    let dir = shop.single.dir.path().to_owned();
    shop.single.control.kill();
    assert_eq!([shop.sell(1, "tea"), shop.sell(2, "milk")], [202, 202]);
    shop.worker.kill();
    assert!(Command::new("cp").args(["-a", "w1/outbox", "copy"]).current_dir(&dir).status().unwrap().success());
    shop.worker.start(&[]);
    assert_eq!([shop.sell(2, "milk"), shop.sell(2, "rum"), shop.sell(3, "bread")], [202, 409, 202]);
    shop.single.restart_on(&dir.join("data"));
    let tea = &shop.wait_sales(&["tea", "milk", "bread"])[0];
    assert!(tea["written"].as_str().unwrap() < tea["time"].as_str().unwrap(), "{tea}");

    shop.worker.kill();
    fs::remove_dir_all(dir.join("w1/outbox")).unwrap();
    fs::rename(dir.join("copy"), dir.join("w1/outbox")).unwrap();
    shop.worker.start(&[]);
    assert_eq!(shop.sell(4, "salt"), 202);
    shop.wait_sales(&["tea", "milk", "bread", "salt"]);
    assert_eq!(shop.cli.text(&["events", "--kind", "outbox.gap", "-o", "json"]), "");
}

#[test]
fn restore_gets_the_sales_after_its_snapshot_again_from_an_idle_task() {
    let mut shop = Shop::start();
    assert_eq!(shop.sell(1, "tea"), 202);
    shop.wait_sales(&["tea"]);
    let snapshot = shop.snapshot();
    assert_eq!(shop.sell(2, "milk"), 202);
    shop.worker.kill();
    shop.worker.start(&[]);
    assert_eq!(shop.sell(3, "bread"), 202);
    shop.wait_sales(&["tea", "milk", "bread"]);
    shop.restore(&snapshot);
    shop.wait_sales(&["tea", "milk", "bread"]);
    assert_eq!(shop.sell(4, "salt"), 202);
    shop.wait_sales(&["tea", "milk", "bread", "salt"]);
    assert_eq!(shop.cli.text(&["events", "--kind", "outbox.gap", "-o", "json"]), "");
}

#[test]
fn outbox_leaves_room_for_data_and_a_restore_reports_the_sales_that_made_way() {
    let single = SingleNode::start();
    let dir = single.dir.path().join("w1");
    let Some(disk) = or_skip(SmallDisk::mount(&dir, "10m")) else { return };
    let mut shop = Shop::start_with(single, "1GiB");
    let snapshot = shop.snapshot();
    shop.single.control.kill();
    let value = "x".repeat(250_000);
    let sold = (0..100).take_while(|id| shop.sell(*id, &value) == 202).count();
    assert!(sold > 20 && disk.free_bytes() >= 1 << 20, "{sold} sales leave {} bytes", disk.free_bytes());

    shop.single.restart_on(&shop.single.dir.path().join("data"));
    wait_responsive(&shop.single, "w1");
    shop.wait_delivered();
    disk.fill_leaving(0);
    wait_for("the eviction", || if disk.free_bytes() >= 512 << 10 { Ok(()) } else { Err("none".to_owned()) });
    assert_eq!(shop.sell(100, "tea"), 202, "an outbox that keeps up may use the reserve");
    shop.wait_delivered();

    shop.restore(&snapshot);
    shop.wait_output(&["events", "--kind", "outbox.gap"], "the worker no longer has them");
    shop.wait_delivered();
    let missing = shop.cli.json(&["events", "--kind", "outbox.gap"])["missing"].as_u64().unwrap();
    let mut kept = vec![value.as_str(); sold - usize::try_from(missing).unwrap()];
    kept.push("tea");
    shop.wait_sales(&kept);
    assert!(String::from_utf8(shop.cli.run(&["status", "-o", "json"]).stdout).unwrap().contains("records_lost"));
}

#[test]
fn damaged_last_sale_is_reported_even_if_a_power_cut_has_taken_the_end_mark_back() {
    let mut shop = Shop::start();
    let dir = shop.single.dir.path().to_owned();
    let queue = dir.join("w1/outbox/till/sales");
    shop.single.control.kill();
    assert_eq!(shop.sell(1, "tea"), 202);
    let stale_mark = fs::read(queue.join("acknowledged")).unwrap();
    assert_eq!(shop.sell(2, "milk"), 202);
    shop.worker.kill();
    fs::write(queue.join("acknowledged"), stale_mark).unwrap();
    let chunk = queue.join(format!("{:020}.wal", 0));
    let mut bytes = fs::read(&chunk).unwrap();
    let at = bytes.windows(4).position(|window| window == b"milk").unwrap();
    bytes[at] = b's';
    fs::write(chunk, bytes).unwrap();
    shop.worker.start(&[]);
    shop.single.restart_on(&dir.join("data"));
    shop.wait_sales(&["tea"]);
    shop.wait_output(&["events", "--kind", "outbox.gap"], "lost 1 appends");
}

#[test]
fn full_topic_holds_back_and_delivery_outlives_the_app() {
    let shop = Shop::start();
    shop.cli.text(&["topic", "quota", "16KiB"]);
    let sold = shop.sell_until_full();
    shop.wait_output(&["task", "list"], "outbox: the topic quota is full");
    shop.cli.text(&["flow", "stop", "till", "--wait"]);
    let warning = stderr(&shop.cli.run(&["app", "remove", "till", "--purge"]));
    assert!(warning.contains("the outbox of 'till' on w1 holds"), "{warning}");
    shop.cli.text(&["topic", "quota", "1MiB"]);
    shop.wait_sales(&sold);
    shop.wait_output(&["events", "--kind", "outbox"], "is no longer blocked");
}

#[test]
fn records_of_a_deleted_topic_show_everywhere_until_a_command_removes_them() {
    let shop = Shop::start();
    shop.cli.text(&["topic", "delete", "sales"]);
    assert_eq!(shop.sell(1, "tea"), 202);
    shop.wait_output(&["task", "list"], "there is no topic 'sales'");
    let rows = shop.cli.json(&["data", "list"]);
    let row = rows.as_array().unwrap().iter().find(|row| row["instance"] == "till/outbox/sales").unwrap();
    assert!(row["outbox"]["records"] == 1 && row["outbox"]["oldest"].is_u64(), "{row}");
    assert_eq!(shop.cli.json(&["task", "list"])[0]["outbox"][0]["bytes"], row["size"]);
    wait_for("the metric", || {
        let text = String::from_utf8(http::call(shop.single.socket(), "GET", "/metrics", b"")?.body).unwrap();
        if text.contains("longshore_outbox_records{app=\"till\",topic=\"sales\"} 1\n") { Ok(()) } else { Err(text) }
    });

    shop.cli.text(&["data", "remove", "till/outbox", "w1"]);
    assert_eq!(shop.sell(2, "milk"), 202);
    shop.cli.text(&["topic", "create", "sales"]);
    shop.wait_sales(&["milk"]);
    shop.wait_output(&["events", "--kind", "outbox"], "is no longer blocked");
    assert_eq!(shop.cli.text(&["events", "--kind", "outbox.gap", "-o", "json"]), "");
}

#[test]
fn worker_with_a_backlog_is_removed_only_with_purge_and_delivers_once_admitted() {
    let mut shop = Shop::start();
    shop.cli.text(&["topic", "delete", "sales"]);
    assert_eq!(shop.sell(1, "tea"), 202);
    shop.wait_output(&["task", "list"], "there is no topic 'sales'");
    shop.worker.kill();
    shop.wait_output(&["node", "list"], "not_connected");
    let refused = shop.cli.run(&["node", "remove", "w1", "--force"]);
    let names_backlog = stderr(&refused).contains("1 undelivered records") && stderr(&refused).contains("add --purge");
    assert!(refused.status.code() == Some(4) && names_backlog, "{refused:?}");
    shop.cli.text(&["node", "remove", "w1", "--force", "--purge"]);
    shop.cli.text(&["topic", "create", "sales"]);
    shop.cli.text(&["node", "admit", "w1"]);
    shop.worker.start(&[]);
    shop.wait_sales(&["tea"]);
}

#[test]
fn blocked_sales_whose_files_are_deleted_are_a_loss() {
    let mut shop = Shop::start();
    shop.cli.text(&["topic", "delete", "sales"]);
    assert_eq!([shop.sell(1, "tea"), shop.sell(2, "milk")], [202, 202]);
    shop.wait_output(&["task", "list"], "there is no topic 'sales'");
    shop.worker.kill();
    fs::remove_dir_all(shop.single.dir.path().join("w1/outbox")).unwrap();
    shop.worker.start(&[]);
    shop.wait_output(&["events", "--kind", "outbox.gap"], "lost undelivered records from the worker's disk");
    assert!(String::from_utf8(shop.cli.run(&["status", "-o", "json"]).stdout).unwrap().contains("records_lost"));
}

#[test]
fn two_restores_while_the_worker_is_off_get_the_sales_of_a_lost_topic_again() {
    let mut shop = Shop::start();
    shop.cli.text(&["topic", "delete", "sales"]);
    let without_topic = shop.snapshot();
    shop.cli.text(&["topic", "create", "sales"]);
    assert_eq!(shop.sell(1, "tea"), 202);
    shop.wait_sales(&["tea"]);
    shop.wait_delivered();
    shop.worker.kill();
    shop.restore(&without_topic);
    wait_for("the topic", || shop.cli.try_json(&["topic", "create", "sales"]));
    shop.restore(&shop.snapshot());
    shop.worker.start(&[]);
    shop.wait_sales(&["tea"]);
}

#[test]
fn appends_that_cannot_be_stored_or_delivered_are_refused() {
    let shop = Shop::start();
    let status = |socket: &str, path: &str| http::call(socket, "POST", path, b"x").unwrap().status;
    assert_eq!(status(&shop.socket, "/v1/topics/other/records?buffer=true"), 403);
    assert_eq!(status(&shop.socket, "/v1/topics/..%2Fx/records?buffer=true"), 400);
    assert_eq!(status(&shop.socket, &format!("{BUFFER}&partition=512")), 400);
    assert_eq!(status(shop.single.socket().to_str().unwrap(), BUFFER), 400);
    assert_eq!(status(&start_flow(&shop.cli, "leased", "one"), BUFFER), 400);

    let Some(disk) = or_skip(SmallDisk::mount(&shop.single.dir.path().join("w1/outbox"), "1m")) else { return };
    disk.fill_leaving(32 * 1024);
    let mut sold = shop.sell_until_full();
    shop.wait_sales(&sold);
    disk.remove_ballast();
    assert_eq!(shop.sell(sold.len(), "tea"), 202);
    sold.push("tea".to_owned());
    shop.wait_sales(&sold);
}
