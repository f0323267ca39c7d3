//! `longshore node`: lists, inspects and manages nodes.

mod admit;
mod change;
mod drain;
mod info;
mod inventory;
mod machines;
mod maintenance;
mod remove;
mod upgrade;

pub(crate) use drain::drain_local;

use crate::args::ReadOptions;
use crate::args::node::{self as args, NodeName};
use crate::common::Remote;
use crate::output::print_fields;
use crate::output::{self, Format, Table, cell};
use longshore_api::Consent;
use longshore_api::nodes::{
    self, Connect, Connected, Node, NodeQuery, NodeState, NodeUpdate, RemoveNodeQuery, Role, WantedState,
    WorkerSettings,
};
use serde::Serialize;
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
        args::Node::Configure(args) => maintenance::configure(remote, args).await,
        args::Node::Reboot(args) => maintenance::reboot(remote, args).await,
        args::Node::Info(args) => info::info(remote, &args.selection, &args.nodes).await,
        args::Node::Upgrade(args) => upgrade::upgrade(remote, &args).await,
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
        args::Node::Remove { node: NodeName { node }, force, empty, purge, revoke } => {
            let remote = &remote.consenting(Consent::Empty, empty).consenting(Consent::Purge, purge);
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
    if let Some(worker) = worker.or(node.is_worker().then_some(&node.id)) {
        match remote.api.call(nodes::SETTINGS, [worker]).await {
            Ok(reply) => settings = Some(reply),
            Err(_) if matches!(node.state, NodeState::NotConnected | NodeState::Launching | NodeState::Unknown) => {}
            Err(error) => {
                output::message(&format!("its settings are not shown: {}", output::sanitize(error.message())))
            }
        }
    }
    remote.print(&ShownNode { node, settings }, |ShownNode { node, settings }| {
        print_fields(&machines::flatten(node))?;
        settings.as_ref().map_or(Ok(()), |settings| print_settings(remote, settings))
    })
}

fn print_settings(remote: &Remote, all: &WorkerSettings) -> anyhow::Result<()> {
    let WorkerSettings { settings, overlay, replacement } = all;
    let mut table = Table::new(&["SETTING", "VALUE", "SOURCE"], remote.wide());
    for (key, value) in BTreeMap::from_iter(settings.iter().chain(overlay)) {
        let source = if overlay.contains_key(key) { "overlay" } else { "machine" };
        table.add_row(vec![cell(key), cell(value), source.to_owned()]);
    }
    output::line("")?;
    table.print()?;
    for (key, value) in replacement {
        let result = value.as_ref().map_or(format!("not get {key}"), |value| format!("get {key}={value}"));
        output::message(&output::sanitize(&format!(
            "warning: a replacement of this machine would {result}; set or unset that key with `longshore node configure`"
        )));
    }
    Ok(())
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
