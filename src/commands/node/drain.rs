//! `longshore node drain` and `longshore drain`: drains workers, and reports progress until their tasks have stopped.

use super::change::change;
use crate::args::Globals;
use crate::args::node::{Drain, DrainHere};
use crate::commands::{Remote, fleet};
use crate::error::{Exit, Failed};
use crate::output::{self, Format, plain};
use longshore_api::Client;
use longshore_api::nodes::{self, DrainQuery, Node, NodeQuery, NodeState, NodeUpdate, Stranded, WantedState};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(300);
/// Time allowed on top of the stop timeout, for workers to receive the drain and report back.
const REST: Duration = Duration::from_secs(30);
/// The longest default stop timeout of any task, which is that of a Troy flow.
const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(90);

pub(super) async fn drain(remote: &Remote, args: &Drain) -> anyhow::Result<()> {
    let state = Some(WantedState::Drained);
    let deadline_ms = args.deadline.map(millis);
    let told = change(remote, &args.targets, &NodeUpdate { state, deadline_ms, ..NodeUpdate::default() }).await?;
    fleet::data::warn_of_expiry(&told);
    let ids: BTreeSet<String> = told.into_iter().map(|node| node.id).collect();
    let start = Instant::now();
    let mut until = start + time_for(args.deadline, None);
    let mut said = String::new();
    loop {
        let nodes = drained(&remote.api, &ids, until).await?;
        let longest = nodes.iter().filter_map(|node| node.stop_timeout_ms).max();
        until = until.max(start + time_for(args.deadline, longest));
        let progress = Progress::of(&nodes);
        let line = progress.to_string();
        if line != said && progress.ending > 0 {
            output::say(&line);
            said = line;
        }
        if progress.ending == 0 {
            warn_of_stranded(nodes.iter().flat_map(|node| node.stranded.iter().flatten()));
            remote.print(&nodes, |_| {
                output::say(&progress.to_string());
                Ok(())
            })?;
            return progress.result(ids.len());
        }
        if Instant::now() > until {
            let why = format!("{progress}; `longshore task list` shows the tasks");
            return Err(Failed::new(Exit::TimedOut, why).into());
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Returns how long a drain may take, given the longest stop timeout among the tasks.
fn time_for(deadline: Option<Duration>, stop_timeout_ms: Option<u64>) -> Duration {
    deadline.unwrap_or(DEFAULT_STOP_TIMEOUT.max(Duration::from_millis(stop_timeout_ms.unwrap_or(0)))) + REST
}

/// Warns about each instance that has too few workers once these are drained.
fn warn_of_stranded<'a>(stranded: impl Iterator<Item = &'a Stranded>) {
    let warning = |stranded: &Stranded| {
        let instance = plain(&stranded.instance);
        let reason = plain(&stranded.reason);
        match stranded.remaining {
            0 => format!("warning: {instance} is no longer running on any worker: {reason}"),
            count => format!("warning: {instance} has too few tasks ({count} left): {reason}"),
        }
    };
    let warnings: BTreeSet<String> = stranded.map(warning).collect();
    for warning in &warnings {
        output::say(warning);
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Fetches the nodes in `ids` whose desired state is still `drained`. Retries temporary errors, such as during a leader
/// election.
async fn drained(client: &Client, ids: &BTreeSet<String>, until: Instant) -> anyhow::Result<Vec<Node>> {
    let query = NodeQuery { selector: Some("wanted=drained".to_owned()), ..NodeQuery::default() };
    loop {
        match client.call(nodes::LIST, []).query(&query).await.map_err(Failed::from) {
            Ok(nodes) => return Ok(nodes.into_iter().filter(|node| ids.contains(&node.id)).collect()),
            Err(error) if error.is_temporary() && Instant::now() <= until => tokio::time::sleep(POLL).await,
            Err(error) => return Err(error.into()),
        }
    }
}

/// The progress of draining a set of workers.
#[derive(Debug, Default, PartialEq, Eq)]
struct Progress {
    done: usize,
    ending: usize,
    /// The number of tasks that have not stopped yet.
    tasks: usize,
    /// The names of the workers that are not connected.
    away: Vec<String>,
}

impl Progress {
    fn of(nodes: &[Node]) -> Self {
        let mut progress = Self::default();
        for node in nodes {
            match node.state {
                NodeState::Stopped if node.tasks == 0 => progress.done += 1,
                NodeState::NotConnected | NodeState::Launching => progress.away.push(plain(&node.name)),
                _ => {
                    progress.ending += 1;
                    progress.tasks += node.tasks;
                }
            }
        }
        progress
    }

    fn result(&self, wanted: usize) -> anyhow::Result<()> {
        if !self.away.is_empty() {
            let away = fleet::some(&self.away);
            let why = format!(
                "not connected, so their tasks may still run: {away}. They will be drained as soon as they connect"
            );
            return Err(Failed::new(Exit::Unreachable, why).into());
        }
        if self.done < wanted {
            let why = "some workers were made ready again, or removed, before they were drained";
            return Err(Failed::new(Exit::Conflict, why).into());
        }
        Ok(())
    }
}

impl std::fmt::Display for Progress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of {} workers drained", self.done, self.done + self.ending + self.away.len())?;
        if self.ending > 0 { write!(f, ", {} tasks left", self.tasks) } else { Ok(()) }
    }
}

/// Runs `longshore drain`, which drains the local worker through its socket.
pub(crate) async fn drain_here(globals: &Globals, args: &DrainHere) -> anyhow::Result<()> {
    let client = crate::client::worker(globals, args.socket.as_deref()).await?;
    let query = DrainQuery { deadline_ms: args.deadline.map(millis) };
    let mut progress = client.call(nodes::DRAIN, []).query(&query).await?;
    let until = Instant::now() + time_for(args.deadline, progress.stop_timeout_ms);
    let mut said = 0;
    while progress.worker.state != NodeState::Stopped || progress.committed == Some(false) {
        let left = progress.worker.tasks.len();
        if left != said {
            output::say(&format!("{left} tasks left"));
            said = left;
        }
        if Instant::now() > until {
            let why = match left {
                0 => {
                    "no task runs here, but the cluster has not confirmed the drain; check the worker's log".to_owned()
                }
                _ => format!("{left} tasks did not stop in time; check the worker's log"),
            };
            return Err(Failed::new(Exit::TimedOut, why).into());
        }
        tokio::time::sleep(POLL).await;
        match progress.stranded {
            Some(_) => progress = client.call(nodes::DRAIN_PROGRESS, []).await?,
            // A worker of release 0.1.0 reports only its own state.
            None => progress.worker = client.call(nodes::WORKER, []).await?,
        }
    }
    if progress.committed.is_none() {
        output::say(
            "note: the worker or its control node is too old to confirm that the cluster has recorded the drain",
        );
    }
    warn_of_stranded(progress.stranded.iter().flatten());
    if globals.format() == Format::Json {
        return output::json(&progress);
    }
    let name = plain(&progress.worker.name);
    output::say(&format!("{name} is drained; `longshore node ready {name}` makes it accept tasks again"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use NodeState::{Connecting, NotConnected, Stopped, Stopping};

    #[test]
    fn drain_timeout_defaults_to_the_longest_stop_timeout() {
        let seconds = |deadline: Option<u64>, longest| time_for(deadline.map(Duration::from_secs), longest).as_secs();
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
            Progress::of(&[Node { tasks: 1, ..node("a", Stopped) }]).ending,
            1,
            "the task's exit is not committed yet"
        );
        let busy = Progress::of(&[node("a", Stopped), node("b", Stopping), node("c", Connecting)]);
        assert_eq!(busy.to_string(), "1 of 3 workers drained, 4 tasks left");
        let away = Progress::of(&[node("a", Stopped), node("b", NotConnected)]);
        assert_eq!((away.ending, away.to_string().as_str()), (0, "1 of 2 workers drained"));
        assert!(away.result(2).unwrap_err().to_string().contains(": b."));
        assert!(Progress::of(&[node("a", Stopped)]).result(2).is_err(), "the second worker was made ready");
    }
}
