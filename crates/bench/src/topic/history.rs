//! `topic --history MIB`: measures a topic that is much larger than memory, beside JetStream if `--peer` is given.

use super::client::{self, Client};
use super::nats::{self, Durability, Nats};
use super::{BATCH_RECORDS, NODES, TOPIC, append, start};
use crate::args::{Build, Timing, Topic};
use crate::cluster::{Cluster, control_name};
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use longshore_api::topics::{self, NewRecord, RecordsQuery, TopicQuota};
use rustix::fs::{Advice, fadvise};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const MIB: f64 = (1 << 20) as f64;
/// The size of the history that the large one is compared with.
const SMALL_MIB: u64 = 100;
const FILL_BATCH_BYTES: usize = 512 << 10;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) async fn history(args: &Topic, mib: u64, timing: Timing, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    let value = vec![b'x'; args.record_bytes as usize];
    let records = (mib << 20) / u64::from(args.record_bytes);
    let mut cases = Vec::new();
    let mut report = |name: &str, unit, ours: Sample, other: Option<(&str, Sample)>| {
        let comparisons = Vec::from_iter(other.map(|(name, _)| Comparison::Peer(name.to_owned())));
        let mut case = Case::new(format!("{name}, with {mib} MiB stored"), unit, PrimaryMetric::Rate, &comparisons);
        case.add_round([ours].into_iter().chain(other.map(|(_, sample)| sample)).collect());
        cases.push(case);
    };
    let rate = |time: Duration| Sample::value(mib as f64 / time.as_secs_f64());

    let mut peer = None;
    if args.peer.is_some() {
        let mut nats = Nats::start(args.data.as_deref(), Durability::Default, -1).await?;
        let context = nats.context().await?;
        nats::fill(&context, &value, records).await?;
        evict(nats.dir())?;
        let read = time(nats::read(&context, records)).await?;
        peer = Some([read, time(nats.replace_replica()).await?].map(|time| ("nats", rate(time))));
    }

    // The last build is the one to compare appends with.
    let small = filled(args, &builds[builds.len() - 1], &value, 0).await?;
    let empty_appends = append(Client::connect_all(&small, 16).await?, BATCH_RECORDS, timing.time).await?;
    drop(small);
    let small_records = (SMALL_MIB.min(mib) << 20) / u64::from(args.record_bytes);
    let mut small = filled(args, &builds[0], &value, small_records).await?;
    let small_reads = read_at_random(&small, small_records, timing.time).await?;
    let small_restart = Sample::value(time(restart(&mut small)).await?.as_secs_f64());
    drop(small);

    let mut cluster = filled(args, &builds[0], &value, records).await?;
    let rss = cluster.control.iter().map(|node| node.rss_kib()).collect::<anyhow::Result<Vec<_>>>()?;
    report("memory of the largest node", "MiB", Sample::value(rss.into_iter().fold(0.0, f64::max) / 1024.0), None);
    let disk = size_of_files(&data_dir(&cluster, 0))? as f64 / MIB / mib as f64;
    report("disk for each byte of records", "bytes", Sample::value(disk), None);
    let took = Sample::value(time(restart(&mut cluster)).await?.as_secs_f64());
    report("a restart", "s", took, Some(("100 MiB", small_restart)));
    let reads = read_at_random(&cluster, records, timing.time).await?;
    report("one record at a random offset, not cached", "reads/s", reads, Some(("100 MiB", small_reads)));

    evict(cluster.dir())?;
    let over_http = async {
        let mut response =
            client::api(&cluster, 0)?.call(topics::READ, [TOPIC]).query(&RecordsQuery::default()).send().await?;
        let mut lines = 0;
        while let Some(chunk) = response.chunk().await? {
            lines += chunk.iter().filter(|byte| **byte == b'\n').count() as u64;
        }
        anyhow::ensure!(lines == records, "the read returned {lines} of {records} records");
        Ok(())
    };
    report("reading all over HTTP, not cached", "MiB/s", rate(time(over_http).await?), peer.map(|peer| peer[0]));
    evict(cluster.dir())?;
    let by_command = async {
        let status = cluster.command(0, &["topic", "read", TOPIC]).stdout(Stdio::null()).status().await?;
        anyhow::ensure!(status.success(), "`topic read` failed");
        Ok(())
    };
    report("reading all with `topic read`", "MiB/s", rate(time(by_command).await?), peer.map(|peer| peer[0]));
    evict(cluster.dir())?;
    report("a new replica", "MiB/s", rate(time(replace_replica(&mut cluster)).await?), peer.map(|peer| peer[1]));
    let appends = append(Client::connect_all(&cluster, 16).await?, BATCH_RECORDS, timing.time).await?;
    report("appends of 256 bytes, in batches", "records/s", appends, Some(("none stored", empty_appends)));
    Ok(cases)
}

async fn time(work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<Duration> {
    let started = Instant::now();
    work.await.map(|()| started.elapsed())
}

async fn filled(args: &Topic, build: &Build, value: &[u8], records: u64) -> anyhow::Result<Cluster> {
    let cluster = start(args, build, None).await?;
    cluster.api(0)?.call(topics::SET_QUOTA, []).body(&TopicQuota { bytes: 1 << 40 }).await?;
    let api = client::api(&cluster, cluster.leader().await?)?;
    let batch = vec![NewRecord::new(value); (FILL_BATCH_BYTES / value.len()).clamp(1, 10_000)];
    let sizes = (0..records).step_by(batch.len()).map(|first| batch.len().min((records - first) as usize));
    let appends = stream::iter(sizes).map(|size| api.append(TOPIC, &batch[..size]).into_future());
    appends.buffer_unordered(4).try_for_each(async |_| Ok(())).await?;
    Ok(cluster)
}

async fn read_at_random(cluster: &Cluster, records: u64, time: Duration) -> anyhow::Result<Sample> {
    let (api, mut latencies, mut offset) = (client::api(cluster, 0)?, Vec::new(), 0);
    let mut elapsed = Duration::ZERO;
    while elapsed < time {
        if latencies.len().is_multiple_of(100) {
            evict(&data_dir(cluster, 0).join("topics"))?;
        }
        offset = (offset + 2_654_435_761) % records;
        let query = RecordsQuery { from: Some(offset.to_string()), limit: Some(1), ..RecordsQuery::default() };
        let sent_at = Instant::now();
        api.call(topics::READ, [TOPIC]).query(&query).send().await?.bytes().await?;
        elapsed += *latencies.push_mut(sent_at.elapsed());
    }
    Ok(Sample::from_latencies(latencies, elapsed))
}

/// Kills a follower, and waits until it serves a linearizable read again.
async fn restart(cluster: &mut Cluster) -> anyhow::Result<()> {
    let index = (cluster.leader().await? + 1) % NODES;
    cluster.control[index].kill().await?;
    cluster.control[index].start()?;
    while client::api(cluster, index)?.call(topics::SHOW, [TOPIC]).without_retries().await.is_err() {
        cluster.control[index].ensure_running()?;
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Deletes the data of the last node, and waits until it has the files of the first again.
async fn replace_replica(cluster: &mut Cluster) -> anyhow::Result<()> {
    let (first, last) = (data_dir(cluster, 0), data_dir(cluster, NODES - 1));
    let count = |dir: &Path| {
        files_below(&dir.join("topics")).iter().filter(|file| file.extension() != Some("tmp".as_ref())).count()
    };
    cluster.control[NODES - 1].kill().await?;
    fs::rename(&last, last.with_extension("old"))?;
    cluster.control[NODES - 1].start()?;
    while count(&last) < count(&first) {
        cluster.control[NODES - 1].ensure_running()?;
        sleep(10 * POLL_INTERVAL).await;
    }
    Ok(())
}

fn data_dir(cluster: &Cluster, index: usize) -> PathBuf {
    cluster.dir().join(control_name(index))
}

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_file() { vec![path] } else { files_below(&path) }).collect()
}

fn size_of_files(dir: &Path) -> anyhow::Result<u64> {
    Ok(files_below(dir).iter().filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum())
}

/// Removes the files below a directory from the page cache.
fn evict(dir: &Path) -> anyhow::Result<()> {
    for file in files_below(dir).iter().filter_map(|file| File::open(file).ok()) {
        file.sync_data()?;
        fadvise(&file, 0, None, Advice::DontNeed)?;
    }
    Ok(())
}
