//! `outage`: measures what watching the problems of a large fleet costs, and what is announced when half of it is cut off.
//!
//! The workers are simulated, and each has one task. The three control nodes own a third of them each.

use crate::args::{Build, Timing};
use crate::cluster::Cluster;
use crate::dashboard::populate;
use crate::figures::{Case, PrimaryMetric, Sample};
use anyhow::Context as _;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use longshore_api::{health, topics};
use longshore_wire::Transport;
use longshore_wire::topic::EVENTS;
use serde_json::Value;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// Longer than the 30 s for which a problem must last, and the minute after which the tasks count as lost.
const OUTAGE: Duration = Duration::from_secs(120);
const IDLE: Duration = Duration::from_secs(60);
const SETTLE: Duration = Duration::from_secs(15);
/// The partition of the history that gets a `node.lost` for each worker.
const NODE_EVENTS: usize = 2;

/// The name and unit of each case, in the order of the values that [`measure`] returns.
const CASES: [(&str, &str); 8] = [
    ("CPU usage of the leader beyond that of a follower", "% of a core"),
    ("the same while half of the workers are cut off", "% of a core"),
    ("time until the first message", "s"),
    ("messages to a webhook for the problems", "messages"),
    ("workers that these messages name", "workers"),
    ("older events of nodes that have left the history", "events"),
    ("other events that have left the history", "events"),
    ("slowest scrape of a control node during the outage", "s"),
];

/// The time of each message that the receiver has got, and the number of workers that it names.
type Messages = Arc<Mutex<Vec<(Instant, u64)>>>;

pub(crate) async fn outage(count: u32, timing: Timing, build: &Build) -> anyhow::Result<Vec<Case>> {
    let count = if timing.quick { 6 } else { count };
    let values = measure(count, timing, build).await?;
    let cases = CASES.iter().zip(values).map(|((name, unit), value)| {
        let mut case = Case::new(format!("{count} workers: {name}"), unit, PrimaryMetric::Rate, &[]);
        case.add_round(vec![Sample::value(value)]);
        case
    });
    Ok(cases.collect())
}

async fn measure(count: u32, timing: Timing, build: &Build) -> anyhow::Result<[f64; 8]> {
    let scaled = |time| if timing.quick { timing.time } else { time };
    let mut cluster = Cluster::start(build, None, 3, &[Transport::Tcp]).await?;
    let (_staying, leaving) = populate(&mut cluster, count, 2).await?;
    let (listener, messages) = (TcpListener::bind("127.0.0.1:0").await?, Messages::default());
    let url = format!("http://{}/", listener.local_addr()?);
    let mut receiver = JoinSet::new();
    receiver.spawn(receive(listener, Arc::clone(&messages)));
    cluster.run(&["webhook", "add", "ops", &url, "--kind", "problem"]).await?;
    sleep(scaled(SETTLE)).await;
    let idle_cpu = leader_cpu(&cluster, scaled(IDLE)).await?;

    let [nodes_before, others_before] = dropped_events(&cluster).await?;
    let cut_at = Instant::now();
    drop(leaving);
    sleep(scaled(OUTAGE - IDLE)).await;
    let outage_cpu = leader_cpu(&cluster, scaled(IDLE)).await?;
    let scrape = slowest_scrape(&cluster).await?.as_secs_f64();
    let [nodes, others] = dropped_events(&cluster).await?;
    let [nodes, others] = [nodes - nodes_before, others - others_before].map(|count| count as f64);
    let messages = messages.lock().unwrap_or_else(PoisonError::into_inner);
    let delay = messages.first().map(|(time, _)| *time - cut_at).unwrap_or_default();
    let named: u64 = messages.iter().map(|(_, workers)| workers).sum();
    Ok([idle_cpu, outage_cpu, delay.as_secs_f64(), messages.len() as f64, named as f64, nodes, others, scrape])
}

async fn slowest_scrape(cluster: &Cluster) -> anyhow::Result<Duration> {
    let mut slowest = Duration::ZERO;
    for index in 0..cluster.control.len() {
        let start = Instant::now();
        cluster.api(index)?.call(health::METRICS, []).send().await?.bytes().await?;
        slowest = slowest.max(start.elapsed());
    }
    Ok(slowest)
}

/// Returns the percentage of a core that the leader uses beyond the mean of the followers. That includes all its loops.
async fn leader_cpu(cluster: &Cluster, duration: Duration) -> anyhow::Result<f64> {
    let leader = cluster.leader().await?;
    let excess = || -> anyhow::Result<f64> {
        let times = cluster.control.iter().map(|node| Ok(node.cpu_time()?.as_secs_f64()));
        let times = times.collect::<anyhow::Result<Vec<_>>>()?;
        Ok(times[leader] - (times.iter().sum::<f64>() - times[leader]) / 2.0)
    };
    let before = excess()?;
    sleep(duration).await;
    Ok((excess()? - before) / duration.as_secs_f64() * 100.0)
}

/// Counts the events of nodes that the history has dropped, and all others.
async fn dropped_events(cluster: &Cluster) -> anyhow::Result<[u64; 2]> {
    let topic = cluster.api(0)?.call(topics::SHOW, [EVENTS]).await.context("cannot read the history")?;
    let dropped = Vec::from_iter(topic.offsets.iter().map(|partition| partition.end - partition.records));
    Ok([dropped[NODE_EVENTS], dropped.iter().sum::<u64>() - dropped[NODE_EVENTS]])
}

async fn receive(listener: TcpListener, messages: Messages) {
    while let Ok((stream, _)) = listener.accept().await {
        let record = async |request: Request<Incoming>| {
            let message: Value = serde_json::from_slice(&request.into_body().collect().await?.to_bytes())?;
            let workers =
                message["events"].as_array().into_iter().flatten().filter_map(|event| event["count"].as_u64());
            messages.lock().unwrap_or_else(PoisonError::into_inner).push((Instant::now(), workers.sum()));
            anyhow::Ok(Response::new(Empty::<Bytes>::new()))
        };
        // The sender repeats a message that has failed.
        let _ =
            http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service_fn(&record)).await;
    }
}
