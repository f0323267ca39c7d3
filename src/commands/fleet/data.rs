//! `longshore data`: lists, removes and restores the data directories of apps on workers.

use super::{Answers, Targets, name};
use crate::args::data::{Change, Data};
use crate::commands::Remote;
use crate::error::{Exit, Failed};
use crate::output::{self, Format, Table, cell};
use longshore_api::data::{self, DataFolder, DataLine, DataQuery, DataSelection};
use longshore_api::nodes::Node;
use longshore_api::requests::NodeResult;
use longshore_api::{Json, Lines, Route};
use longshore_wire::data::expiry_warning;
use serde::Serialize;

pub(crate) async fn data(remote: &Remote, args: Data) -> anyhow::Result<()> {
    match args {
        Data::List { selector } => list(remote, selector).await,
        Data::Remove(args) => change(remote, &args, data::REMOVE, ["remove", "deleted"]).await,
        Data::Restore(args) => change(remote, &args, data::RESTORE, ["restore", "restored"]).await,
    }
}

#[derive(Serialize)]
struct Row {
    #[serde(flatten)]
    folder: DataFolder,
    #[serde(flatten)]
    node: NodeResult,
}

async fn list(remote: &Remote, selector: Option<String>) -> anyhow::Result<()> {
    let targets = Targets { selector: Some(selector.clone().unwrap_or_default()), ..Targets::default() };
    let query = DataQuery { selector, timeout: Some(format!("{}ms", remote.api.timeout().as_millis())) };
    let mut rows = Vec::new();
    let result = Answers::open(remote, remote.api.call(data::LIST, []).query(&query))
        .await?
        .print(&targets, |line, summary| {
            summary.add(&line.result);
            let node = NodeResult { outcome: None, ..line.result };
            rows.extend(line.data.into_iter().flatten().map(|folder| Row { folder, node: node.clone() }));
            Ok(())
        })
        .await;
    rows.sort_by_cached_key(|Row { folder, node }| (folder.instance.clone(), name(node), folder.copy));
    remote.print(&rows, |rows| table(remote, rows))?;
    result
}

fn table(remote: &Remote, rows: &[Row]) -> anyhow::Result<()> {
    let has_copies = rows.iter().any(|row| row.folder.copy.is_some());
    let [id, expires] = if has_copies { ["COPY", "EXPIRES"] } else { ["(COPY)", "(EXPIRES)"] };
    let names = ["INSTANCE", "APP", "NODE", "POLICY", "SIZE", "LAST USED", "STATE", id, expires, "(PATH)"];
    let mut table = Table::new(&names, remote.wide());
    for Row { folder, node } in rows {
        let ago = || format!("{} ago", output::age(folder.last_used));
        let (used, state) = match folder.copy {
            _ if folder.in_use => ("now".to_owned(), "in use"),
            None => (ago(), "unused"),
            Some(_) => (ago(), "set aside"),
        };
        table.row(vec![
            cell(&folder.instance),
            cell(&folder.app),
            name(node),
            cell(&folder.policy),
            output::size(folder.size),
            used,
            state.to_owned(),
            cell(&folder.copy),
            cell(&folder.copy.map(|_| folder.expires.map_or_else(|| "never".to_owned(), output::time))),
            cell(&folder.path),
        ]);
    }
    table.print()
}

async fn change(
    remote: &Remote,
    args: &Change,
    route: Route<0, (), Json<DataSelection>, Lines<DataLine>>,
    [verb, done]: [&str; 2],
) -> anyhow::Result<()> {
    let targets = Targets::new(remote, &args.picked, &args.nodes);
    let Targets { selector, nodes, batch, timeout } = targets.clone();
    let instance = args.instance.clone();
    let app = args.app.clone();
    let request = DataSelection { selector, nodes, batch, timeout, instance, app, copy: args.copy };
    let instance = output::plain(&args.instance);
    let mut found = false;
    Answers::open(remote, remote.api.call(route, []).body(&request))
        .await?
        .print(&targets, |line, summary| {
            summary.add(&line.result);
            let node = name(&line.result);
            let copies = line.data.as_deref().unwrap_or_default();
            let updated = line.placement_updated == Some(true);
            found |= updated || !copies.is_empty();
            match remote.format {
                Format::Json => output::json_line(&line),
                _ if updated && copies.is_empty() => output::line(&format!("{node}: had no data; released {instance}")),
                _ => copies.iter().try_for_each(|DataFolder { size, copy, .. }| {
                    output::line(&format!("{node}: {done} {} of {instance}{}", output::size(*size), which(*copy)))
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

/// Warns if any of these nodes runs a release that deletes unused data on a timer.
pub(crate) fn warn_of_expiry(nodes: &[Node]) {
    warn(expiry_warning(nodes.iter().map(|node| (&*node.name, &*node.version))).as_deref());
}

fn warn(warning: Option<&str>) {
    if let Some(warning) = warning {
        output::say(&format!("warning: {}", output::plain(warning)));
    }
}
