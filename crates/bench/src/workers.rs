//! `workers`: many idle workers on one control node, and their return after it was killed.
//!
//! The workers are simulated; the control node is whole.

use crate::args::{Build, Pace, Workers};
use crate::cluster::Cluster;
use crate::figures::{Case, Figures, Main, Other};
use crate::simulated::Fleet;
use longshore_wire::Role;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Time for all workers to be attached.
const ATTACH: Duration = Duration::from_secs(180);
/// Pause between two looks.
const POLL: Duration = Duration::from_millis(20);

/// What is measured; the figures of [`measure`] have the same order.
const CASES: [(&str, &str); 7] = [
    ("first arrival: until all workers are attached", "s"),
    ("memory of the control node per idle worker", "KiB"),
    ("processor time of the control node while they are idle", "% of a core"),
    ("sessions lost while they are idle", "sessions"),
    ("control node killed and started again: until all workers are attached", "s"),
    ("processor time of the control node until then", "s"),
    ("attempts of workers that failed until then", "attempts"),
];

pub(crate) async fn workers(args: &Workers, pace: Pace, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    let others: Vec<Other> = builds.iter().skip(1).map(|build| Other::Peer(build.name.clone())).collect();
    let mut sides = Vec::new();
    for build in builds {
        sides.push(measure(args, pace, build).await?);
    }
    let transport = args.transport;
    let cases = CASES.iter().enumerate().map(|(number, (name, unit))| {
        let mut case = Case::new(format!("{name}, over {transport}"), unit, Main::Rate, &others);
        case.add(sides.iter().map(|side| Figures::value(side[number])).collect());
        case
    });
    Ok(cases.collect())
}

async fn measure(args: &Workers, pace: Pace, build: &Build) -> anyhow::Result<[f64; 7]> {
    let (count, idle, settle) = match pace.quick {
        true => (5, pace.time, pace.time),
        false => (args.count, args.idle, args.settle),
    };
    let mut cluster = Cluster::start(build, None, 1, &[args.transport]).await?;
    sleep(settle / 5).await;
    let empty = cluster.control[0].memory()?;
    let address = cluster.address(0, args.transport)?;
    let mut fleet = Fleet::new(args.transport, vec![address], cluster.keyring(Role::Worker)?)?;
    let start = Instant::now();
    (0..count).try_for_each(|number| fleet.start(number))?;
    until_attached(&fleet, count, 0).await?;
    let arrival = start.elapsed();

    sleep(settle).await;
    let (processor, lost) = (cluster.control[0].processor_time()?, fleet.lost());
    sleep(idle).await;
    let busy = cluster.control[0].processor_time()?.saturating_sub(processor);
    let lost = fleet.lost() - lost;
    let memory = (cluster.control[0].memory()? - empty) / f64::from(count);

    let (before, failed) = (fleet.lost(), fleet.failed());
    cluster.control[0].kill().await?;
    let start = Instant::now();
    cluster.control[0].start()?;
    until_attached(&fleet, count, before + count).await?;
    let back = start.elapsed();
    let processor = cluster.control[0].processor_time()?;
    let failed = fleet.failed() - failed;
    cluster.wait_ready(count).await?;
    Ok([
        arrival.as_secs_f64(),
        memory,
        busy.as_secs_f64() / idle.as_secs_f64() * 100.0,
        f64::from(lost),
        back.as_secs_f64(),
        processor.as_secs_f64(),
        f64::from(failed),
    ])
}

/// Waits until so many workers are attached, and so many sessions have ended.
async fn until_attached(fleet: &Fleet, count: u32, ended: u32) -> anyhow::Result<()> {
    let start = Instant::now();
    while fleet.attached() < count || fleet.lost() < ended {
        let (attached, error) = (fleet.attached(), fleet.last_error());
        anyhow::ensure!(start.elapsed() < ATTACH, "{attached} of {count} workers attached in {ATTACH:?}: {error}");
        sleep(POLL).await;
    }
    Ok(())
}
