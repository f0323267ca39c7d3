//! `outbox`: the rate of buffered appends against the bare disk, and how delivery scales with the backlog.

use crate::args::{Build, Timing};
use crate::cluster::Cluster;
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
use anyhow::Context as _;
use futures_util::future::try_join_all;
use longshore_api::topics;
use longshore_wire::Transport;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

const CLIENTS: usize = 16;
const RECORD_BYTES: usize = 256;
const QUICK_BACKLOG: u64 = 32;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
const MANIFEST: &str = r#"[flows.main]
entry = ["/bin/sh", "-c", "echo \"<$LONGSHORE_SOCKET>\"; exec sleep 3600"]
topics = ["sales"]
"#;

pub(crate) async fn outbox(
    backlog: u64,
    data: Option<&Path>,
    timing: Timing,
    builds: &[Build],
) -> anyhow::Result<Vec<Case>> {
    let backlog = if timing.quick { QUICK_BACKLOG } else { backlog };
    let case = |name, unit, baseline| {
        let peers = builds.iter().skip(1).map(|build| Comparison::Peer(build.name.clone()));
        Case::new(name, unit, PrimaryMetric::Rate, &Vec::from_iter(peers.chain([Comparison::Baseline(baseline)])))
    };
    let mut offline = case(format!("appends, {CLIENTS} clients, offline"), "records/s", "batched fdatasync");
    let mut online = case(format!("appends, {CLIENTS} clients, while delivering"), "records/s", "batched fdatasync");
    let mut time = case(format!("delivery of {} records", 10 * backlog), "ms", "a tenth of them");
    let mut memory = case("the worker's peak memory during it".to_owned(), "MiB", "a tenth of them");
    let mut shops = Vec::new();
    for build in builds {
        shops.push(Shop::start(build, data).await?);
    }
    for _ in 0..timing.rounds {
        shops[0].append_offline(backlog).await?;
        let tenth = shops[0].reconnect().await?;

        let mut rates = Vec::new();
        for shop in &mut shops {
            rates.push(shop.append_offline(10 * backlog).await?);
        }
        rates.push(sync_batches(shops[0].cluster.dir(), timing.time)?);
        offline.add_round(rates);

        let mut deliveries = Vec::new();
        for shop in &mut shops {
            deliveries.push(shop.reconnect().await?);
        }
        let (times, peaks) = deliveries.into_iter().chain([tenth]).unzip();
        time.add_round(times);
        memory.add_round(peaks);

        let mut rates = Vec::new();
        for shop in &mut shops {
            rates.push(shop.append(u64::MAX, timing.time).await?);
            shop.wait_delivered().await?;
        }
        rates.push(sync_batches(shops[0].cluster.dir(), timing.time)?);
        online.add_round(rates);
    }
    for shop in &shops {
        shop.cluster.run(&["flow", "stop", "till", "--wait"]).await?;
    }
    Ok(vec![offline, online, time, memory])
}

/// One control node, and a worker with a task whose socket the clients use.
struct Shop {
    cluster: Cluster,
    socket: PathBuf,
    acknowledged: u64,
    delivered: u64,
}

impl Shop {
    async fn start(build: &Build, data: Option<&Path>) -> anyhow::Result<Self> {
        let mut cluster = Cluster::start(build, data, 1, &[Transport::Tls]).await?;
        cluster.add_worker("worker", Transport::Tls, None).await?;
        fs::create_dir(cluster.dir().join("till"))?;
        fs::write(cluster.dir().join("till/app.toml"), MANIFEST)?;
        // A short retention gives every round the same state.
        cluster.run(&["topic", "create", "sales", "--keep", "1MiB"]).await?;
        cluster.run(&["app", "deploy", "till"]).await?;
        cluster.run(&["flow", "start", "till", "--name", "till", "--on", "all", "--wait"]).await?;
        let socket = cluster.task_output("till").await?.into();
        Ok(Self { cluster, socket, acknowledged: 0, delivered: 0 })
    }

    /// Appends one record a request from all clients, until `records` are stored or `time` has passed.
    async fn append(&mut self, records: u64, time: Duration) -> anyhow::Result<Sample> {
        let start = Instant::now();
        let clients = (0..CLIENTS).map(|_| run_client(&self.socket, records.div_ceil(CLIENTS as u64), start + time));
        let latencies = try_join_all(clients).await?.concat();
        self.acknowledged += latencies.len() as u64;
        Ok(Sample::from_latencies(latencies, start.elapsed()))
    }

    /// Kills the control node, and appends `records`.
    async fn append_offline(&mut self, records: u64) -> anyhow::Result<Sample> {
        self.cluster.control[0].kill().await?;
        self.append(records, WAIT_TIMEOUT).await
    }

    /// Starts the control node again, and measures the delivery of the backlog.
    async fn reconnect(&mut self) -> anyhow::Result<(Sample, Sample)> {
        self.cluster.control[0].start()?;
        self.wait_delivered().await
    }

    /// Returns the milliseconds from the arrival of the first record to that of the last, and the worker's peak memory.
    async fn wait_delivered(&mut self) -> anyhow::Result<(Sample, Sample)> {
        let api = self.cluster.api(0)?;
        let before = self.delivered;
        let mut start = Instant::now();
        let deadline = start + WAIT_TIMEOUT;
        let mut peak_kib = 0.0_f64;
        while self.delivered != self.acknowledged {
            anyhow::ensure!(Instant::now() < deadline, "{} of {} records arrived", self.delivered, self.acknowledged);
            if self.delivered == before {
                start = Instant::now();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            peak_kib = peak_kib.max(self.cluster.workers()[0].rss_kib()?);
            if let Ok(topic) = api.call(topics::SHOW, ["sales"]).await {
                self.delivered = topic.offsets.first().context("the topic has no partition")?.end;
            }
        }
        Ok((Sample::value(start.elapsed().as_secs_f64() * 1000.0), Sample::value(peak_kib / 1024.0)))
    }
}

/// Sends a prepared request again and again. The clients share the CPUs with the worker, so they do little else.
async fn run_client(socket: &Path, requests: u64, deadline: Instant) -> anyhow::Result<Vec<Duration>> {
    let request = format!(
        "POST /v1/topics/sales/records?buffer=true HTTP/1.1\r\nhost: app\r\ncontent-length: {RECORD_BYTES}\r\n\r\n{}",
        "x".repeat(RECORD_BYTES)
    );
    let mut stream = UnixStream::connect(socket).await?;
    let mut response = Vec::with_capacity(1024);
    let mut latencies = Vec::new();
    for _ in 0..requests {
        let start = Instant::now();
        stream.write_all(request.as_bytes()).await?;
        response.clear();
        while !response.trim_ascii_end().ends_with(b"}") {
            anyhow::ensure!(stream.read_buf(&mut response).await? > 0, "the worker closed the connection");
        }
        anyhow::ensure!(response.starts_with(b"HTTP/1.1 202"), "{}", String::from_utf8_lossy(&response));
        latencies.push(start.elapsed());
        if Instant::now() >= deadline {
            break;
        }
    }
    Ok(latencies)
}

/// The baseline: appends one record for each client to a file, and syncs it, in a loop.
fn sync_batches(dir: &Path, time: Duration) -> anyhow::Result<Sample> {
    let mut file = File::create(dir.join("baseline"))?;
    let start = Instant::now();
    let mut records = 0;
    while records == 0 || start.elapsed() < time {
        file.write_all(&[b'x'; CLIENTS * RECORD_BYTES])?;
        file.sync_data()?;
        records += CLIENTS;
    }
    Ok(Sample::value(records as f64 / start.elapsed().as_secs_f64()))
}
