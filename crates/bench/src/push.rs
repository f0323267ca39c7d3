//! `push`: measures the transfer of an archive from a control node to a worker, until its task is running, compared
//! with a bare copy of the same size.

mod shaped_link;

use crate::args::{Build, Push, Timing};
use crate::bare::BareConnection;
use crate::cluster::Cluster;
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
use longshore_api::tasks::{self, Task, TaskState};
use longshore_wire::Transport;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};

/// Runs the `push` benchmark: archive transfer to a worker.
pub(crate) async fn push(args: &Push, timing: Timing, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    let size = if timing.quick { 4 } else { args.size };
    let mut cases = Vec::new();
    if args.line {
        for transport in &args.transports {
            cases.push(shaped_link::measure_requests_during_push(*transport, timing, builds).await?);
        }
        return Ok(cases);
    }
    let mut others: Vec<Comparison> = builds.iter().skip(1).map(|build| Comparison::Peer(build.name.clone())).collect();
    others.push(Comparison::Baseline("bare copy"));
    for transport in &args.transports {
        let mut clusters = Vec::new();
        for build in builds {
            let cluster = Cluster::start(build, None, 1, &[*transport]).await?;
            deploy(&cluster, size).await?;
            clusters.push(cluster);
        }
        let mut copy = BareConnection::copy(*transport).await?;
        let mut case = Case::new(format!("push of {size} MiB over {transport}"), "GB/s", PrimaryMetric::Rate, &others);
        let bytes = u64::from(size) << 20;
        let rate = |time: Duration| Sample::value(bytes as f64 / 1e9 / time.as_secs_f64());
        for round in 0..timing.rounds {
            let mut figures = Vec::new();
            for cluster in &mut clusters {
                figures.push(rate(push_once(cluster, *transport, round).await?));
            }
            figures.push(rate(copy.download(bytes).await?));
            case.add_round(figures);
        }
        cases.push(case);
    }
    Ok(cases)
}

/// Deploys an app whose archive contains `size` MiB of random data.
async fn deploy(cluster: &Cluster, size: u32) -> anyhow::Result<()> {
    let app = cluster.dir().join("bulk");
    fs::create_dir(&app)?;
    fs::write(app.join("app.toml"), "name = \"bulk\"\nruntime = \"exec\"\n[flows.main]\nentry = [\"./run.sh\"]\n")?;
    fs::write(app.join("run.sh"), "#!/bin/sh\nexec sleep 3600\n")?;
    fs::set_permissions(app.join("run.sh"), fs::Permissions::from_mode(0o755))?;
    let mut random = vec![0; 1 << 20];
    File::open("/dev/urandom")?.read_exact(&mut random)?;
    let mut file = File::create(app.join("bulk"))?;
    for _ in 0..size {
        file.write_all(&random)?;
    }
    cluster.run(&["app", "deploy", "bulk"]).await?;
    Ok(fs::remove_dir_all(&app)?)
}

/// Starts the app on a new worker that does not have the archive yet, and returns the time until its task is running.
async fn push_once(cluster: &mut Cluster, transport: Transport, round: u32) -> anyhow::Result<Duration> {
    let worker = format!("worker-{round}");
    cluster.add_worker(&worker, transport, None).await?;
    let start = Instant::now();
    cluster.run(&["flow", "start", "bulk", "--name", &worker, "--where", &worker]).await?;
    let is_running = |task: &Task| task.instance == worker && task.state == TaskState::Running;
    cluster.wait(tasks::LIST, |tasks| tasks.iter().any(is_running)).await?;
    let time = start.elapsed();
    // Stop the task first, because it would outlive a killed worker.
    cluster.run(&["flow", "stop", &worker, "--wait"]).await?;
    cluster.remove_worker().await?;
    Ok(time)
}
