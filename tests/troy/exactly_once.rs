//! From topic to topic, each record counts once.

use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::http::Connection;
use crate::harness::process::{Cli, wait_feature_level, wait_for};
use crate::harness::rng::SeededRng;
use crate::harness::scale::{is_full_run, scaled};
use crate::harness::troy::{deploy, is_built, kill_tasks, pipeline_between, topic_connector, wait_tasks, wait_values};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

const KEYS: usize = 9;
const WINDOWS: &str = r#"
  use tremor::current_window;
  define window second from tumbling with interval = 1_000_000_000 end;
  define window three_seconds from tumbling with interval = 3_000_000_000 end;
  define window five from tumbling with size = 5 end;
  define window two from tumbling with size = 2 end;
  define window stamped from tumbling with interval = 100 script event.stamp end;"#;
/// The sizes of `SELECTS` that leave fewer records than this in the open windows of one key.
const MAX_OPEN_RECORDS: usize = 10;
/// Each result names its select, and lists its records.
const SELECTS: &str = r#"
  select {"by": "plain", "ids": [event.id]} from in into out;
  select {"by": "time", "start": current_window::start_ns(), "ids": aggr::win::collect_flattened(event.id)}
    from in[three_seconds] group by set(event.key) into out;
  select {"by": "size", "ids": aggr::win::collect_flattened(event.id)} from in[five] group by set(event.key) into out;
  select {"by": "nested #{window}", "start": current_window::start_ns(), "ids": aggr::win::collect_flattened(event.id)}
    from in[second, three_seconds] group by set(event.key) into out;
  select {"by": "size #{window}", "ids": aggr::win::collect_flattened(event.id)}
    from in[five, two] group by set(event.key) into out;
  select {"by": "size each #{group[1]}", "ids": aggr::win::collect_flattened(event.id)}
    from in[five] group by set(event.key, each(["a", "b"])) into out;
  select {"by": "stamp", "start": current_window::start_ns(), "ids": aggr::win::collect_flattened(event.id)}
    from in[stamped] group by set(event.key) into out;
  create stream fives;
  select {"key": group[0], "ids": aggr::win::collect_flattened(event.id)} from in[five] group by set(event.key) into fives;
  select {"by": "size then time", "ids": array::flatten(aggr::win::collect_flattened(event.ids))}
    from fives[three_seconds] group by set(event.key) into out;
  create stream seconds;
  select {"key": group[0], "ids": aggr::win::collect_flattened(event.id)} from in[second] group by set(event.key) into seconds;
  select {"by": "time then time", "start": current_window::start_ns(), "ids": array::flatten(aggr::win::collect_flattened(event.ids))}
    from seconds[three_seconds] group by set(event.key) into out;
  select {"by": "size of seconds", "ids": array::flatten(aggr::win::collect_flattened(event.ids))}
    from seconds[two] group by set(event.key) into out;"#;
const LOOKUP: &str = r#"
  define connector keys from cluster_kv with config = {"prefix": ""} end; create connector keys;
  define pipeline ask pipeline
    define script get script let $kv = {"get": event.key}; let $correlation = event.id; null end; create script get;
    select event from in into get; select event from get into out;
  end;
  define pipeline enriched pipeline WINDOWS
    select {"by": "lookup", "start": current_window::start_ns(), "ids": aggr::win::collect_flattened($correlation)}
      from in[three_seconds] group by set(event) into out;
    select {"by": "size lookup", "ids": aggr::win::collect_flattened($correlation)} from in[five] group by set(event) into out;
  end;
  create pipeline ask; create pipeline enriched;
  connect /connector/records to /pipeline/ask; connect /pipeline/ask to /connector/keys;
  connect /connector/keys to /pipeline/enriched; connect /pipeline/enriched to /connector/OUTPUT;"#;
/// How many selects there are, with each level of a nested window and each group of `each`.
const KINDS: usize = 15;

#[test]
fn results_after_random_kills_moves_and_updates_equal_those_of_an_undisturbed_run() {
    if !is_built() {
        return;
    }
    let seed = std::env::var("LONGSHORE_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut cluster = Cluster::start(2, Reachability::All);
    let cli = cluster.cli(0);
    wait_feature_level(&cli);
    cli.text(&["topic", "create", "records", "--partitions=4"]);
    for output in ["vnodes", "single", "calm"] {
        cli.text(&["topic", "create", output]);
        let lookup = LOOKUP.replace("WINDOWS", WINDOWS).replace("OUTPUT", output);
        let selects = pipeline_between("records", &format!("use std::array; {WINDOWS} {SELECTS}"), output);
        deploy(&cli, output, &[&topic_connector("records"), &topic_connector(output), &selects, &lookup], "");
        for key in 0..KEYS {
            cli.text(&["kv", "put", &format!("apps/{output}/k{key}"), &format!("name {key}")]);
        }
    }
    cli.text(&["flow", "start", "vnodes", "--on=partitions:records", "--wait"]);
    cli.text(&["flow", "start", "single", "--on=1", "--wait"]);

    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let (socket, is_done) = (cluster.socket(0), &is_done);
        scope.spawn(move || feed(&socket, SeededRng(seed), is_done));
        let mut rng = SeededRng(seed);
        let faults = AssertUnwindSafe(|| (0..scaled(6, 40)).for_each(|round| disturb(&mut cluster, &mut rng, round)));
        let result = catch_unwind(faults);
        is_done.store(true, Relaxed);
        result.unwrap_or_else(|panic| resume_unwind(panic));
    });
    let records = wait_values(&cli, "records", |_| true);
    let stamps =
        BTreeMap::from_iter(records.iter().map(|it| (it["id"].as_u64().unwrap(), it["stamp"].as_u64().unwrap())));

    cli.text(&["flow", "start", "calm", "--on=partitions:records"]);
    let expected = wait_complete(&cli, "calm", stamps.len());
    for result in expected.iter().filter(|result| result["by"] == "stamp") {
        let start = result["start"].as_u64().unwrap();
        assert!(ids(result).all(|id| (start..start + 100).contains(&stamps[&id])), "{result}");
    }
    for output in ["vnodes", "single"] {
        wait_for(&format!("the results of {output} (seed {seed})"), || {
            let found = BTreeSet::from_iter(wait_complete(&cli, output, stamps.len()).iter().map(Value::to_string));
            let expected = BTreeSet::from_iter(expected.iter().map(Value::to_string));
            if found == expected { Ok(()) } else { Err(format!("{:?}", found.symmetric_difference(&expected))) }
        });
    }
}

/// Appends records until `is_done`. One in twenty has a stamp that is late.
fn feed(socket: &Path, mut rng: SeededRng, is_done: &AtomicBool) {
    let mut ids = 1000..;
    while !is_done.load(Relaxed) {
        let mut lines = String::new();
        for id in ids.by_ref().take(1 + rng.below(12)) {
            let key = format!("k{}", rng.below(KEYS));
            let stamp = id - if rng.below(20) == 0 { rng.below(400) } else { 0 };
            writeln!(lines, "{}", json!({"key": key, "value": {"id": id, "key": key, "stamp": stamp}})).unwrap();
        }
        // The control node may be down. The test counts what the topic has in the end.
        let headers = ["content-type: application/x-ndjson"];
        let _ = Connection::open(socket)
            .and_then(|mut it| it.call("POST", "/v1/topics/records/records", &headers, lines.as_bytes()));
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Lets both flows write some results, and then injects one fault. The first rounds have each kind once.
fn disturb(cluster: &mut Cluster, rng: &mut SeededRng, round: usize) {
    let cli = cluster.cli(0);
    for output in ["vnodes", "single"] {
        let records = || Ok(cli.get(&format!("/v1/topics/{output}"))?["records"].as_u64().unwrap());
        let goal = wait_for("the topic", records) + 30 + rng.below(100) as u64;
        wait_for(output, || {
            records().and_then(|records| if records >= goal { Ok(()) } else { Err(records.to_string()) })
        });
    }
    let kinds = if is_full_run() { 5 } else { 4 };
    let holder = |instance| {
        let is_busy = |task: &Value| task["state"] == "running" && task["partitions"] != json!([]);
        let tasks = wait_tasks(&cli, instance, |tasks| tasks.iter().any(is_busy));
        tasks.into_iter().find(is_busy).unwrap()["node_name"].as_str().unwrap().to_owned()
    };
    let worker = holder(["vnodes", "single"][rng.below(2)]);
    match if round < kinds { round } else { rng.below(kinds) } {
        0 => kill_tasks(&cluster.dir.path().join(&worker)),
        1 => {
            for instance in ["vnodes", "single"] {
                cli.text(&["flow", "update", instance, &format!("--arg=url=round:{round}"), "--min-ready=100ms"]);
            }
        }
        2 => {
            cli.text(&["node", "drain", &worker]);
            for instance in ["vnodes", "single"] {
                wait_tasks(&cli, instance, |tasks| tasks.iter().all(|task| task["node_name"] != *worker));
            }
            cli.text(&["node", "ready", &worker]);
        }
        3 => {
            let leader = wait_for("a leader", || cluster.leader_seen_by(0));
            cluster.controls[leader].kill();
            cluster.controls[leader].start(&[]);
            cluster.wait_voters();
        }
        _ => {
            let process = cluster.workers.iter_mut().find(|process| process.name == worker).unwrap();
            process.kill();
            kill_tasks(&cluster.dir.path().join(&worker));
            process.start(&[]);
        }
    }
}

fn ids(result: &Value) -> impl Iterator<Item = u64> {
    result["ids"].as_array().unwrap().iter().map(|id| id.as_u64().unwrap())
}

/// Waits until each select has emitted all records that can leave its windows. None may appear twice.
fn wait_complete(cli: &Cli, output: &str, records: usize) -> Vec<Value> {
    wait_values(cli, output, |results| {
        let mut counted = BTreeMap::<_, BTreeSet<_>>::new();
        for result in results {
            let seen = counted.entry(result["by"].as_str().unwrap()).or_default();
            assert!(ids(result).all(|id| seen.insert(id)), "{output} has counted a record of {result} twice");
        }
        let is_complete = |(by, ids): (&&str, &BTreeSet<_>)| match *by {
            "size then time" => ids.len() == counted["size"].len(),
            _ if by.starts_with("size") => records - ids.len() < KEYS * MAX_OPEN_RECORDS,
            _ => ids.len() == records,
        };
        counted.len() == KINDS && counted.iter().all(is_complete)
    })
}

#[test]
fn a_window_with_more_results_than_one_request_takes_is_written_once() {
    if !is_built() {
        return;
    }
    const GROUPS: usize = 12_000;
    let cluster = Cluster::start_single(1);
    let cli = cluster.cli(0);
    cli.text(&["topic", "create", "records"]);
    let count = "use std::range; define window second from tumbling with interval = 1_000_000_000 end;
        select group[0] from in[second] group by each(range::range(0, event)) into out;";
    deploy(
        &cli,
        "count",
        &[&topic_connector("records"), &topic_connector("sums"), &pipeline_between("records", count, "sums")],
        "",
    );
    cli.text(&["topic", "append", "records", &GROUPS.to_string()]);
    cli.text(&["flow", "start", "count"]);
    // The last part is refused until the topic exists, and the parts before it must then not count twice.
    wait_for("the refusal", || {
        let log = cli.text(&["task", "logs", "count"]);
        if log.contains("there is no topic 'sums'") { Ok(()) } else { Err(log) }
    });
    kill_tasks(&cluster.dir.path().join("worker-1"));
    cli.text(&["topic", "create", "sums"]);
    let sums = wait_values(&cli, "sums", |sums| !sums.is_empty());
    assert_eq!(sums, Vec::from_iter((0..GROUPS).map(|group| json!(group))));
}

#[test]
fn an_upgrade_that_changes_renames_or_removes_a_window_keeps_its_records() {
    if !is_built() {
        return;
    }
    let windowed = |name: &str, rule: &str| {
        format!(
            "define window {name} from tumbling with {rule} end;
            select aggr::win::collect_flattened(event.id) from in[{name}] group by set(event.key) into out;"
        )
    };
    // Each case has the old select, the new one, and the results. Record 0 keeps a window of its own open.
    let cases = [
        (windowed("w", "size = 3"), windowed("renamed", "size = 3"), json!([[1, 2, 3], [4, 5, 6]])),
        (windowed("w", "size = 9"), windowed("w", "size = 3"), json!([[1, 2, 3], [4, 5, 6]])),
        (
            windowed("w", "interval = 1_000_000_000_000_000_000"),
            "select event.id from in into out;".to_owned(),
            json!([0, 1, 2, 3, 4, 5, 6]),
        ),
    ];
    let cluster = Cluster::start_single(1);
    let cli = cluster.cli(0);
    for (number, (old, new, expected)) in cases.iter().enumerate() {
        let (input, output) = (format!("in{number}"), format!("out{number}"));
        let deploy_select = |select| {
            let pipeline = pipeline_between(&input, select, &output);
            deploy(&cli, &output, &[&topic_connector(&input), &topic_connector(&output), &pipeline], "");
        };
        let append = |id: u8| cli.text(&["topic", "append", &input, &json!({"id": id, "key": id > 0}).to_string()]);
        for topic in [&input, &output] {
            cli.text(&["topic", "create", topic, "--partitions=1"]);
        }
        (0..6).for_each(|id| drop(append(id)));
        deploy_select(old);
        cli.text(&["flow", "start", &output, &format!("--on=partitions:{input}"), "--wait"]);
        wait_for("a checkpoint of all records", || {
            let group = cli.get(&format!("/v1/topics/{input}/groups/{output}"))?;
            let state = serde_json::from_str(group["states"][0]["state"].as_str().unwrap_or("null"));
            if state.is_ok_and(|state: Value| state["read"]["0"] == 6) { Ok(()) } else { Err(group.to_string()) }
        });
        deploy_select(new);
        cli.text(&["flow", "upgrade", &output, "--min-ready=100ms"]);
        append(6);
        let last = expected.as_array().unwrap().last();
        assert_eq!(json!(wait_values(&cli, &output, |results| results.last() == last)), *expected, "{new}");
    }
}

#[test]
fn visits_example_counts_the_logs_of_all_workers_for_each_minute() {
    if !is_built() {
        return;
    }
    let cluster = Cluster::start_single(2);
    let cli = cluster.cli(0);
    cli.text(&["topic", "create", "visits", "--partitions=64", "--keep=consumed"]);
    cli.text(&["topic", "create", "counts"]);
    cli.text(&["kv", "put", "apps/visits/products/p/17", "kettle"]);
    cluster.run_app("visits", &["--on=partitions:visits"]);
    let log = tempfile::NamedTempFile::new().unwrap();
    log.as_file().set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o644)).unwrap();
    let write = |second: &str, path| writeln!(&log, r#"{{"time": 18000000{second}, "path": "{path}"}}"#).unwrap();
    [("01", "/p/17"), ("02", "/p/99"), ("59.5", "/p/17")].into_iter().for_each(|(second, path)| write(second, path));
    cli.text(&["flow", "start", "visits/collect", "--name=collect", &format!("--arg=log={}", log.path().display())]);
    wait_for("both logs", || {
        let topic = cli.get("/v1/topics/visits")?;
        let ends = topic["offsets"].as_array().unwrap().iter().map(|partition| partition["end"].as_u64().unwrap());
        if ends.sum::<u64>() == 6 { Ok(()) } else { Err(topic.to_string()) }
    });
    [("60", "/p/17"), ("61", "/p/99")].into_iter().for_each(|(second, path)| write(second, path));
    let mut counts = wait_values(&cli, "counts", |counts| counts.len() == 2);
    counts.sort_by_key(|count| count["visits"].as_u64());
    let minute = 1_800_000_000_000_000_000_u64;
    let count = |product, visits| json!({"product": product, "minute": minute, "visits": visits});
    assert_eq!(counts, [count("unknown", 2), count("kettle", 4)]);
}
