//! `topic --stored N`: compares a topic that retains 10 × N records with one that retains N.

use super::client::{self, Client};
use super::{BATCH_RECORDS, TOPIC, VALUE, append, measure, start};
use crate::args::{Build, Timing, Topic};
use crate::cluster::Cluster;
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
use longshore_api::topics::{self, RecordsQuery, TopicQuota};
use std::time::{Duration, Instant};

/// The number of clients that append concurrently.
const CLIENTS: usize = 16;

/// Benchmarks appends, reads and memory overhead with `records` stored records and with ten times as many.
pub(super) async fn growth(args: &Topic, records: u32, timing: Timing, build: &Build) -> anyhow::Result<Vec<Case>> {
    let mut clusters = Vec::new();
    let mut sides = Vec::new();
    for stored in [records * 10, records] {
        let cluster = start(args, build, Some(stored.into())).await?;
        let api = client::api(&cluster, cluster.leader().await?)?;
        cluster.api(0)?.call(topics::SET_QUOTA, []).body(&TopicQuota { bytes: 4 << 30 }).await?;
        let clients = Client::connect_all(&cluster, CLIENTS).await?;
        for _ in 0..(stored as usize).div_ceil(BATCH_RECORDS) {
            clients[0].append(BATCH_RECORDS).await?;
        }
        sides.push((api, clients));
        clusters.push(cluster);
    }
    let case = |what: &str, unit| {
        let smaller = [Comparison::Peer(format!("{records} stored"))];
        Case::new(format!("{what}, {} stored", records * 10), unit, PrimaryMetric::Rate, &smaller)
    };
    let appends =
        measure(case("append", "records/s"), timing, &sides, |side| append(side.1.clone(), 1, timing.time)).await?;
    let reads = measure(case("read the last 100 records", "reads/s"), timing, &sides, |side| {
        measure_tail_reads(side.0.clone(), timing.time)
    })
    .await?;
    let per_record = (mean_rss_bytes(&clusters[0])? - mean_rss_bytes(&clusters[1])?) / f64::from(records * 9);
    let mut overhead = Case::new("memory overhead per record", "bytes/record", PrimaryMetric::Rate, &[]);
    overhead.add_round(vec![Sample::value(per_record - VALUE.len() as f64)]);
    Ok(vec![appends, reads, overhead])
}

/// Returns the mean resident set size of the control nodes.
fn mean_rss_bytes(cluster: &Cluster) -> anyhow::Result<f64> {
    let sum = cluster.control.iter().map(|node| node.rss_kib()).sum::<anyhow::Result<f64>>()?;
    Ok(sum * 1024.0 / cluster.control.len() as f64)
}

/// Repeatedly reads the last `BATCH_RECORDS` records of the topic for `time`, and measures the latency.
async fn measure_tail_reads(api: longshore_api::Client, time: Duration) -> anyhow::Result<Sample> {
    let end = api.call(topics::SHOW, [TOPIC]).await?.offsets[0].end;
    let query = RecordsQuery { from: Some((end - BATCH_RECORDS as u64).to_string()), ..RecordsQuery::default() };
    let start = Instant::now();
    let mut latencies = Vec::new();
    while start.elapsed() < time {
        let sent_at = Instant::now();
        let body = api.call(topics::READ, [TOPIC]).query(&query).send().await?.bytes().await?;
        anyhow::ensure!(body.len() > BATCH_RECORDS * VALUE.len(), "the read returned fewer records than expected");
        latencies.push(sent_at.elapsed());
    }
    Ok(Sample::from_latencies(latencies, start.elapsed()))
}
