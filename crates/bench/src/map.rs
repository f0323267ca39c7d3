//! `map`: measures how the rate of jobs depends on the number of workers. They are simulated, and echo each job at once.

use crate::args::{Build, Timing};
use crate::cluster::Cluster;
use crate::fanout::wait_until_all_ready;
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
use crate::simulated::Fleet;
use longshore_wire::{Role, Transport};
use std::fs;
use std::time::{Duration, Instant};

/// The fleet that the large one is compared with.
const FEW_WORKERS: u32 = 10;

pub(crate) async fn map(count: u32, timing: Timing, build: &Build) -> anyhow::Result<Vec<Case>> {
    let (count, jobs) = if timing.quick { (2 * FEW_WORKERS, 1000) } else { (count, 100_000) };
    let cluster = Cluster::start(build, None, 1, &[Transport::Tls]).await?;
    let mut fleet =
        Fleet::new(Transport::Tls, vec![cluster.address(0, Transport::Tls)?], cluster.keyring(Role::Worker).await?)?;
    for number in 0..count {
        fleet.start_labelled(number, if number < FEW_WORKERS { "few".parse()? } else { Default::default() })?;
    }
    while fleet.attached() < count {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    wait_until_all_ready(&cluster, 0).await?;
    let (app, input) = (cluster.dir().join("cat"), cluster.dir().join("lines"));
    fs::create_dir(&app)?;
    fs::write(app.join("app.toml"), "[requests.main]\nentry = [\"/bin/cat\"]\n")?;
    fs::write(&input, "job\n".repeat(jobs))?;
    cluster.run(&["app", "deploy", "cat"]).await?;
    let few = Comparison::Peer(format!("{FEW_WORKERS} workers"));
    let mut case = Case::new(format!("{jobs} jobs on {count} workers"), "jobs/s", PrimaryMetric::Rate, &[few]);
    for _ in 0..timing.rounds {
        let mut samples = Vec::new();
        for selector in ["role=worker", "few"] {
            let mut command = cluster.command(0, &["map", "cat", "--lines", "--where", selector]);
            let start = Instant::now();
            let output = command.stdin(fs::File::open(&input)?).output().await?;
            anyhow::ensure!(output.status.success(), "`map` failed: {}", String::from_utf8_lossy(&output.stderr));
            samples.push(Sample::value(jobs as f64 / start.elapsed().as_secs_f64()));
        }
        case.add_round(samples);
    }
    Ok(vec![case])
}
