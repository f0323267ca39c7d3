//! `longshore data`: the data folders of apps on workers.

use super::{Answers, name, question};
use crate::args::data::{Change, Data};
use crate::client::{Call, query};
use crate::commands::{Remote, items};
use crate::error::{Exit, Failed};
use crate::output::{self, Format, Table, cell};
use longshore_wire::data::expiry_warning;
use serde_json::{Value, json};

pub(crate) async fn data(remote: &Remote, args: Data) -> anyhow::Result<()> {
    match args {
        Data::List { selector } => list(remote, selector.as_deref()).await,
        Data::Remove(args) => change(remote, &args, ["remove", "deleted"]).await,
        Data::Restore(args) => change(remote, &args, ["restore", "restored"]).await,
    }
}

async fn list(remote: &Remote, selector: Option<&str>) -> anyhow::Result<()> {
    let timeout = format!("{}ms", remote.client.timeout().as_millis());
    let call = Call::get(format!("/v1/data{}", query(&[("where", selector), ("timeout", Some(&timeout))])));
    let mut copies = Vec::new();
    let result = Answers::open(remote, call, json!({"where": selector}))
        .await?
        .print(|line, summary| {
            summary.add(line);
            for mut copy in items(&line["data"]).iter().cloned() {
                (copy["node"], copy["node_name"]) = (line["node"].clone(), line["node_name"].clone());
                copies.push(copy);
            }
            Ok(())
        })
        .await;
    copies.sort_by_cached_key(|copy| (cell(&copy["instance"]), name(copy), copy["copy"].as_u64()));
    remote.print(&copies.into(), |copies| table(remote, items(copies)))?;
    result
}

fn table(remote: &Remote, copies: &[Value]) -> anyhow::Result<()> {
    let id = if copies.iter().all(|copy| copy["copy"].is_null()) { "(COPY)" } else { "COPY" };
    let names = ["INSTANCE", "APP", "NODE", "POLICY", "SIZE", "LAST USED", "STATE", id, "(PATH)"];
    let mut table = Table::new(&names, remote.wide());
    for copy in copies {
        let text = |field: &str| cell(&copy[field]);
        let ago = || format!("{} ago", output::age(copy["last_used"].as_u64().unwrap_or_default()));
        let (used, state) = match copy["copy"] {
            _ if copy["in_use"] == true => ("now".to_owned(), "in use"),
            Value::Null => (ago(), "unused"),
            _ => (ago(), "set aside"),
        };
        let (node, state) = (name(copy), state.to_owned());
        table.row(vec![
            text("instance"),
            text("app"),
            node,
            text("policy"),
            size(copy),
            used,
            state,
            text("copy"),
            text("path"),
        ]);
    }
    table.print()
}

async fn change(remote: &Remote, args: &Change, [verb, done]: [&str; 2]) -> anyhow::Result<()> {
    let mut question = question(remote, &args.picked, &args.nodes);
    (question["instance"], question["app"], question["copy"]) =
        (json!(args.instance), json!(args.app), json!(args.copy));
    let (instance, mut found) = (output::plain(&args.instance), false);
    Answers::ask(remote, &format!("/v1/data/{verb}"), question)
        .await?
        .print(|line, summary| {
            summary.add(line);
            let (node, copies, updated) = (name(line), items(&line["data"]), line["placement_updated"] == true);
            found |= updated || !copies.is_empty();
            match remote.format {
                Format::Json => output::json_line(line),
                _ if updated && copies.is_empty() => output::line(&format!("{node}: had no data; released {instance}")),
                _ => copies.iter().try_for_each(|copy| {
                    output::line(&format!(
                        "{node}: {done} {} of {instance}{}",
                        size(copy),
                        which(copy["copy"].as_u64())
                    ))
                }),
            }
        })
        .await?;
    if !found {
        let why = format!(
            "these workers have no data of '{instance}'{} to {verb}; see `longshore data list`",
            which(args.copy)
        );
        return Err(Failed::new(Exit::NotFound, why).into());
    }
    Ok(())
}

fn which(copy: Option<u64>) -> String {
    copy.map(|id| format!(" (copy {id})")).unwrap_or_default()
}

fn size(copy: &Value) -> String {
    output::size(copy["size"].as_u64().unwrap_or_default())
}

/// What has become of a removed app's data.
pub(crate) fn after_removal(answer: &Value) -> String {
    let undo = "`longshore data restore` brings it back";
    match (answer["workers_pending"].as_u64(), answer["retention_days"].as_u64()) {
        (Some(0), _) => "its data is deleted".to_owned(),
        (Some(left), _) => format!(
            "its data is being deleted; workers that have not confirmed it ({left}) do so within a minute, or when they connect"
        ),
        (None, Some(days)) => format!("its data is set aside for {days} days: {undo}, and --purge deletes it now"),
        _ if answer["data"].is_null() => {
            "workers of release 0.1.0 delete its data within a minute, and newer ones set it aside".to_owned()
        }
        _ => format!("its data is set aside until `longshore data remove` deletes it; {undo}"),
    }
}

/// Prints the warning about data in an answer, if it has one.
pub(crate) fn say_warning(answer: &Value) {
    warn(answer["data_warning"].as_str());
}

/// Warns if some of these nodes delete unused data by their timers.
pub(crate) fn warn_of_expiry(nodes: &[Value]) {
    warn(
        expiry_warning(nodes.iter().filter_map(|node| node["name"].as_str().zip(node["version"].as_str()))).as_deref(),
    );
}

fn warn(warning: Option<&str>) {
    if let Some(warning) = warning {
        output::say(&format!("warning: {}", output::plain(warning)));
    }
}
