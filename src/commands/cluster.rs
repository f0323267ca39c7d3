//! `longshore cluster`: the control nodes, and the limits of the cluster.

mod events;
mod level;

use super::{Remote, items};
use crate::args::cluster::{Cluster, Setting};
use crate::client::{Call, bytes};
use crate::error::{Exit, Failed};
use crate::output::{self, Table, cell};
use hyper::Method;
use serde_json::{Value, json};
use std::time::Duration;

pub(crate) async fn cluster(remote: &Remote, args: &Cluster) -> anyhow::Result<()> {
    match args {
        Cluster::Events(args) => return events::events(remote, args).await,
        Cluster::Quota { size } => return limits(remote, "quota", size.map(|Setting(size)| json!(size))).await,
        Cluster::WriteLimit { writes } => {
            return limits(remote, "write_limit", writes.map(|Setting(writes)| json!(writes))).await;
        }
        Cluster::WorkerLimit { workers } => {
            return limits(remote, "worker_limit", workers.map(|Setting(workers)| json!(workers))).await;
        }
        Cluster::Voters { count } => return voters(remote, *count).await,
        Cluster::Level(args) => return level::level(remote, args).await,
        Cluster::Leave => return leave(remote).await,
        Cluster::Status | Cluster::Members => (),
    }
    let status = remote.client.json(Call::get("/v1/cluster")).await?;
    match args {
        Cluster::Status => remote.print(&status, |status| {
            summary(status)?;
            output::line("")?;
            members(remote, &status["members"])
        })?,
        _ => remote.print(&status["members"], |list| members(remote, list))?,
    }
    if status["quorum"] == false {
        let why = "no quorum: a majority of the voters cannot be reached. This is what the asked control node knows; workers and their tasks run on";
        return Err(Failed::new(Exit::Unreachable, why).into());
    }
    Ok(())
}

/// Shows how many control nodes vote, and changes that first if wanted.
async fn voters(remote: &Remote, wanted: Option<u32>) -> anyhow::Result<()> {
    const PATH: &str = "/v1/cluster/voters";
    let call = match wanted {
        None => Call::get(PATH),
        Some(voters) => Call::new(Method::PUT, PATH).body(bytes(json!({ "voters": voters }).to_string())),
    };
    let voters = remote.client.json(call).await?;
    remote.print(&voters, |voters| {
        output::line(&format!("voters: {} of {} wanted", items(&voters["now"]).len(), cell(&voters["voters"])))
    })
}

async fn leave(remote: &Remote) -> anyhow::Result<()> {
    let left = remote.client.json(Call::new(Method::POST, "/v1/cluster/leave")).await?;
    remote.print(&left, |left| {
        output::line(&format!("control node {} has left the cluster and stops", cell(&left["id"])))
    })
}

/// Shows the limits of the cluster, and changes one of them first if wanted.
async fn limits(remote: &Remote, name: &str, wanted: Option<Value>) -> anyhow::Result<()> {
    const PATH: &str = "/v1/cluster/limits";
    let call = match wanted {
        None => Call::get(PATH),
        Some(value) => Call::new(Method::PUT, PATH).body(bytes(json!({ name: value }).to_string())),
    };
    let limits = remote.client.json(call).await?;
    remote.print(&limits, |limits| {
        let size = |name: &str| output::size(limits[name].as_u64().unwrap_or_default());
        let writes =
            if limits["write_limit"].is_null() { "off".to_owned() } else { cell(&limits["write_limit"]) + " writes/s" };
        output::line(&format!("quota        {} ({} used)", size("quota"), size("used")))?;
        output::line(&format!("write limit  {writes}"))?;
        output::line(&format!("worker limit {} for each credential", cell(&limits["worker_limit"])))
    })
}

fn summary(status: &Value) -> anyhow::Result<()> {
    let leader = &status["leader"];
    let named = items(&status["members"]).iter().find(|member| member["id"] == *leader || member["name"] == *leader);
    let leader = named.map_or_else(|| cell(leader), |member| cell(&member["name"]));
    let leader = if leader == "-" { "none: a majority of the voters cannot be reached".to_owned() } else { leader };
    let voters: Vec<&Value> = items(&status["members"]).iter().filter(|member| member["role"] == "voter").collect();
    let alive = voters.iter().filter(|voter| voter["alive"] == true).count();
    let alive = match voters.len() {
        voters if alive == voters => String::new(),
        voters if alive == voters / 2 + 1 => format!(", {alive} alive: if one more fails, nothing can be changed"),
        _ => format!(", {alive} alive"),
    };
    let changing =
        if status["voters_changing"] == true { ", changing (the previous voters are still needed)" } else { "" };
    for (name, text) in [
        ("cluster", format!("{} ({})", cell(&status["cluster"]), cell(&status["cluster_id"]))),
        ("leader", leader),
        ("quorum", yes_no(&status["quorum"])),
        ("voters", format!("{} of {} wanted{alive}{changing}", voters.len(), cell(&status["voters_wanted"]))),
        (
            "log",
            format!(
                "term {}, committed up to {}, applied here up to {}",
                cell(&status["term"]),
                cell(&status["committed"]),
                cell(&status["applied"])
            ),
        ),
        ("level", level::describe(status)),
    ] {
        output::line(&format!("{name:<8} {}", output::plain(&text)))?;
    }
    Ok(())
}

fn members(remote: &Remote, list: &Value) -> anyhow::Result<()> {
    let names = [
        "NAME",
        "SHORT ID",
        "ROLE",
        "ALIVE",
        "LAG",
        "DISK FREE",
        "SNAPSHOT",
        "ADDRESS",
        "(LOG)",
        "(ID)",
        "(GENERATION)",
    ];
    let mut table = Table::new(&names, remote.wide());
    for member in items(list) {
        let text = |name: &str| cell(&member[name]);
        let bytes = |name: &str| member[name].as_u64().map_or_else(|| "-".to_owned(), output::size);
        table.row(vec![
            text("name"),
            text("short_id"),
            text("role"),
            alive(member),
            text("lag"),
            bytes("disk_free") + if member["disk_short"] == true { " (full)" } else { "" },
            member["snapshot_age_ms"].as_u64().map_or_else(|| "-".to_owned(), old),
            text("address"),
            bytes("log_bytes"),
            text("id"),
            text("generation"),
        ]);
    }
    table.print()
}

/// The group notices only after some time, or without a majority never, that a node is down.
fn alive(member: &Value) -> String {
    match (&member["alive"], &member["answers"]) {
        (Value::Bool(true), Value::Bool(false)) => "no answer".to_owned(),
        (alive, _) => yes_no(alive),
    }
}

fn old(millis: u64) -> String {
    output::duration(Duration::from_secs(millis / 1000)) + " old"
}

fn yes_no(value: &Value) -> String {
    match value {
        Value::Bool(true) => "yes".to_owned(),
        Value::Bool(false) => "no".to_owned(),
        other => cell(other),
    }
}
