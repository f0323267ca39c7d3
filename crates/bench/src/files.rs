//! `files`: measures an app with many small files on its way from a directory to a running task, on three control nodes.
//! The baseline is `tar`, which neither hashes nor verifies.

use crate::args::{Build, Timing};
use crate::cluster::{Cluster, temporary_dir};
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
use crate::node::Node;
use anyhow::Context as _;
use longshore_wire::Transport;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Instant;
use tokio::process::Command;

/// The number of files in a `--quick` smoke test.
const QUICK_FILES: u32 = 50;
const FILES_PER_DIR: u32 = 20;
const FILE_BYTES: usize = 1000;
/// The task is ready at once, so that the start time is that of the download, the unpacking and the verification.
const APP_TOML: &str = "[flows.main]\nentry = [\"./run.sh\"]\nready = \"1ms\"\n";

/// Runs the `files` benchmark with an app of each size in `counts`.
pub(crate) async fn files(counts: &[u32], timing: Timing, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    let [build] = builds else { anyhow::bail!("this benchmark measures one build; omit --against") };
    let mut cases = Vec::new();
    for &count in if timing.quick { &[QUICK_FILES] } else { counts } {
        let dir = temporary_dir(None)?;
        create_app(&dir.path().join("many"), count)?;
        let case = |name: &str, unit, baseline: Option<&'static str>| {
            let comparisons = baseline.map(Comparison::Baseline);
            Case::new(format!("{count} files: {name}"), unit, PrimaryMetric::Rate, comparisons.as_slice())
        };
        let mut measured = [
            case("pack", "ms", Some("tar -c")),
            case("deploy the archive", "ms", None),
            case("start on a worker", "ms", Some("tar -x and sync")),
            case("peak memory of the control node", "MiB", None),
            case("peak memory of the worker", "MiB", None),
        ];
        for _ in 0..timing.rounds {
            for (case, values) in measured.iter_mut().zip(measure_round(build, dir.path()).await?) {
                case.add_round(values.into_iter().map(Sample::value).collect());
            }
        }
        cases.extend(measured);
    }
    Ok(cases)
}

/// Creates an app whose files are laid out like npm packages.
fn create_app(app: &Path, count: u32) -> anyhow::Result<()> {
    for number in 0..count {
        let dir = app.join(format!("node_modules/package-{}/lib", number / FILES_PER_DIR));
        fs::create_dir_all(&dir)?;
        fs::write(dir.join(format!("module-{number}.js")), format!("{number:FILE_BYTES$}"))?;
    }
    fs::write(app.join("app.toml"), APP_TOML)?;
    fs::write(app.join("run.sh"), "#!/bin/sh\nexec sleep 3600\n")?;
    Ok(fs::set_permissions(app.join("run.sh"), Permissions::from_mode(0o755))?)
}

/// Packs, deploys and starts the app in `dir`/many on a new cluster. Returns the values of each case, with its baseline.
async fn measure_round(build: &Build, dir: &Path) -> anyhow::Result<[Vec<f64>; 5]> {
    let mut cluster = Cluster::start(build, None, 3, &[Transport::Tls]).await?;
    cluster.add_worker("worker", Transport::Tls, None).await?;
    let app = dir.join("many");
    let app = app.to_str().context("the path of the temporary directory is not UTF-8")?;
    let pack = time_ms(cluster.run(&["app", "pack", app, "--output", "many.tar"])).await?;
    let deploy = time_ms(cluster.run(&["app", "deploy", "many.tar"])).await?;
    let start = time_ms(cluster.run(&["flow", "start", "many", "--wait"])).await?;
    // The task would outlive its worker.
    cluster.run(&["flow", "stop", "many", "--wait"]).await?;
    let scratch = temporary_dir(None)?;
    let tar_create = time_ms(run_script("tar -cf plain.tar -C \"$0\" .", app, scratch.path())).await?;
    let tar_extract = time_ms(run_script("tar -xf plain.tar && sync -f .", app, scratch.path())).await?;
    Ok([
        vec![pack, tar_create],
        vec![deploy],
        vec![start, tar_extract],
        vec![peak_memory_mib(&cluster.control[0])?],
        vec![peak_memory_mib(&cluster.workers()[0])?],
    ])
}

async fn time_ms(work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<f64> {
    let start = Instant::now();
    work.await?;
    Ok(start.elapsed().as_secs_f64() * 1000.0)
}

/// Runs a shell script in `dir`, with `argument` as `$0`.
async fn run_script(script: &str, argument: &str, dir: &Path) -> anyhow::Result<()> {
    let status = Command::new("sh").args(["-c", script, argument]).current_dir(dir).status().await?;
    anyhow::ensure!(status.success(), "`{script}` failed ({status})");
    Ok(())
}

/// Returns the highest resident set size that a node has had.
fn peak_memory_mib(node: &Node) -> anyhow::Result<f64> {
    let status = node.read_proc_file("status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("the status has no VmHWM")?;
    Ok(crate::node::parse_kib(line)? / 1024.0)
}
