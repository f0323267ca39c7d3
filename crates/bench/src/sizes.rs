//! `sizes`: measures the bytes that a task restart writes to the Raft log, and the bytes that a worker downloads for a
//! new binary. Both are read from the control node's metrics.

use crate::args::{Build, Timing};
use crate::cluster::Cluster;
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
use anyhow::Context as _;
use longshore_api::health;
use longshore_api::instances::{self, StartFlow};
use longshore_api::tasks::{self, Task, TaskState};
use longshore_wire::Transport;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// The number of paused tasks that run alongside the restarted task.
const PAUSED_TASKS: usize = 100;
const LOG_BYTES_METRIC: &str = "longshore_raft_log_bytes";
/// The metric that counts the bytes of bulk transfers, such as files, that a control node has sent.
pub(crate) const BULK_SENT_METRIC: &str = "longshore_session_bytes_total{direction=\"sent\",kind=\"bulk\"}";

/// Runs the `sizes` benchmark: Raft log bytes per task restart, and download bytes per binary.
pub(crate) async fn sizes(timing: Timing, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    let [build] = builds else { anyhow::bail!("this benchmark measures one build; omit --against") };
    let mut cluster = Cluster::start(build, None, 1, &[Transport::Wss]).await?;
    cluster.add_fleet(1, Transport::Wss).await?;
    let binary = if timing.quick { Path::new("/bin/sh") } else { &build.binary };
    Ok(vec![measure_restart(&mut cluster, timing).await?, measure_download(&cluster, binary).await?])
}

/// Measures how many bytes one `task restart` adds to the Raft log.
async fn measure_restart(cluster: &mut Cluster, timing: Timing) -> anyhow::Result<Case> {
    let app = cluster.dir().join("idle");
    fs::create_dir(&app)?;
    fs::write(app.join("app.toml"), "name = \"idle\"\nruntime = \"exec\"\n[flows.main]\nentry = [\"./run.sh\"]\n")?;
    fs::write(app.join("run.sh"), "#!/bin/sh\nexec sleep 900\n")?;
    fs::set_permissions(app.join("run.sh"), Permissions::from_mode(0o755))?;
    cluster.run(&["app", "deploy", "idle"]).await?;
    cluster.run(&["flow", "start", "idle", "--name", "restarted", "--wait"]).await?;
    let task = cluster
        .api(0)?
        .call(tasks::LIST, [])
        .await?
        .pop()
        .context("the benchmark flow was started, but the task list is empty")?
        .task;
    let alone = restart_bytes(cluster, &task, timing).await?;
    let count = if timing.quick { 2 } else { PAUSED_TASKS };
    for number in 0..count {
        let flow = StartFlow { instance: Some(format!("held-{number}")), paused: true, ..StartFlow::default() };
        cluster.api(0)?.call(instances::START, ["idle", "main"]).body(&flow).await?;
    }
    cluster.wait(tasks::LIST, |tasks| count_in_state(tasks, TaskState::Paused) == count).await?;
    let with_others = restart_bytes(cluster, &task, timing).await?;
    // Stop the task, because it would outlive a killed worker.
    cluster.run(&["flow", "stop", "restarted", "--wait"]).await?;
    let name = format!("Raft log written for one `task restart` with {count} other tasks");
    let mut case = Case::new(name, "bytes", PrimaryMetric::Rate, &[Comparison::Baseline("alone")]);
    for (with_others, alone) in with_others.into_iter().zip(alone) {
        case.add_round(vec![with_others, alone]);
    }
    Ok(case)
}

/// Returns the growth of the Raft log for one restart in each round.
async fn restart_bytes(cluster: &mut Cluster, task: &str, timing: Timing) -> anyhow::Result<Vec<Sample>> {
    let mut rounds = Vec::new();
    for _ in 0..timing.rounds {
        let before = metric(cluster, LOG_BYTES_METRIC).await?;
        cluster.run(&["task", "restart", task]).await?;
        cluster.wait(tasks::LIST, |tasks| count_in_state(tasks, TaskState::Running) == 1).await?;
        rounds.push(Sample::value(metric(cluster, LOG_BYTES_METRIC).await? - before));
    }
    Ok(rounds)
}

fn count_in_state(tasks: &[Task], state: TaskState) -> usize {
    tasks.iter().filter(|task| task.state == state).count()
}

/// Measures the bytes sent to deliver a binary, using `file send`, which shares its transfer path with `node upgrade`.
async fn measure_download(cluster: &Cluster, binary: &Path) -> anyhow::Result<Case> {
    let before = metric(cluster, BULK_SENT_METRIC).await?;
    cluster.run(&["file", "send", &binary.to_string_lossy(), "--all"]).await?;
    let bytes = [metric(cluster, BULK_SENT_METRIC).await? - before, fs::metadata(binary)?.len() as f64];
    let name = "download size of the binary, excluding TCP and TLS headers";
    let mut case = Case::new(name, "MB", PrimaryMetric::Rate, &[Comparison::Peer("the file".to_owned())]);
    case.add_round(bytes.map(|bytes| Sample::value(bytes / 1e6)).to_vec());
    Ok(case)
}

/// Reads the current value of a metric from the first control node.
pub(crate) async fn metric(cluster: &Cluster, name: &str) -> anyhow::Result<f64> {
    let text = cluster.api(0)?.call(health::METRICS, []).send().await?.bytes().await?;
    let value = std::str::from_utf8(&text)?.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    value.with_context(|| format!("the control node has no metric {name}"))
}
