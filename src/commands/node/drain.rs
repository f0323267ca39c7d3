//! `longshore node drain` and `longshore drain`: wait until the tasks have ended, and say how it goes on.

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

/// Time between two questions.
const POLL: Duration = Duration::from_millis(300);
/// Time for all that is not the end of tasks: the workers hear of it, and report.
const REST: Duration = Duration::from_secs(30);
/// The longest stop timeout of a task that sets none: that of a flow in Troy.
const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(90);

pub(super) async fn drain(remote: &Remote, args: &Drain) -> anyhow::Result<()> {
    let (state, deadline_ms) = (Some(WantedState::Drained), args.deadline.map(millis));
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

/// How long a drain may take, given the longest stop timeout that one of the tasks sets.
fn time_for(deadline: Option<Duration>, stop_timeout_ms: Option<u64>) -> Duration {
    deadline.unwrap_or(DEFAULT_STOP_TIMEOUT.max(Duration::from_millis(stop_timeout_ms.unwrap_or(0)))) + REST
}

/// Names each instance that lacks a worker without these.
fn warn_of_stranded<'a>(stranded: impl Iterator<Item = &'a Stranded>) {
    let warning = |stranded: &Stranded| {
        let (instance, reason) = (plain(&stranded.instance), plain(&stranded.reason));
        match stranded.remaining {
            0 => format!("warning: {instance} now runs nowhere: {reason}"),
            count => format!("warning: {instance} has too few tasks ({count} left): {reason}"),
        }
    };
    let warnings: BTreeSet<String> = stranded.map(warning).collect();
    warnings.iter().for_each(|warning| output::say(warning));
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Those of the nodes that are still to be drained. While the control nodes elect a leader, it asks again.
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

/// How far workers are drained.
#[derive(Debug, Default, PartialEq, Eq)]
struct Progress {
    done: usize,
    ending: usize,
    /// Tasks that have not ended.
    tasks: usize,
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
                "not connected, so their tasks may still run: {away}. They are drained as soon as they connect"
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

/// `longshore drain`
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
                0 => "no task runs here, but the cluster has not confirmed the drain; the worker's log says more"
                    .to_owned(),
                _ => format!("{left} tasks have not ended in time; the worker's log says more"),
            };
            return Err(Failed::new(Exit::TimedOut, why).into());
        }
        tokio::time::sleep(POLL).await;
        match progress.stranded {
            Some(_) => progress = client.call(nodes::DRAIN_PROGRESS, []).await?,
            // A worker of release 0.1.0 knows only its own state.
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
    output::say(&format!("{name} is drained; `longshore node ready {name}` lets it take tasks again"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use NodeState::{Connecting, NotConnected, Stopped, Stopping};

    #[test]
    fn without_a_deadline_the_longest_stop_timeout_is_waited_for() {
        let seconds = |deadline: Option<u64>, longest| time_for(deadline.map(Duration::from_secs), longest).as_secs();
        assert_eq!(
            [seconds(None, None), seconds(None, Some(600_000)), seconds(Some(5), Some(600_000))],
            [120, 630, 35]
        );
    }

    #[test]
    fn a_worker_that_is_away_is_not_drained() {
        let node = |name: &str, state| Node {
            name: name.into(),
            state,
            tasks: if state == Stopped { 0 } else { 2 },
            ..Node::default()
        };
        assert_eq!(Progress::of(&[Node { tasks: 1, ..node("a", Stopped) }]).ending, 1, "its end is not committed");
        let busy = Progress::of(&[node("a", Stopped), node("b", Stopping), node("c", Connecting)]);
        assert_eq!(busy.to_string(), "1 of 3 workers drained, 4 tasks left");
        let away = Progress::of(&[node("a", Stopped), node("b", NotConnected)]);
        assert_eq!((away.ending, away.to_string().as_str()), (0, "1 of 2 workers drained"));
        assert!(away.result(2).unwrap_err().to_string().contains(": b."));
        assert!(Progress::of(&[node("a", Stopped)]).result(2).is_err(), "the other one was made ready");
    }
}
