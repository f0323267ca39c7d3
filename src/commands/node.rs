//! `longshore node`: all nodes.

mod admit;
mod change;
mod drain;
mod inventory;
mod machines;

pub(crate) use drain::drain_here;

use super::{Remote, fleet, items};
use crate::args::node::{Node, NodeName};
use crate::client::{Call, path, query};
use crate::output::{self, Format, Table, cell};
use hyper::Method;
use serde_json::{Value, json};

pub(crate) async fn node(remote: &Remote, args: Node) -> anyhow::Result<()> {
    match args {
        Node::List { selector, reading, format } => {
            let machines = (remote.format != Format::Table).then_some("true");
            let wanted = [("where", selector.as_deref()), ("machines", machines)];
            let nodes = remote.read("/v1/nodes", &wanted, reading).await?;
            if let Some(selector) = selector.as_ref().filter(|_| items(&nodes).is_empty()) {
                output::say(&format!("no node matches `{}`", output::plain(selector)));
            }
            if format.as_deref() == Some("ansible") {
                let all = if selector.is_some() { &remote.read("/v1/nodes", &[], reading).await? } else { &nodes };
                return output::json(&inventory::inventory(&nodes, all));
            }
            remote.print(&nodes, |nodes| list(remote, nodes))?;
            if remote.format != Format::Json {
                admit::mention_waiting(remote).await;
            }
            Ok(())
        }
        Node::Show { node: NodeName { node }, reading } => {
            let node = remote.read(&path("/v1/nodes/{}", &[&node]), &[], reading).await?;
            remote.print(&node, |node| details(&machines::flattened(node)))
        }
        Node::Info(args) => fleet::info(remote, &args.picked, &args.nodes).await,
        Node::Upgrade(args) => fleet::upgrade(remote, &args).await,
        Node::Waiting => admit::waiting(remote).await,
        Node::Admit(args) => admit::admit(remote, &args).await,
        Node::Label(args) => change::label(remote, args).await,
        Node::Ready(targets) => change::set_state(remote, &targets, "ready").await,
        Node::Standby(targets) => change::set_state(remote, &targets, "standby").await,
        Node::Drain(args) => drain::drain(remote, &args).await,
        Node::Connect { uri } => {
            let called = Call::post("/v1/nodes/connect", &json!({"uri": uri}));
            let worker = remote.client.json(called).await?;
            remote.print(&worker, |worker| {
                let (node, release) = (cell(&worker["node"]), cell(&worker["version"]));
                output::line(&format!(
                    "connected to worker {node} (version {release}) at {uri}; `longshore node list` shows when it is ready"
                ))
            })
        }
        Node::Remove { node: NodeName { node }, force } => {
            let call = path("/v1/nodes/{}", &[&node]) + &query(&[("force", force.then_some("true"))]);
            let call = Call::new(Method::DELETE, call);
            let removed = remote.client.json(call).await?;
            remote.print(&removed, |removed| {
                output::say(&format!("removed node {}", output::plain(&node)));
                let left: Vec<String> = items(&removed["may_still_run"]).iter().map(cell).collect();
                if !left.is_empty() {
                    let left = left.join(", ");
                    output::say(&format!(
                        "its tasks may still run there, until that machine is off or connects again: {left}"
                    ));
                }
                Ok(())
            })
        }
    }
}

fn list(remote: &Remote, nodes: &Value) -> anyhow::Result<()> {
    let names = ["NAME", "SHORT ID", "ROLES", "STATE", "LAST SEEN", "OWNER", "TRANSPORT", "TASKS", "LABELS"];
    let wide = ["(SYSTEM)", "(CPUS)", "(LOAD)", "(MEMORY)", "(DISK)", "(ADDRESS)", "(RTT MS)", "(VERSION)"];
    let inner = ["(ID)", "(GENERATION)", "(EPOCH)", "(BUILD)"];
    let mut table = Table::new(&[&names[..], &wide[..], &inner[..]].concat(), remote.wide());
    for node in &machines::rows(nodes) {
        let text = |name: &str| cell(&node[name]);
        let machine = &node["machine"];
        table.row(vec![
            text("name"),
            text("short_id"),
            text("roles"),
            state(node),
            last_seen(node),
            if node["owner_name"].is_null() { text("owner") } else { text("owner_name") },
            text("transport"),
            text("tasks"),
            text("labels"),
            cell(&machine["system"]),
            cell(&machine["cpus"]),
            cell(&machine["load"]),
            percent(&machine["memory_used"]),
            percent(&machine["disk_used"]),
            text("address"),
            text("rtt_ms"),
            text("version"),
            text("id"),
            text("generation"),
            text("epoch"),
            text("build"),
        ]);
    }
    table.print()
}

/// The state, what is wanted instead, and whether others have the node's id or name.
fn state(node: &Value) -> String {
    let (state, wanted) = (cell(&node["state"]), cell(&node["wanted"]));
    let is_as_wanted = state == wanted || (state == "stopped" && wanted == "drained");
    let wanted = match wanted.as_str() {
        "-" | "ready" => String::new(),
        _ if is_as_wanted => String::new(),
        wanted => format!(", wanted {wanted}"),
    };
    let clone = if node["clone"].is_null() { "" } else { " (CLONE)" };
    let same_name = match cell(&node["same_name"]).as_str() {
        "-" => String::new(),
        others => format!(" (name also used by {others})"),
    };
    let reason = node["reason"].as_str().map(|reason| format!(" ({reason})")).unwrap_or_default();
    format!("{state}{wanted}{reason}{clone}{same_name}")
}

/// The used part of a memory or a disk.
fn percent(part: &Value) -> String {
    part.as_f64().map_or_else(|| "-".to_owned(), |part| format!("{:.0} %", part * 100.0))
}

/// For how long nothing has been heard of a node that is away.
fn last_seen(node: &Value) -> String {
    match node["last_seen"].as_u64() {
        Some(seen) if node["state"] == "not_connected" => format!("{} ago", output::age(seen)),
        Some(_) => "now".to_owned(),
        None => "-".to_owned(),
    }
}

/// The fields of a record, one per line. Empty ones are left out.
pub(super) fn details(record: &Value) -> anyhow::Result<()> {
    let Some(fields) = record.as_object() else { return output::json(record) };
    let fields = fields.iter().filter(|(_, value)| cell(value) != "-");
    let width = fields.clone().map(|(name, _)| name.len()).max().unwrap_or_default();
    for (name, value) in fields {
        let text = match value {
            Value::Number(millis) if TIMES.contains(&name.as_str()) => {
                output::time(millis.as_u64().unwrap_or_default())
            }
            Value::Array(items) if items.iter().any(Value::is_object) => value.to_string(),
            other => cell(other),
        };
        output::line(&format!("{name:<width$}  {}", output::plain(&text)))?;
    }
    Ok(())
}

/// Fields with a time in Unix milliseconds.
const TIMES: [&str; 7] = ["since", "last_seen", "started", "installed", "created", "revoked", "last_used"];
