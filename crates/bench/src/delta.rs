//! `delta`: measures the bytes that a worker downloads for a new version of an app or of the binary, and its memory
//! meanwhile. The bytes come from the control node's metrics, and exclude TCP and TLS headers.

use crate::args::{Build, Timing};
use crate::cluster::Cluster;
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
use crate::sizes::{BULK_SENT_METRIC, metric};
use anyhow::Context as _;
use longshore_wire::Transport;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Command;

const APP_TOML: &str = "name = \"app\"\nruntime = \"exec\"\n[flows.main]\nentry = [\"/bin/sleep\", \"3600\"]\n";
/// With [`GENERATED_FILE_BYTES`], an app of 90 MB whose manifest and own files stay within 10,000 entries.
const GENERATED_FILES: u64 = 9_990;
const GENERATED_FILE_BYTES: usize = 9_000;
const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

/// Runs the `delta` benchmark.
pub(crate) async fn delta(args: &crate::args::Delta, timing: Timing, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    let [build] = builds else { anyhow::bail!("this benchmark measures one build; omit --against") };
    let mut cases = measure_one_line(build, timing).await?;
    for [old, new] in args.pair.as_chunks().0 {
        cases.extend(measure_pair(build, old, new).await?);
    }
    if let [old, new] = args.binaries.as_slice() {
        cases.push(measure_node_upgrade(old, new).await?);
    }
    Ok(cases)
}

async fn measure_one_line(build: &Build, timing: Timing) -> anyhow::Result<Vec<Case>> {
    let cluster = start(build).await?;
    let app = create_app(&cluster)?;
    let count = if timing.quick { 100 } else { GENERATED_FILES };
    for number in 0..count {
        fs::write(app.join(format!("module_{number}.py")), source_text(number))?;
    }
    let whole = first_version(&cluster).await?.1;
    fs::write(app.join("module_7.py"), source_text(7).replacen('\n', "\nprint('changed')\n", 1))?;
    let upgrade = upgrade(&cluster).await?;
    let name = format!("one line changed in an app of {count} files");
    let size = case(&name, "KB", upgrade.bytes / 1e3, Some(("the whole download", whole / 1e3)));
    Ok(vec![size, memory_case(&name, &upgrade)])
}

async fn measure_pair(build: &Build, old: &Path, new: &Path) -> anyhow::Result<Vec<Case>> {
    let cluster = start(build).await?;
    let files = create_app(&cluster)?.join("files");
    output(Command::new("cp").arg("-aT").arg(old).arg(&files)).await?;
    let old_archive = first_version(&cluster).await?.0;
    fs::remove_dir_all(&files)?;
    output(Command::new("cp").arg("-aT").arg(new).arg(&files)).await?;
    let upgrade = upgrade(&cluster).await?;
    let patch =
        output(Command::new("zstd").args(["-qc", "--patch-from"]).arg(old_archive).arg(&upgrade.archive)).await?;
    let name = format!("{} to {}", old.display(), new.display());
    let size = case(&name, "MB", upgrade.bytes / 1e6, Some(("zstd --patch-from", patch.len() as f64 / 1e6)));
    Ok(vec![size, memory_case(&name, &upgrade)])
}

async fn measure_node_upgrade(old: &Path, new: &Path) -> anyhow::Result<Case> {
    let cluster = start(&Build { binary: old.canonicalize()?, name: old.display().to_string(), niceness: 0 }).await?;
    let before = metric(&cluster, BULK_SENT_METRIC).await?;
    cluster.run(&["node", "upgrade", &new.canonicalize()?.to_string_lossy(), "worker"]).await?;
    let bytes = metric(&cluster, BULK_SENT_METRIC).await? - before;
    Ok(case("node upgrade", "MB", bytes / 1e6, Some(("the file", fs::metadata(new)?.len() as f64 / 1e6))))
}

async fn start(build: &Build) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::start(build, None, 1, &[Transport::Wss]).await?;
    cluster.add_worker("worker", Transport::Wss, None).await?;
    Ok(cluster)
}

fn create_app(cluster: &Cluster) -> anyhow::Result<PathBuf> {
    let app = cluster.dir().join("app");
    fs::create_dir(&app)?;
    fs::write(app.join("app.toml"), APP_TOML)?;
    Ok(app)
}

/// Deploys and starts the app. Returns the control node's copy of the archive, and the bytes downloaded.
async fn first_version(cluster: &Cluster) -> anyhow::Result<(PathBuf, f64)> {
    let archive = deploy(cluster).await?;
    let before = metric(cluster, BULK_SENT_METRIC).await?;
    cluster.run(&["flow", "start", "app", "--wait"]).await?;
    Ok((archive, metric(cluster, BULK_SENT_METRIC).await? - before))
}

/// What an upgrade of the app has cost the worker.
struct Upgrade {
    /// The control node's copy of the new archive.
    archive: PathBuf,
    bytes: f64,
    /// The peak of the resident memory above its earlier value, unpacking included.
    extra_kib: f64,
}

/// Deploys the app again, upgrades its flow, and stops it, because its task would outlive a killed worker.
async fn upgrade(cluster: &Cluster) -> anyhow::Result<Upgrade> {
    let archive = deploy(cluster).await?;
    let before = metric(cluster, BULK_SENT_METRIC).await?;
    let worker = &cluster.workers()[0];
    let initial_kib = worker.rss_kib()?;
    let mut peak_kib = initial_kib;
    let mut upgrading = std::pin::pin!(cluster.run(&["flow", "upgrade", "app"]));
    let result = loop {
        match tokio::time::timeout(MEMORY_SAMPLE_INTERVAL, &mut upgrading).await {
            Ok(result) => break result,
            Err(_) => peak_kib = peak_kib.max(worker.rss_kib()?),
        }
    };
    let bytes = metric(cluster, BULK_SENT_METRIC).await? - before;
    cluster.run(&["flow", "stop", "app", "--wait"]).await?;
    result.map(|()| Upgrade { archive, bytes, extra_kib: peak_kib - initial_kib })
}

/// Returns the control node's copy of the deployed archive.
async fn deploy(cluster: &Cluster) -> anyhow::Result<PathBuf> {
    let deployed = output(&mut cluster.command(0, &["--timeout", "5m", "app", "deploy", "app"])).await?;
    let deployed: serde_json::Value = serde_json::from_slice(&deployed)?;
    let digest = deployed["sha256"].as_str().context("`app deploy` printed no digest")?;
    Ok(cluster.dir().join(crate::cluster::control_name(0)).join("blobs").join(digest))
}

async fn output(command: &mut Command) -> anyhow::Result<Vec<u8>> {
    let program = command.as_std().get_program().display().to_string();
    let output = command.output().await.with_context(|| format!("cannot run {program}"))?;
    anyhow::ensure!(output.status.success(), "{program} failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(output.stdout)
}

/// Generates text that compresses about as well as source code.
fn source_text(seed: u64) -> String {
    let mut text = String::new();
    let mut state = seed;
    while text.len() < GENERATED_FILE_BYTES {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let _ = writeln!(text, "    value_{:x} = compute(self.items, {})", state >> 40, (state >> 24) & 0xffff);
    }
    text
}

fn memory_case(name: &str, upgrade: &Upgrade) -> Case {
    case(&format!("{name}: the worker's extra memory"), "MiB", upgrade.extra_kib / 1024.0, None)
}

fn case(name: &str, unit: &'static str, value: f64, other: Option<(&str, f64)>) -> Case {
    let comparisons = Vec::from_iter(other.map(|(name, _)| Comparison::Peer(name.to_owned())));
    let mut case = Case::new(name, unit, PrimaryMetric::Rate, &comparisons);
    case.add_round(std::iter::once(value).chain(other.map(|(_, value)| value)).map(Sample::value).collect());
    case
}
