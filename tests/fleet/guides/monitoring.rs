//! The guide to logs and metrics, the copy of tasks' output in the journal, and pages through Alertmanager.

use crate::harness::guides::{Machine, code_blocks, find_command};
use crate::harness::process::wait_for;
use longshore_testkit::{has_executables, or_skip};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::net::UnixDatagram;
use std::time::{Duration, SystemTime};

const GUIDE: &str = "guides/production.md#monitoring-logs-and-metrics";
/// Names a directory with what the guide's packages install in `/usr`.
const PACKAGES_VAR: &str = "LONGSHORE_TEST_MONITORING";
const ALERTMANAGER_CONFIG: &str = "
route: { receiver: pager, group_by: [alertname, worker], group_wait: 0s }
receivers: [{ name: pager, webhook_configs: [{ url: 'http://127.0.0.1:9000' }] }]
";
const PROMETHEUS_CONFIG: &str = concat!(
    "
global: { scrape_interval: 1s, evaluation_interval: 1s }
alerting: { alertmanagers: [{ static_configs: [{ targets: ['127.0.0.1:9093'] }] }] }
scrape_configs:
  - job_name: longshore
    authorization: { credentials_file: prometheus.token }
    static_configs: [{ targets: ['127.0.0.1:8138'] }]
rule_files: ['",
    env!("CARGO_MANIFEST_DIR"),
    "/packaging/prometheus/alerts.yml']"
);
/// Prints the summary of each page. A page for several shops has none.
const PAGER_SCRIPT: &str = "
import http.server, json
class Pager(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        page = json.loads(self.rfile.read(int(self.headers['Content-Length'])))
        print(page['commonAnnotations'].get('summary'), flush=True)
        self.send_response(200)
        self.end_headers()
http.server.HTTPServer(('127.0.0.1', 9000), Pager).serve_forever()
";

/// Deploys and starts an app whose only flow is a shell script.
fn start_script(machine: &Machine, name: &str, script: &str, selector: &str) {
    let dir = machine.dir.path().join(name);
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("app.toml"), format!("[flows.main]\nentry = ['/bin/sh', '-c', '{script}']\n")).unwrap();
    machine.retry(&format!("longshore app deploy {name}"));
    machine.retry(&format!("longshore flow start {name} --name {name} --where {selector} --wait"));
}

#[test]
fn a_silent_task_reports_what_the_journal_lacks_and_a_killed_guard_is_recorded_there() {
    let Some(mut machine) = Machine::new() else { return };
    machine.retry("longshore init prod");
    machine.start("longshore run -c prod/control.toml --bootstrap");
    machine.start("env LONGSHORE_WORKER__JOURNAL=true longshore run -c prod/worker.toml");
    start_script(&machine, "quiet", "echo $PPID > $LONGSHORE_DATA/guard; exec sleep 900", "role=worker");
    machine.retry("longshore task logs quiet | grep 'dropped on the way to the journal'");

    machine.retry("mkdir -p /run/systemd/journal");
    let path = format!("/proc/{}/root/run/systemd/journal/socket", machine.namespace_holder.id());
    let journal = UnixDatagram::bind(path).unwrap();
    journal.set_nonblocking(true).unwrap();
    machine.retry("sh -c 'kill -KILL $(cat prod/data/worker-1/tasks/quiet-*/data/quiet/guard)'");
    let entry = wait_for("an entry", || {
        let mut entry = [0; 1024];
        let size = journal.recv(&mut entry).map_err(|error| error.to_string())?;
        Ok(String::from_utf8_lossy(&entry[..size]).into_owned())
    });
    assert!(entry.contains("LONGSHORE_INSTANCE=quiet\n") && entry.contains("its guard was killed"), "{entry}");
}

/// Returns a machine that has the packages, and its own `/etc` and `/var`.
fn machine_with_packages(packages: &str) -> Option<Machine> {
    let machine = Machine::new()?;
    machine.retry("mkdir -p overlay/upper overlay/work");
    machine.retry("mount -t overlay -o lowerdir=/etc,upperdir=overlay/upper,workdir=overlay/work overlay /etc");
    machine.retry(&format!("mount -t overlay -o lowerdir={packages}:/usr overlay /usr"));
    machine.retry("mount -t tmpfs tmpfs /var/lib");
    machine.retry("mount -t tmpfs tmpfs /var/log");
    machine.retry("systemd-machine-id-setup");
    Some(machine)
}

/// Connects the two machines, and starts a control node and a worker at head office.
fn start_office(office: &mut Machine, shop: &Machine) {
    office.retry(&format!("ip link add veth0 type veth peer name veth0 netns {}", shop.namespace_holder.id()));
    for (machine, address) in [(&*office, "10.0.0.1"), (shop, "10.0.0.2")] {
        machine.retry(&format!("ip address add {address}/24 dev veth0"));
        machine.retry("ip link set veth0 up");
    }
    office.retry("longshore init prod");
    office.retry("sed -i s/127.0.0.1:8143/10.0.0.1:8143/ prod/control.toml prod/worker.toml");
    office.start("longshore run -c prod/control.toml --bootstrap");
    office.start("longshore run -c prod/worker.toml");
}

/// Prepares the shop as the guide says, starts journald as a boot would, and joins the cluster.
fn start_shop(shop: &mut Machine, join: &str) {
    let blocks = code_blocks(GUIDE);
    let block = |language: &str| blocks.iter().find(|block| block.0 == language).unwrap().1.join("\n") + "\n";
    shop.retry(&find_command(GUIDE, "useradd"));
    // The kernel's log and its audit settings belong to the host.
    fs::write(shop.dir.path().join("size.conf"), block("ini") + "ReadKMsg=no\nAudit=\n").unwrap();
    shop.retry("install -D size.conf /etc/systemd/journald.conf.d/size.conf");
    shop.retry("install -d -m 2755 -g systemd-journal /var/log/journal");
    shop.start("/lib/systemd/systemd-journald");
    shop.retry("journalctl --flush");

    let settings = find_command(GUIDE, "longshore node configure").replace("longshore node configure --all", "");
    let run = shop.retry(&format!("{join} --dir etc --name ulm-1 --set timers.reconnect_max=500ms {settings}"));
    shop.start(&run);
}

fn now() -> f64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64()
}

/// Returns the times of the shop's samples at head office.
fn sample_times(office: &Machine) -> Vec<f64> {
    let query = r#"promtool query instant -o json http://127.0.0.1:9090 'node_load1{site="ulm"}[1h]'"#;
    let series: Value = serde_json::from_str(&office.retry(query)).unwrap();
    series[0]["values"].as_array().into_iter().flatten().map(|sample| sample[0].as_f64().unwrap()).collect()
}

#[test]
#[ignore = "needs Debian's packages; run `just nightly monitoring`"]
fn the_lines_and_samples_from_an_outage_arrive_afterwards() {
    let packages = or_skip(std::env::var(PACKAGES_VAR).map_err(|_| format!("{PACKAGES_VAR} is not set")));
    let Some(packages) = packages else { return };
    if !has_executables(&["useradd"]) {
        return;
    }
    let Some(mut office) = machine_with_packages(&packages) else { return };
    let Some(mut shop) = machine_with_packages(&packages) else { return };
    start_office(&mut office, &shop);
    start_shop(&mut shop, &office.retry("longshore token create shop --scope join"));
    office.follow_guide(GUIDE);
    office.retry("longshore flow update agent --arg interval=1s --wait");
    start_script(&office, "till", "n=0; while sleep 0.2; do n=$((n + 1)); echo $n; done", "kind=shop");

    let data: Value = serde_json::from_str(&office.retry("longshore data list --where kind=office -o json")).unwrap();
    let journal = data.as_array().unwrap().iter().find(|data| data["instance"] == "journal").unwrap();
    let read_office = find_command(GUIDE, "journalctl").replace("PATH", journal["path"].as_str().unwrap());
    let numbers = |machine: &Machine, read: &str| -> BTreeSet<u32> {
        machine.retry(&format!("{read} -o cat")).lines().filter_map(|line| line.parse().ok()).collect()
    };
    let wait_arrival = |line: u32, time: f64| {
        wait_for("lines and samples at head office", || {
            let (lines, times) = (numbers(&office, &read_office), sample_times(&office));
            if lines.contains(&line) && times.last().is_some_and(|last| *last > time) {
                return Ok((lines, times));
            }
            std::thread::sleep(Duration::from_secs(1));
            Err(format!("the last line is {:?}, and the last sample is from {:?}", lines.last(), times.last()))
        })
    };
    wait_arrival(1, now());

    shop.retry("ip link set veth0 down");
    let cut_at = now();
    // Both senders must see their connections fail, because TCP alone would bridge a shorter outage.
    for instance in ["upload", "agent"] {
        shop.retry(&format!(
            "journalctl LONGSHORE_INSTANCE={instance} --since @{cut_at:.0} | grep -i 'cannot connect'"
        ));
    }
    let last_line = *numbers(&shop, "journalctl LONGSHORE_INSTANCE=till").last().unwrap();
    assert!(!numbers(&office, &read_office).contains(&last_line));
    assert!(sample_times(&office).iter().all(|time| *time < cut_at));
    let restored_at = now();
    shop.retry("ip link set veth0 up");

    let (lines, times) = wait_arrival(last_line, restored_at);
    let missing: Vec<_> = (1..=last_line).filter(|line| !lines.contains(line)).collect();
    assert!(missing.is_empty(), "missing lines: {missing:?}");
    // A loaded machine may skip a scrape.
    let outage: Vec<_> = times.iter().filter(|time| (cut_at..restored_at).contains(*time)).collect();
    let seconds = restored_at - cut_at;
    println!("an outage of {seconds:.0} s: {} samples arrived, and all {last_line} lines", outage.len());
    assert!(f64::from(u32::try_from(outage.len()).unwrap()) > seconds * 0.75, "{seconds} s: {outage:?}");
    let metric = |name: &str| shop.retry(&format!("curl -fs http://127.0.0.1:9091/metrics | grep ^{name}"));
    for name in ["failed", "dropped"] {
        let line = metric(&format!("prometheus_remote_storage_samples_{name}_total"));
        assert!(line.ends_with(" 0"), "{line}");
    }
    office.retry("longshore status");
}

#[test]
#[ignore = "needs Debian's packages; run `just nightly monitoring`"]
fn each_of_three_shops_that_fail_in_turn_gives_its_own_page() {
    let packages = or_skip(std::env::var(PACKAGES_VAR).map_err(|_| format!("{PACKAGES_VAR} is not set")));
    let Some(mut machine) = packages.and_then(|packages| machine_with_packages(&packages)) else { return };
    machine.retry("longshore init prod");
    machine.start("longshore run -c prod/control.toml --bootstrap");
    for shop in 1..=3 {
        let node = format!("LONGSHORE_NODE__NAME=worker-{shop} LONGSHORE_NODE__DATA_DIR=$PWD/worker-{shop}");
        machine.start(&format!("env {node} longshore run -c prod/worker.toml"));
        machine.retry(&format!("longshore node label worker-{shop} site=shop-{shop}"));
    }
    start_script(&machine, "till", "while [ ! -e /run/crash-$LONGSHORE_NODE ]; do sleep 1; done; exit 2", "site");
    machine.retry(&find_command("topics/alerts.md", "longshore token create"));
    for (name, text) in
        [("alertmanager.yml", ALERTMANAGER_CONFIG), ("prometheus.yml", PROMETHEUS_CONFIG), ("pager.py", PAGER_SCRIPT)]
    {
        fs::write(machine.dir.path().join(name), text).unwrap();
    }
    machine.start("python3 pager.py > pages");
    machine.start("prometheus-alertmanager --config.file=alertmanager.yml --cluster.listen-address=");
    machine.start("prometheus --config.file=prometheus.yml");

    for shop in 1..=3 {
        machine.retry(&format!("touch /run/crash-worker-{shop}"));
        machine.retry(&format!("grep 'task_crashing of till on worker-{shop} in shop-{shop}' pages"));
    }
    let pages = machine.retry("cat pages");
    assert_eq!(pages.matches("task_crashing").count(), 3, "{pages}");
}
