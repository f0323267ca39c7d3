//! `longshore data`: lists, saves, loads, removes and restores the data directories of apps on workers.

mod job;
mod load;
mod partial;
mod save;
mod save_many;

use crate::args::data::{Data, DataTarget};
use crate::common::Remote;
use crate::common::fleet::ResponseStream;
use crate::common::fleet::Targets;
use crate::common::fleet::node_label;
use crate::error::{CliError, Exit};
use crate::output::{self, Format, Table, cell};
use longshore_api::data::{self, DataFolder, DataLine, DataQuery, DataSelection};
use longshore_api::requests::NodeResult;
use longshore_api::{Consent, Json, Lines, Route};
use serde::Serialize;

/// Runs a `longshore data` subcommand.
pub(crate) async fn data(remote: &Remote, args: Data) -> anyhow::Result<()> {
    match args {
        Data::List { selector } => list(remote, selector).await,
        Data::Save(args) => {
            let remote = &remote.consenting(Consent::Force, args.force);
            match &args.dir {
                Some(dir) => save_many::save(remote, &args, dir).await,
                None => save::save(remote, &args).await,
            }
        }
        Data::Load(args) => load::load(remote, &args).await,
        Data::Remove(args) => remove_or_restore(remote, &args, data::REMOVE, ["to remove", "deleted"]).await,
        Data::Restore(args) => {
            let wanted = match args.copy {
                Some(_) => "to restore",
                None => "that `app remove` set aside, and any other copy needs --copy",
            };
            remove_or_restore(remote, &args, data::RESTORE, [wanted, "restored"]).await
        }
    }
}

/// One row of `longshore data list`: a data directory and the worker that stores it.
#[derive(Serialize)]
struct Row {
    #[serde(flatten)]
    dir: DataFolder,
    #[serde(flatten)]
    node: NodeResult,
}

/// Runs `longshore data list`: prints the app data directories on the workers that match `selector`.
async fn list(remote: &Remote, selector: Option<String>) -> anyhow::Result<()> {
    let targets = Targets { selector: Some(selector.clone().unwrap_or_default()), ..Targets::default() };
    let query = DataQuery { selector, timeout: Some(format!("{}ms", remote.api.timeout().as_millis())) };
    let mut rows = Vec::new();
    let result = ResponseStream::open(remote, remote.api.call(data::LIST, []).query(&query))
        .await?
        .for_each_line(&targets, |line, summary| {
            summary.add(&line.result);
            let node = NodeResult { outcome: None, ..line.result };
            rows.extend(line.data.into_iter().flatten().map(|dir| Row { dir, node: node.clone() }));
            Ok(())
        })
        .await;
    rows.sort_by_cached_key(|Row { dir, node }| (dir.instance.clone(), node_label(node), dir.copy));
    remote.print(&rows, |rows| print_table(remote, rows))?;
    result
}

fn print_table(remote: &Remote, rows: &[Row]) -> anyhow::Result<()> {
    let has_copies = rows.iter().any(|row| row.dir.copy.is_some());
    let id = if has_copies { "COPY" } else { "(COPY)" };
    let has_outboxes = rows.iter().any(|row| row.dir.outbox.is_some());
    let mut names = vec!["INSTANCE", "APP", "NODE", "POLICY", "SIZE", "LAST USED", "STATE", id, "(PATH)"];
    if has_outboxes {
        names.extend(["RECORDS", "OLDEST", "REASON"]);
    }
    let mut table = Table::new(&names, remote.wide());
    for Row { dir, node } in rows {
        let ago = || format!("{} ago", output::format_age(dir.last_used));
        let outbox = dir.outbox.as_ref();
        let blocked = outbox.and_then(|outbox| outbox.blocked.as_ref());
        let (last_used, state) = match dir.copy {
            _ if outbox.is_some() => ("-".to_owned(), if blocked.is_some() { "blocked" } else { "delivering" }),
            _ if dir.in_use => ("now".to_owned(), "in use"),
            None => (ago(), "unused"),
            Some(_) => (ago(), "set aside"),
        };
        let mut row = vec![
            cell(&dir.instance),
            cell(&dir.app),
            node_label(node),
            cell(&dir.policy),
            output::format_size(dir.size),
            last_used,
            state.to_owned(),
            cell(&dir.copy),
            cell(&dir.path),
        ];
        if has_outboxes {
            row.extend([
                cell(&outbox.map(|outbox| outbox.records)),
                cell(&outbox.and_then(|outbox| outbox.oldest).map(output::format_age)),
                cell(&blocked.map(|blocked| &blocked.cause)),
            ]);
        }
        table.add_row(row);
    }
    table.print()
}

/// Sends a remove or restore request to the selected workers, and prints each result. Fails if none has the data,
/// which the error describes as `wanted`.
async fn remove_or_restore(
    remote: &Remote,
    args: &DataTarget,
    route: Route<0, (), Json<DataSelection>, Lines<DataLine>>,
    [wanted, past_tense]: [&str; 2],
) -> anyhow::Result<()> {
    let targets = Targets::new(remote, &args.selection, &args.nodes);
    let Targets { selector, nodes, batch, timeout } = targets.clone();
    let instance = args.instance.clone();
    let app = args.app.clone();
    let request = DataSelection { selector, nodes, batch, timeout, instance, app, copy: args.copy };
    let instance = output::sanitize(&args.instance);
    let mut found = false;
    ResponseStream::open(remote, remote.api.call(route, []).body(&request))
        .await?
        .for_each_line(&targets, |line, summary| {
            summary.add(&line.result);
            let node = node_label(&line.result);
            let copies = line.data.as_deref().unwrap_or_default();
            let updated = line.placement_updated == Some(true);
            found |= updated || !copies.is_empty();
            match remote.format {
                Format::Json => output::json_line(&line),
                _ if updated && copies.is_empty() => {
                    output::line(&format!("{node}: had no data; released the pin of {instance}"))
                }
                _ => copies.iter().try_for_each(|DataFolder { size, copy, outbox, .. }| {
                    let suffix = match outbox {
                        Some(outbox) => {
                            let records = output::format_count(outbox.records as usize, "undelivered record");
                            format!(" ({records} for {})", cell(&outbox.topic))
                        }
                        None => copy_suffix(*copy),
                    };
                    output::line(&format!("{node}: {past_tense} {} of {instance}{suffix}", output::format_size(*size)))
                }),
            }
        })
        .await?;
    if !found {
        let message = format!(
            "these workers have no data of '{instance}'{} {wanted}; see `longshore data list`",
            copy_suffix(args.copy)
        );
        return Err(CliError::new(Exit::NotFound, message).into());
    }
    Ok(())
}

/// Returns ` (copy ID)` for a message about a set-aside copy, or an empty string.
fn copy_suffix(copy: Option<u64>) -> String {
    copy.map(|id| format!(" (copy {id})")).unwrap_or_default()
}
