//! `longshore node waiting` and `node admit`: workers whose secret the cluster has lost.

use crate::args::node::Admit;
use crate::client::Call;
use crate::commands::{Remote, items};
use crate::error::{Exit, Failed};
use crate::output::{self, Table, cell, plain};
use serde_json::json;

/// Most workers that the note below `node list` names.
const MAX_NAMED: usize = 10;

pub(super) async fn waiting(remote: &Remote) -> anyhow::Result<()> {
    remote.print(&remote.client.json(Call::get("/v1/admissions")).await?, |workers| {
        let mut table = Table::new(&["NAME", "STATE", "REASON", "CREDENTIAL", "ADDRESS", "ID"], remote.wide());
        for worker in items(workers) {
            table
                .row(["name", "state", "reason", "credential", "address", "id"].map(|name| cell(&worker[name])).into());
        }
        table.print()
    })
}

/// Names the waiting workers, which have no place in the list of nodes. An older control node has none.
pub(super) async fn mention_waiting(remote: &Remote) {
    let workers = remote.client.json(Call::get("/v1/admissions?consistency=local")).await.unwrap_or_default();
    let waiting = || items(&workers).iter().filter(|worker| worker["state"] == "waiting");
    let names: Vec<String> = waiting().take(MAX_NAMED).map(|worker| plain(&cell(&worker["name"]))).collect();
    if !names.is_empty() {
        let (count, names) = (waiting().count(), names.join(", "));
        output::say(&format!("{count} waiting for `longshore node admit`: {names}; see `longshore node waiting`"));
    }
}

pub(super) async fn admit(remote: &Remote, args: &Admit) -> anyhow::Result<()> {
    let result =
        remote.client.json(Call::post("/v1/admissions", &json!({"nodes": args.nodes, "all": args.all}))).await?;
    let (admitted, refused) = (items(&result["admitted"]), items(&result["refused"]));
    remote.print(&result, |_| {
        if admitted.is_empty() && refused.is_empty() {
            output::say("no worker is waiting");
        }
        for worker in admitted {
            output::say(&format!("admitted {}; it connects at its next attempt", plain(&cell(&worker["name"]))));
        }
        Ok(())
    })?;
    let Some(first) = refused.first() else { return Ok(()) };
    let why = format!("{} not admitted; {}: {}", refused.len(), cell(&first["name"]), cell(&first["reason"]));
    Err(Failed::new(Exit::Conflict, plain(&why)).into())
}
