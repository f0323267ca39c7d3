//! `longshore node drain` and `longshore drain`: drains workers, and reports progress until their tasks have stopped.

use super::change::update_nodes;
use crate::args::Globals;
use crate::args::node::{Drain, DrainLocal};
use crate::common::Remote;
use crate::common::delivery;
use crate::common::fleet::abbreviate_names;
use crate::common::nodes::warn_of_expiry;
use crate::error::{CliError, Exit};
use crate::output::warn;
use crate::output::{self, Format, sanitize};
use longshore_api::nodes::{self, DrainQuery, Node, NodeQuery, NodeState, NodeUpdate, Stranded, WantedState};
use longshore_api::tasks::TaskQuery;
use longshore_api::{Client, Consent};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const MAX_WARNINGS: usize = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Time allowed on top of the stop timeout, for workers to receive the drain and report back.
const DRAIN_TIMEOUT_MARGIN: Duration = Duration::from_secs(30);
/// The longest default stop timeout of any task, which is that of a Troy flow.
const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(90);

/// Runs `longshore node drain`: marks the target workers as drained, and waits until their tasks have stopped.
pub(super) async fn drain(remote: &Remote, args: &Drain) -> anyhow::Result<()> {
    let remote = &remote.consenting(Consent::Force, args.force);
    let state = Some(WantedState::Drained);
    let deadline_ms = args.deadline.map(to_millis);
    let node = args.targets.nodes.first().filter(|_| args.targets.nodes.len() == 1).cloned();
    let query = TaskQuery { node, selector: args.targets.selector.clone(), ..TaskQuery::default() };
    let mut tasks = delivery::tasks_before_stop(&remote.api, query).await;
    let updated =
        update_nodes(remote, &args.targets, &NodeUpdate { state, deadline_ms, ..NodeUpdate::default() }).await?;
    warn_of_expiry(&updated);
    warn_of_interruptions(&updated);
    let ids: BTreeSet<String> = updated.into_iter().map(|node| node.id).collect();
    tasks.retain(|task| ids.contains(&task.node));
    warn(delivery::describe_left_behind(&tasks).as_deref());
    let start = Instant::now();
    let mut give_up_at = start + drain_timeout(args.deadline, None);
    let mut last_line = String::new();
    loop {
        let nodes = fetch_draining_nodes(&remote.api, &ids, give_up_at).await?;
        let max_stop_timeout_ms = nodes.iter().filter_map(|node| node.stop_timeout_ms).max();
        give_up_at = give_up_at.max(start + drain_timeout(args.deadline, max_stop_timeout_ms));
        let progress = DrainSummary::from_nodes(&nodes);
        let line = progress.to_string();
        if line != last_line && progress.draining > 0 {
            output::message(&line);
            last_line = line;
        }
        if progress.draining == 0 {
            warn_of_stranded(nodes.iter().flat_map(|node| node.stranded.iter().flatten()));
            remote.print(&nodes, |_| {
                output::message(&progress.to_string());
                Ok(())
            })?;
            return progress.check_complete(ids.len());
        }
        if Instant::now() > give_up_at {
            let message = format!(
                "{progress}; timed out waiting for the drain; see `longshore task list` for the remaining tasks"
            );
            return Err(CliError::new(Exit::TimedOut, message).into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn warn_of_interruptions(drained: &[Node]) {
    let mut warnings = drained.iter().flat_map(|node| &node.interruptions);
    warnings.by_ref().take(MAX_WARNINGS).for_each(|warning| warn(Some(warning)));
    let more = warnings.count();
    warn((more > 0).then(|| format!("this interrupts {more} more sites or scheduled runs")).as_deref());
}

/// Returns how long a drain may take, given the longest stop timeout among the tasks.
fn drain_timeout(deadline: Option<Duration>, stop_timeout_ms: Option<u64>) -> Duration {
    deadline.unwrap_or(DEFAULT_STOP_TIMEOUT.max(Duration::from_millis(stop_timeout_ms.unwrap_or(0))))
        + DRAIN_TIMEOUT_MARGIN
}

/// Warns about each instance that has too few eligible workers left once the target workers are drained.
fn warn_of_stranded<'a>(stranded: impl Iterator<Item = &'a Stranded>) {
    let warning = |stranded: &Stranded| {
        let instance = sanitize(&stranded.instance);
        let reason = sanitize(&stranded.reason);
        match stranded.remaining {
            0 => format!("warning: {instance} is no longer running on any worker: {reason}"),
            count => format!("warning: {instance} has too few tasks ({count} left): {reason}"),
        }
    };
    let warnings: BTreeSet<String> = stranded.map(warning).collect();
    for warning in &warnings {
        output::message(warning);
    }
}

fn to_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Fetches the nodes in `ids` whose desired state is still `drained`. Retries temporary errors, such as during a leader
/// election.
async fn fetch_draining_nodes(
    client: &Client,
    ids: &BTreeSet<String>,
    give_up_at: Instant,
) -> anyhow::Result<Vec<Node>> {
    let query = NodeQuery { selector: Some("wanted=drained".to_owned()), ..NodeQuery::default() };
    loop {
        match client.call(nodes::LIST, []).query(&query).await.map_err(CliError::from) {
            Ok(nodes) => return Ok(nodes.into_iter().filter(|node| ids.contains(&node.id)).collect()),
            Err(error) if error.is_temporary() && Instant::now() <= give_up_at => {
                tokio::time::sleep(POLL_INTERVAL).await
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// The progress of draining a set of workers.
#[derive(Debug, Default, PartialEq, Eq)]
struct DrainSummary {
    /// The number of workers that have finished draining.
    drained: usize,
    /// The number of connected workers that are still draining.
    draining: usize,
    /// The number of tasks that have not stopped yet.
    tasks: usize,
    /// The names of the workers that are not connected.
    disconnected: Vec<String>,
}

impl DrainSummary {
    fn from_nodes(nodes: &[Node]) -> Self {
        let mut progress = Self::default();
        for node in nodes {
            match node.state {
                NodeState::Stopped if node.tasks == 0 => progress.drained += 1,
                NodeState::NotConnected | NodeState::Launching => progress.disconnected.push(sanitize(&node.name)),
                _ => {
                    progress.draining += 1;
                    progress.tasks += node.tasks;
                }
            }
        }
        progress
    }

    /// Fails if any worker is disconnected, or if fewer than `expected` workers were drained.
    fn check_complete(&self, expected: usize) -> anyhow::Result<()> {
        if !self.disconnected.is_empty() {
            let disconnected = abbreviate_names(&self.disconnected);
            let message = format!(
                "these workers are not connected, so their tasks may still run: {disconnected}. They will be drained as soon as they connect"
            );
            return Err(CliError::new(Exit::Unreachable, message).into());
        }
        if self.drained < expected {
            let message = "the drain is incomplete: some workers were set to ready or removed before it finished";
            return Err(CliError::new(Exit::Conflict, message).into());
        }
        Ok(())
    }
}

impl std::fmt::Display for DrainSummary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of {} workers drained", self.drained, self.drained + self.draining + self.disconnected.len())?;
        if self.draining > 0 { write!(f, ", {} left", output::format_count(self.tasks, "task")) } else { Ok(()) }
    }
}

/// Runs `longshore drain`, which drains the local worker through its socket.
pub(crate) async fn drain_local(globals: &Globals, args: &DrainLocal) -> anyhow::Result<()> {
    let client = crate::client::worker_client(globals, args.socket.as_deref()).await?;
    let query = DrainQuery { deadline_ms: args.deadline.map(to_millis) };
    let mut progress = client.call(nodes::DRAIN, []).query(&query).await?;
    if !progress.failed_jobs.is_empty() {
        let jobs = output::format_names(&progress.failed_jobs);
        output::message(&format!("these failed jobs stay stopped until `longshore task restart`: {jobs}"));
    }
    let give_up_at = Instant::now() + drain_timeout(args.deadline, progress.stop_timeout_ms);
    let mut last_remaining = 0;
    while progress.worker.state != NodeState::Stopped || progress.committed == Some(false) {
        let remaining = progress.worker.tasks.len();
        if remaining != last_remaining {
            output::message(&format!("{} left", output::format_count(remaining, "task")));
            last_remaining = remaining;
        }
        if Instant::now() > give_up_at {
            let message = match remaining {
                0 => {
                    "all tasks on this worker have stopped, but the cluster has not confirmed the drain; check the worker's log".to_owned()
                }
                _ => format!("{remaining} tasks did not stop in time; check the worker's log"),
            };
            return Err(CliError::new(Exit::TimedOut, message).into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        progress = client.call(nodes::DRAIN_PROGRESS, []).await?;
    }
    warn_of_stranded(progress.stranded.iter().flatten());
    if globals.format() == Format::Json {
        return output::json(&progress);
    }
    let name = sanitize(&progress.worker.name);
    output::message(&format!("{name} is drained; `longshore node ready {name}` makes it accept tasks again"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use NodeState::{Connecting, NotConnected, Stopped, Stopping};

    #[test]
    fn drain_timeout_defaults_to_the_longest_stop_timeout() {
        let seconds = |deadline: Option<u64>, stop_timeout_ms| {
            drain_timeout(deadline.map(Duration::from_secs), stop_timeout_ms).as_secs()
        };
        assert_eq!(
            [seconds(None, None), seconds(None, Some(600_000)), seconds(Some(5), Some(600_000))],
            [120, 630, 35]
        );
    }

    #[test]
    fn disconnected_worker_does_not_count_as_drained() {
        let node = |name: &str, state| Node {
            name: name.into(),
            state,
            tasks: if state == Stopped { 0 } else { 2 },
            ..Node::default()
        };
        assert_eq!(
            DrainSummary::from_nodes(&[Node { tasks: 1, ..node("a", Stopped) }]).draining,
            1,
            "the task's exit is not committed yet"
        );
        let busy = DrainSummary::from_nodes(&[node("a", Stopped), node("b", Stopping), node("c", Connecting)]);
        assert_eq!(busy.to_string(), "1 of 3 workers drained, 4 tasks left");
        let disconnected = DrainSummary::from_nodes(&[node("a", Stopped), node("b", NotConnected)]);
        assert_eq!((disconnected.draining, disconnected.to_string().as_str()), (0, "1 of 2 workers drained"));
        assert!(disconnected.check_complete(2).unwrap_err().to_string().contains(": b."));
        assert!(
            DrainSummary::from_nodes(&[node("a", Stopped)]).check_complete(2).is_err(),
            "the second worker was made ready"
        );
    }
}
