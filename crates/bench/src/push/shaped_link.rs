//! `push --line`: measures requests to a worker while it downloads an archive over a 100 Mbit/s link.
//!
//! The control node and the worker run in separate network namespaces, connected by a rate-limited veth pair. This
//! process reaches the control node over a second pair without a rate limit.
//!
//! ```text
//! here 10.214.0.1 ── 10.214.0.2 control 10.214.0.5 ══ 100 Mbit/s ══ 10.214.0.6 worker
//! ```

use super::deploy;
use crate::args::{Build, Timing};
use crate::cluster::{Cluster, ListenAddresses};
use crate::figures::{Case, Comparison, PrimaryMetric};
use crate::session;
use anyhow::Context as _;
use longshore_api::tasks::{self, TaskState};
use longshore_wire::{Role, Transport};
use std::process::Command;

/// The approximate throughput of the 100 Mbit/s link, used to size the archive.
const LINK_MIB_PER_SECOND: f64 = 12.0;
/// The Linux network namespace in which the control node runs.
const CONTROL_NAMESPACE: &str = "longshore-bench-control";
/// The Linux network namespace in which the worker runs.
const WORKER_NAMESPACE: &str = "longshore-bench-worker";
/// Creates the namespaces and the link. A packet waits at most 20 ms in the link's queue.
const SETUP_SCRIPT: &str = "set -e
ip netns add longshore-bench-control
ip netns add longshore-bench-worker
ip link add lsb0 type veth peer name lsb1 netns longshore-bench-control
ip -n longshore-bench-control link add lsb2 type veth peer name lsb3 netns longshore-bench-worker
ip addr add 10.214.0.1/30 dev lsb0
ip -n longshore-bench-control addr add 10.214.0.2/30 dev lsb1
ip -n longshore-bench-control addr add 10.214.0.5/30 dev lsb2
ip -n longshore-bench-worker addr add 10.214.0.6/30 dev lsb3
ip link set lsb0 up
ip -n longshore-bench-control link set lo up
ip -n longshore-bench-control link set lsb1 up
ip -n longshore-bench-control link set lsb2 up
ip -n longshore-bench-worker link set lo up
ip -n longshore-bench-worker link set lsb3 up
tc -n longshore-bench-control qdisc add dev lsb2 root tbf rate 100mbit burst 32kbit latency 20ms
tc -n longshore-bench-worker qdisc add dev lsb3 root tbf rate 100mbit burst 32kbit latency 20ms";

/// The rate-limited link, which is removed on drop.
struct ShapedLink;

impl ShapedLink {
    fn set_up() -> anyhow::Result<Self> {
        let link = Self;
        let output = Command::new("sh").args(["-c", SETUP_SCRIPT]).output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        anyhow::ensure!(output.status.success(), "cannot set up the link (requires root, `ip` and `tc`): {stderr}");
        Ok(link)
    }
}

impl Drop for ShapedLink {
    fn drop(&mut self) {
        // Deleting the namespaces also deletes their interfaces.
        for namespace in [CONTROL_NAMESPACE, WORKER_NAMESPACE] {
            drop(Command::new("ip").args(["netns", "del", namespace]).output());
        }
    }
}

/// Measures requests to a worker while an archive is being transferred to it over a rate-limited link.
pub(super) async fn measure_requests_during_push(
    transport: Transport,
    timing: Timing,
    builds: &[Build],
) -> anyhow::Result<Case> {
    let build = builds.first().context("no longshore binary was given to benchmark")?;
    let _link = ShapedLink::set_up()?;
    let addresses = ListenAddresses {
        namespace: Some(CONTROL_NAMESPACE.to_owned()),
        api: "10.214.0.2:8138".parse()?,
        sessions: vec![(transport, "10.214.0.5:8139".parse()?), (Transport::Tcp, "10.214.0.2:8140".parse()?)],
    };
    let mut cluster = Cluster::start_at(build, None, vec![addresses]).await?;
    let worker = cluster.add_worker("worker", transport, Some(WORKER_NAMESPACE)).await?;
    // Size the archive so that the transfer lasts slightly longer than all rounds.
    let seconds = timing.time.as_secs_f64() * f64::from(timing.rounds);
    deploy(&cluster, (seconds * LINK_MIB_PER_SECOND * 1.2) as u32 + 12).await?;
    let client =
        session::open(Transport::Tcp, "10.214.0.2:8140".parse()?, &cluster.keyring(Role::Client).await?).await?;
    let mut idle = Vec::new();
    for _ in 0..timing.rounds {
        idle.push(session::run_round(&client, worker, 1, timing.time).await?);
    }
    cluster.run(&["flow", "start", "bulk"]).await?;
    let name = format!("requests during a push over {transport} at 100 Mbit/s");
    let mut case = Case::new(name, "requests/s", PrimaryMetric::P99, &[Comparison::Baseline("idle")]);
    for idle in idle {
        case.add_round(vec![session::run_round(&client, worker, 1, timing.time).await?, idle]);
    }
    let tasks = cluster.api(0)?.call(tasks::LIST, []).await?;
    anyhow::ensure!(
        tasks.iter().all(|task| task.state != TaskState::Running),
        "the archive transfer finished before all measurement rounds were complete"
    );
    Ok(case)
}
