//! `troy`: measures flows whose events pass through a topic, use the cluster's keys, or are counted in windows.

mod line;

use crate::args::{Build, Timing};
use crate::cluster::{Cluster, temporary_dir};
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
use anyhow::Context as _;
use longshore_api::kv::{self, Txn, TxnOp};
use longshore_wire::Transport;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The number of events per round. They fit within the default topic quota even if none is consumed.
const EVENTS: u32 = 500_000;
/// The number of events per round over a slow line, and of different keys.
const SLOW_EVENTS: u32 = 100_000;
/// Quick mode has this many times fewer of each.
const QUICK_DIVISOR: u32 = 25;
const ROUND_TRIP: Duration = Duration::from_millis(50);
const FLOW_TIMEOUT: Duration = Duration::from_secs(300);

/// Each flow's name, and the chain of its connectors and pipelines.
const FLOWS: [(&str, &[&str]); 6] = [
    ("local", &["input", "route", "work", "output"]),
    ("routed", &["input", "route", "routed", "work", "output"]),
    ("without", &["input", "route", "replies", "output"]),
    ("lookup", &["input", "route", "store", "replies", "output"]),
    ("fill", &["input", "route", "routed"]),
    ("count", &["routed", "count", "sums"]),
];

/// A cluster with one worker, and the app with all flows.
struct Bench {
    cluster: Cluster,
    _line: JoinSet<()>,
    stopwatch: TcpListener,
    dir: TempDir,
    events: u32,
    runs: u32,
}

/// Runs the `troy` benchmark. A second build is compared in the count, and must be able to run that flow.
pub(crate) async fn troy(timing: Timing, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    let divisor = if timing.quick { QUICK_DIVISOR } else { 1 };
    let (events, many) = (EVENTS / divisor, SLOW_EVENTS / divisor);
    let case = |name: String, comparisons: &[Comparison]| Case::new(name, "events/s", PrimaryMetric::Rate, comparisons);
    let mut benches = Vec::new();
    for build in builds {
        benches.push(Bench::start(build, events, None).await?);
    }

    let bench = &mut benches[0];
    let mut routed = case("a flow through a topic to 64 vnodes".into(), &[Comparison::Baseline("without the topic")]);
    let mut lookup = case("a read for each event, on loopback".into(), &[Comparison::Baseline("without the reads")]);
    bench.put_keys(200).await?;
    for _ in 0..timing.rounds {
        bench.create_topics().await?;
        routed.add_round(vec![bench.time("routed", 100, "get").await?, bench.time("local", 100, "get").await?]);
        bench.delete_topics().await?;
        lookup.add_round(vec![bench.time("lookup", 200, "get").await?, bench.time("without", 200, "get").await?]);
    }
    let mut cases = vec![routed, lookup];

    let peers = Vec::from_iter(builds[1..].iter().map(|build| Comparison::Peer(build.name.clone())));
    for keys in [100, many] {
        let mut count = case(format!("a count by {keys} keys through 64 vnodes"), &peers);
        for _ in 0..timing.rounds {
            let mut round = Vec::new();
            for bench in &mut benches {
                round.push(bench.count(keys).await?);
            }
            count.add_round(round);
        }
        cases.push(count);
    }
    drop(benches);

    let mut bench = Bench::start(&builds[0], many, Some(ROUND_TRIP)).await?;
    bench.put_keys(many).await?;
    for (access, command, keys) in [("read", "get", 200), ("read", "get", many), ("write", "put", many)] {
        let mut case = case(format!("a {access} for each event, of {keys} keys, over {ROUND_TRIP:?}"), &[]);
        for _ in 0..timing.rounds {
            case.add_round(vec![bench.time("lookup", keys, command).await?]);
        }
        cases.push(case);
    }
    Ok(cases)
}

impl Bench {
    /// Starts three control nodes, or one behind a line with this round-trip time.
    async fn start(build: &Build, events: u32, round_trip: Option<Duration>) -> anyhow::Result<Self> {
        let stopwatch = TcpListener::bind("127.0.0.1:0").await?;
        let dir = temporary_dir(None)?;
        // The task may run as another Unix user.
        fs::set_permissions(&dir, Permissions::from_mode(0o755))?;
        fs::write(dir.path().join("events"), (0..=events).map(event).collect::<String>())?;
        let app = dir.path().join("speed");
        fs::create_dir(&app)?;
        fs::write(app.join("main.troy"), FLOWS.map(|(name, chain)| flow(name, chain)).concat())?;

        let mut cluster =
            Cluster::start(build, None, if round_trip.is_some() { 1 } else { 3 }, &[Transport::Tls]).await?;
        let mut line = JoinSet::new();
        match round_trip {
            Some(round_trip) => {
                let relay = line::start(cluster.address(0, Transport::Tls)?, round_trip, &mut line).await?;
                cluster.add_worker_behind("worker", Transport::Tls, relay).await?
            }
            None => cluster.add_worker("worker", Transport::Tls, None).await?,
        };
        cluster.run(&["app", "deploy", &app.to_string_lossy()]).await?;
        Ok(Self { cluster, _line: line, stopwatch, dir, events, runs: 0 })
    }

    async fn put_keys(&self, keys: u32) -> anyhow::Result<()> {
        let put =
            |key| TxnOp { put: Some(format!("apps/speed/site-{key}")), value: Some(event(key)), ..TxnOp::default() };
        let api = self.cluster.api(0)?;
        for ops in Vec::from_iter((0..keys).map(put)).chunks(128) {
            api.call(kv::TXN, []).body(&Txn { then: ops.to_vec(), ..Txn::default() }).await?;
        }
        Ok(())
    }

    async fn create_topics(&self) -> anyhow::Result<()> {
        self.cluster.run(&["topic", "create", "routed", "--partitions=64", "--keep=consumed"]).await?;
        self.cluster.run(&["topic", "create", "sums"]).await
    }

    async fn delete_topics(&self) -> anyhow::Result<()> {
        self.cluster.run(&["topic", "delete", "routed"]).await?;
        self.cluster.run(&["topic", "delete", "sums"]).await
    }

    /// Fills a topic, and then times the flow that counts its records.
    async fn count(&mut self, keys: u32) -> anyhow::Result<Sample> {
        self.create_topics().await?;
        let fill = self.start_flow("fill", keys, "get").await?;
        let (mut stream, _) = timeout(FLOW_TIMEOUT, self.stopwatch.accept()).await??;
        // The flow closes the connection when it has delivered all events.
        timeout(FLOW_TIMEOUT, stream.read_to_end(&mut Vec::new())).await??;
        self.cluster.run(&["flow", "stop", &fill, "--wait"]).await?;
        let sample = self.time("count", keys, "get").await?;
        self.delete_topics().await?;
        Ok(sample)
    }

    /// Returns the rate of a flow between its first and its last event.
    async fn time(&mut self, flow: &str, keys: u32, command: &str) -> anyhow::Result<Sample> {
        self.runs += 1;
        let marks = async {
            let (mut stream, _) = self.stopwatch.accept().await?;
            stream.read_u8().await?;
            let start = Instant::now();
            stream.read_u8().await?;
            anyhow::Ok(start.elapsed())
        };
        let marks =
            async { timeout(FLOW_TIMEOUT, marks).await.with_context(|| format!("the flow '{flow}' timed out"))? };
        let (name, time) = tokio::try_join!(self.start_flow(flow, keys, command), marks)?;
        self.cluster.run(&["flow", "stop", &name, "--wait"]).await?;
        // Discard any connections that the flow opened before it stopped.
        while timeout(Duration::ZERO, self.stopwatch.accept()).await.is_ok() {}
        Ok(Sample::value(f64::from(self.events) / time.as_secs_f64()))
    }

    /// Returns the name of the new instance.
    async fn start_flow(&self, flow: &str, keys: u32, command: &str) -> anyhow::Result<String> {
        let name = format!("{flow}{}", self.runs);
        let arguments = [
            format!("speed/{flow}"),
            format!("--name={name}"),
            format!("--on={}", if matches!(flow, "routed" | "count") { "partitions:routed" } else { "all" }),
            format!("--arg=path={}", self.dir.path().join("events").display()),
            format!("--arg=url={}", self.stopwatch.local_addr()?),
            format!("--arg=last={}", self.events),
            format!("--arg=keys={keys}"),
            format!("--arg=command={command}"),
        ];
        self.cluster
            .run(&Vec::from_iter(["flow", "start"].into_iter().chain(arguments.iter().map(String::as_str))))
            .await?;
        Ok(name)
    }
}

/// Returns the source of a flow that connects the connectors and pipelines of `chain`.
fn flow(name: &str, chain: &[&str]) -> String {
    let is_pipeline = |part: &str| matches!(part, "route" | "work" | "replies" | "count");
    let kind = |part: &str| if is_pipeline(part) { "pipeline" } else { "connector" };
    let creates = chain.iter().map(|part| {
        let with = match *part {
            "input" => "with path = args.path end",
            "route" => "with keys = args.keys, command = args.command end",
            _ if is_pipeline(part) => "with last = args.last end",
            _ => "",
        };
        format!("create {} {part} {with};\n", kind(part))
    });
    let marks = chain.iter().filter(|part| is_pipeline(part));
    let marks = marks.map(|part| format!("connect /pipeline/{part}/mark to /connector/stopwatch;\n"));
    let links =
        chain.array_windows().map(|[from, to]| format!("connect /{}/{from} to /{}/{to};\n", kind(from), kind(to)));
    format!(
        "define flow {name} args path = \"-\", url = \"127.0.0.1:1\", last = 0, keys = 1, command = \"get\" flow\n{}\n\
         create connector stopwatch with url = args.url end;\n{}end;\n",
        include_str!("troy/parts.troy"),
        creates.chain(marks).chain(links).collect::<String>(),
    )
}

/// Returns one sample sensor event as a JSON line.
fn event(id: u32) -> String {
    let site = id % 100;
    let celsius = id % 40;
    format!(r#"{{"id":{id},"site":"site-{site}","sensor":"hall","celsius":{celsius},"tags":["eu","indoor"]}}"#) + "\n"
}
