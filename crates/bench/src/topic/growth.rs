//! `topic --stored N`: compares a topic that retains 10 × N records with one that retains N.

use super::client::{self, Client};
use super::{BATCH, TOPIC, VALUE, append, measure, start};
use crate::args::{Build, Pace, Topic};
use crate::cluster::Cluster;
use crate::figures::{Case, Figures, Main, Other};
use longshore_api::topics::{self, RecordsQuery, TopicQuota};
use std::time::{Duration, Instant};

const CLIENTS: usize = 16;

pub(super) async fn growth(args: &Topic, records: u32, pace: Pace, build: &Build) -> anyhow::Result<Vec<Case>> {
    let mut clusters = Vec::new();
    let mut sides = Vec::new();
    for stored in [records * 10, records] {
        let cluster = start(args, build, stored.into()).await?;
        let api = client::api(&cluster, cluster.leader().await?)?;
        cluster.api(0)?.call(topics::SET_QUOTA, []).body(&TopicQuota { bytes: 4 << 30 }).await?;
        let clients = Client::spread(&cluster, CLIENTS).await?;
        for _ in 0..(stored as usize).div_ceil(BATCH) {
            clients[0].append(BATCH).await?;
        }
        sides.push((api, clients));
        clusters.push(cluster);
    }
    let case = |what: &str, unit| {
        let smaller = [Other::Peer(format!("{records} stored"))];
        Case::new(format!("{what}, {} stored", records * 10), unit, Main::Rate, &smaller)
    };
    let appends =
        measure(case("append", "records/s"), pace, &sides, |side| append(side.1.clone(), 1, pace.time)).await?;
    let reads =
        measure(case("read the last 100", "reads/s"), pace, &sides, |side| tail(side.0.clone(), pace.time)).await?;
    let per_record = (memory(&clusters[0])? - memory(&clusters[1])?) / f64::from(records * 9);
    let mut overhead = Case::new("memory beyond the payload", "bytes/record", Main::Rate, &[]);
    overhead.add(vec![Figures::value(per_record - VALUE.len() as f64)]);
    Ok(vec![appends, reads, overhead])
}

/// Returns the mean resident set size of the control nodes.
fn memory(cluster: &Cluster) -> anyhow::Result<f64> {
    let sum = cluster.control.iter().map(|node| node.memory()).sum::<anyhow::Result<f64>>()?;
    Ok(sum * 1024.0 / cluster.control.len() as f64)
}

async fn tail(api: longshore_api::Client, time: Duration) -> anyhow::Result<Figures> {
    let end = api.call(topics::SHOW, [TOPIC]).await?.offsets[0].end;
    let query = RecordsQuery { from: Some((end - BATCH as u64).to_string()), ..RecordsQuery::default() };
    let start = Instant::now();
    let mut latencies = Vec::new();
    while start.elapsed() < time {
        let begin = Instant::now();
        let body = api.call(topics::READ, [TOPIC]).query(&query).send().await?.bytes().await?;
        anyhow::ensure!(body.len() > BATCH * VALUE.len(), "records are missing");
        latencies.push(begin.elapsed());
    }
    Ok(Figures::of(latencies, start.elapsed()))
}
