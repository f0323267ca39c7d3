//! `longshore node`: lists, inspects and manages nodes.

mod admit;
mod change;
mod drain;
mod inventory;
mod machines;
mod remove;

pub(crate) use drain::drain_local;

use super::{Remote, fleet};
use crate::args::ReadOptions;
use crate::args::node::{self as args, NodeName};
use crate::output::{self, Format, Table, cell};
use longshore_api::nodes::{
    self, Connect, Connected, Node, NodeQuery, NodeState, NodeUpdate, RemoveNodeQuery, Role, WantedState,
    WorkerSettings,
};
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// Runs a `longshore node` subcommand.
pub(crate) async fn node(remote: &Remote, args: args::Node) -> anyhow::Result<()> {
    match args {
        args::Node::List { selector, read_options: reading, format } => {
            let unfiltered = NodeQuery { consistency: reading.into(), ..NodeQuery::default() };
            let fetch = |query: &NodeQuery| remote.fetch(remote.api.call(nodes::LIST, []).query(query), reading);
            let machines = remote.format != Format::Table;
            let nodes = fetch(&NodeQuery { selector: selector.clone(), machines, ..unfiltered.clone() }).await?;
            if let Some(selector) = &selector
                && nodes.is_empty()
            {
                output::message(&format!("no node matches `{}`", output::sanitize(selector)));
            }
            if format.as_deref() == Some("ansible") {
                let all = if selector.is_some() { &fetch(&unfiltered).await? } else { &nodes };
                return output::json(&inventory::inventory(&nodes, all));
            }
            remote.print(&nodes, |nodes| list(remote, nodes))?;
            if remote.format != Format::Json {
                admit::print_waiting_note(remote).await;
            }
            Ok(())
        }
        args::Node::Show { node: NodeName { node }, read_options: reading } => show(remote, &node, reading).await,
        args::Node::Configure(args) => fleet::configure(remote, args).await,
        args::Node::Reboot(args) => fleet::reboot(remote, args).await,
        args::Node::Info(args) => fleet::info(remote, &args.selection, &args.nodes).await,
        args::Node::Upgrade(args) => fleet::upgrade(remote, &args).await,
        args::Node::Waiting => admit::list_waiting(remote).await,
        args::Node::Admit(args) => admit::admit(remote, &args).await,
        args::Node::Label(args) => change::label(remote, args).await,
        args::Node::Ready { targets, empty } => {
            change::ready(remote, &targets, NodeUpdate { empty, ..NodeUpdate::default() }).await
        }
        args::Node::Standby(targets) => change::standby(remote, &targets).await,
        args::Node::Drain(args) => drain::drain(remote, &args).await,
        args::Node::Connect { uri } => {
            let worker = remote.api.call(nodes::CONNECT, []).body(&Connect { uri: uri.to_string() }).await?;
            remote.print(&worker, |Connected { node, version: release, .. }| {
                output::line(&format!(
                    "connected to worker {node} (version {release}) at {uri}; `longshore node list` shows when it is ready"
                ))
            })
        }
        args::Node::Remove { node: NodeName { node }, force, revoke } => {
            remove::remove(remote, &node, &RemoveNodeQuery { force, revoke }).await
        }
    }
}

/// The JSON output of `longshore node show`.
#[derive(Serialize)]
struct ShownNode {
    #[serde(flatten)]
    node: Node,
    #[serde(flatten)]
    settings: Option<WorkerSettings>,
}

async fn show(remote: &Remote, name: &str, reading: ReadOptions) -> anyhow::Result<()> {
    let node = remote.fetch(remote.api.call(nodes::SHOW, [name]).query(&reading.into()), reading).await?;
    let worker = node.other_role.as_ref().filter(|other| other.role == Role::Worker).map(|other| &other.id);
    let mut settings = None;
    if let Some(worker) = worker.or(node.is_worker().then_some(&node.id))
        && !matches!(node.state, NodeState::NotConnected | NodeState::Launching | NodeState::Unknown)
    {
        match remote.api.call(nodes::SETTINGS, [worker]).await {
            Ok(reply) => settings = Some(reply),
            Err(error) => {
                output::message(&format!("its settings are not shown: {}", output::sanitize(error.message())))
            }
        }
    }
    remote.print(&ShownNode { node, settings }, |ShownNode { node, settings }| {
        print_fields(&machines::flatten(node))?;
        let Some(WorkerSettings { settings, overlay }) = settings else { return Ok(()) };
        let mut table = Table::new(&["SETTING", "VALUE", "SOURCE"], remote.wide());
        for (key, value) in BTreeMap::from_iter(settings.iter().chain(overlay)) {
            let source = if overlay.contains_key(key) { "overlay" } else { "machine" };
            table.add_row(vec![cell(key), cell(value), source.to_owned()]);
        }
        output::line("")?;
        table.print()
    })
}

/// Warns that a node that has left or was removed can return with its own credentials.
pub(super) fn warn_of_valid_credentials(credentials: &[String]) {
    for credential in credentials {
        output::message(&format!(
            "warning: the machine's own credential is still valid, so it can register again. To lock it out, run \
             `longshore credential revoke {}`",
            output::sanitize(credential)
        ));
    }
}

/// Prints the nodes as a table.
fn list(remote: &Remote, nodes: &[Node]) -> anyhow::Result<()> {
    let names = ["NAME", "SHORT ID", "ROLES", "STATE", "LAST SEEN", "OWNER", "TRANSPORT", "TASKS", "LABELS"];
    let wide = ["(SYSTEM)", "(CPUS)", "(LOAD)", "(MEMORY)", "(DISK)", "(REBOOT)", "(ADDRESS)", "(RTT MS)", "(VERSION)"];
    let internal = ["(ID)", "(GENERATION)", "(EPOCH)", "(BUILD)"];
    let mut table = Table::new(&[&names[..], &wide[..], &internal[..]].concat(), remote.wide());
    for (control, node) in machines::rows(nodes) {
        let roles = || control.into_iter().chain([node]);
        let machine = node.machine.as_ref();
        table.add_row(vec![
            cell(&node.name),
            cell(&roles().map(|node| node.short_id).collect::<Vec<_>>()),
            cell(&roles().flat_map(|node| &node.roles).collect::<Vec<_>>()),
            format_state(node),
            format_last_seen(node),
            cell(&node.owner_name.as_ref().or(node.owner.as_ref())),
            cell(&node.transport),
            cell(&node.tasks),
            cell(&node.labels),
            cell(&machine.map(|machine| &machine.system)),
            cell(&machine.map(|machine| machine.cpus)),
            cell(&machine.map(|machine| machine.load)),
            cell(&machine.map(|machine| format_percent(machine.memory_used))),
            cell(&machine.map(|machine| format_percent(machine.disk_used))),
            cell(&machine.map(|machine| if machine.reboot_required { "required" } else { "no" })),
            cell(&node.address),
            cell(&node.rtt_ms),
            cell(&node.version),
            cell(&node.id),
            cell(&node.generation),
            cell(&node.epoch),
            cell(&node.build),
        ]);
    }
    table.print()
}

/// Formats the node's state, the desired state if it differs, and whether another node has the same id or name.
fn format_state(node: &Node) -> String {
    let wanted = match (node.wanted, node.state) {
        (None | Some(WantedState::Ready), _)
        | (Some(WantedState::Standby), NodeState::Standby)
        | (Some(WantedState::Drained), NodeState::Stopped) => String::new(),
        (Some(wanted), _) => format!(", wanted {wanted}"),
    };
    let clone = if node.clone.is_some() { " (CLONE)" } else { "" };
    let same_name = match node.same_name.as_slice() {
        [] => String::new(),
        others => format!(" (name also used by {})", cell(&others)),
    };
    let reason = node.reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
    let claim = node.name_ignored.as_ref().map(|name| format!(" (calls itself {})", cell(name))).unwrap_or_default();
    format!("{}{wanted}{reason}{clone}{same_name}{claim}", node.state)
}

fn format_percent(fraction: f64) -> String {
    format!("{:.0} %", fraction * 100.0)
}

/// Formats the time since the last contact with a node, or `now` if it is connected.
fn format_last_seen(node: &Node) -> String {
    match node.last_seen {
        Some(seen) if node.state == NodeState::NotConnected => format!("{} ago", output::format_age(seen)),
        Some(_) => "now".to_owned(),
        None => "-".to_owned(),
    }
}

/// Prints the non-empty fields of a record, one per line.
pub(super) fn print_fields(record: &impl Serialize) -> anyhow::Result<()> {
    let Value::Object(fields) = serde_json::to_value(record)? else { return output::json(record) };
    let fields = fields.iter().filter(|(_, value)| cell(value) != "-");
    let width = fields.clone().map(|(name, _)| name.len()).max().unwrap_or_default();
    for (name, value) in fields {
        let text = match value {
            Value::Number(millis) if TIMESTAMP_FIELDS.contains(&name.as_str()) => {
                output::format_timestamp(millis.as_u64().unwrap_or_default())
            }
            Value::Array(items) if items.iter().any(Value::is_object) => value.to_string(),
            other => cell(other),
        };
        output::line(&format!("{name:<width$}  {}", output::sanitize(&text)))?;
    }
    Ok(())
}

/// The fields that hold a timestamp in Unix milliseconds.
const TIMESTAMP_FIELDS: [&str; 7] = ["since", "last_seen", "started", "installed", "created", "revoked", "last_used"];
