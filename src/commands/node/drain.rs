//! `longshore node drain` and `longshore drain`: wait until the tasks have ended, and say how it goes on.

use super::change::change;
use crate::args::Globals;
use crate::args::node::{Drain, DrainHere};
use crate::client::{Call, Client, query};
use crate::commands::{Remote, fleet, items};
use crate::error::{Exit, Failed};
use crate::output::{self, Format, cell, plain};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Time between two questions.
const POLL: Duration = Duration::from_millis(300);
/// Time for all that is not the end of tasks: the workers hear of it, and report.
const REST: Duration = Duration::from_secs(30);

pub(super) async fn drain(remote: &Remote, args: &Drain) -> anyhow::Result<()> {
    let deadline_ms = millis(args.deadline);
    let told = change(remote, &args.targets, &json!({"state": "drained", "deadline_ms": deadline_ms})).await?;
    fleet::data::warn_of_expiry(items(&told));
    let ids: BTreeSet<String> = items(&told).iter().map(|node| cell(&node["id"])).collect();
    let until = Instant::now() + args.deadline + REST;
    let mut said = String::new();
    loop {
        let nodes = drained(&remote.client, &ids, until).await?;
        let progress = Progress::of(&nodes);
        let line = progress.to_string();
        if line != said && progress.ending > 0 {
            output::say(&line);
            said = line;
        }
        if progress.ending == 0 {
            warn_of_stranded(&nodes);
            remote.print(&Value::Array(nodes), |_| {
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

/// Names each instance that lacks a worker without these.
fn warn_of_stranded(workers: &[Value]) {
    let warning = |stranded: &Value| {
        let [instance, reason] = ["instance", "reason"].map(|field| plain(&cell(&stranded[field])));
        match stranded["remaining"].as_u64().unwrap_or_default() {
            0 => format!("warning: {instance} now runs nowhere: {reason}"),
            count => format!("warning: {instance} has too few tasks ({count} left): {reason}"),
        }
    };
    let warnings: BTreeSet<String> =
        workers.iter().flat_map(|worker| items(&worker["stranded"])).map(warning).collect();
    warnings.iter().for_each(|warning| output::say(warning));
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Those of the nodes that are still to be drained. While the control nodes elect a leader, it asks again.
async fn drained(client: &Client, ids: &BTreeSet<String>, until: Instant) -> anyhow::Result<Vec<Value>> {
    let path = format!("/v1/nodes{}", query(&[("where", Some("wanted=drained"))]));
    loop {
        match client.json(Call::get(path.clone())).await {
            Ok(nodes) => {
                return Ok(items(&nodes).iter().filter(|node| ids.contains(&cell(&node["id"]))).cloned().collect());
            }
            Err(error) => {
                let passes = error.downcast_ref::<Failed>().is_some_and(Failed::is_temporary);
                if !passes || Instant::now() > until {
                    return Err(error);
                }
            }
        }
        tokio::time::sleep(POLL).await;
    }
}

/// How far workers are drained.
#[derive(Debug, Default, PartialEq, Eq)]
struct Progress {
    done: usize,
    ending: usize,
    /// Tasks that have not ended.
    tasks: u64,
    away: Vec<String>,
}

impl Progress {
    fn of(nodes: &[Value]) -> Self {
        let mut progress = Self::default();
        for node in nodes {
            match node["state"].as_str() {
                Some("stopped") if node["tasks"] == 0 => progress.done += 1,
                Some("not_connected" | "launching") => progress.away.push(plain(&cell(&node["name"]))),
                _ => {
                    progress.ending += 1;
                    progress.tasks += node["tasks"].as_u64().unwrap_or_default();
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
    let client = Client::worker(globals, args.socket.as_deref()).await?;
    let deadline = millis(args.deadline).to_string();
    let path = format!("/v1/worker/drain{}", query(&[("deadline_ms", Some(deadline.as_str()))]));
    let mut worker = client.json(Call::post(path, &json!({}))).await?;
    let until = Instant::now() + args.deadline + REST;
    let mut said = 0;
    // A worker of release 0.1.0 knows only its own state.
    let status = if worker.get("committed").is_some() { "/v1/worker/drain" } else { "/v1/worker" };
    while worker["state"] != "stopped" || worker["committed"] == false {
        let left = items(&worker["tasks"]).len();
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
        worker = client.json(Call::get(status)).await?;
    }
    if worker["committed"].is_null() {
        output::say(
            "note: the worker or its control node is too old to confirm that the cluster has recorded the drain",
        );
    }
    warn_of_stranded(std::slice::from_ref(&worker));
    if globals.format() == Format::Json {
        return output::json(&worker);
    }
    let name = plain(&cell(&worker["name"]));
    output::say(&format!("{name} is drained; `longshore node ready {name}` lets it take tasks again"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_that_is_away_is_not_drained() {
        let node = |name: &str, state: &str| json!({"name": name, "state": state, "tasks": if state == "stopped" { 0 } else { 2 }});
        assert_eq!(Progress::of(&[json!({"state": "stopped", "tasks": 1})]).ending, 1, "its end is not committed");
        let busy = Progress::of(&[node("a", "stopped"), node("b", "stopping"), node("c", "connecting")]);
        assert_eq!(busy.to_string(), "1 of 3 workers drained, 4 tasks left");
        let away = Progress::of(&[node("a", "stopped"), node("b", "not_connected")]);
        assert_eq!((away.ending, away.to_string().as_str()), (0, "1 of 2 workers drained"));
        assert!(away.result(2).unwrap_err().to_string().contains(": b."));
        assert!(Progress::of(&[node("a", "stopped")]).result(2).is_err(), "the other one was made ready");
    }
}
