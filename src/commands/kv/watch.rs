//! `longshore kv watch`: prints one line per change. After a reconnect it resumes at the next change.

use crate::args::kv::Watch;
use crate::commands::Remote;
use crate::commands::reconnect::{Reconnect, SILENCE};
use crate::error::{Exit, Failed};
use crate::output::{self, Format, plain};
use longshore_api::watch::{KEYS, WatchEvent, WatchQuery};
use longshore_api::{ErrorKind, Event};
use serde::Serialize;

/// The state of a watch that survives reconnects.
#[derive(Default)]
struct Progress {
    /// The revision of the last event.
    last: Option<u64>,
    /// The number of changes printed so far.
    printed: u64,
    reconnect: Reconnect,
}

#[derive(Serialize)]
struct JsonLine<'a> {
    #[serde(flatten)]
    data: &'a WatchEvent,
    event: &'a str,
}

pub(super) async fn watch(remote: &Remote, args: &Watch) -> anyhow::Result<()> {
    let mut progress = Progress::default();
    while let Err(error) = follow(remote, args, &mut progress).await {
        progress.reconnect.after(remote, error).await?;
    }
    Ok(())
}

/// Prints events until `--count` is reached or the connection is lost.
async fn follow(remote: &Remote, args: &Watch, progress: &mut Progress) -> anyhow::Result<()> {
    let query =
        WatchQuery { prefix: args.prefix.clone(), from: args.from, since: progress.last, ..WatchQuery::default() };
    let mut response = remote.api.call(KEYS, []).query(&query).send().await?.idle_timeout(SILENCE);
    while !output::is_closed() && args.count.is_none_or(|count| progress.printed < count.max(1)) {
        let Event { name, id, data } = match response.next().await {
            Ok(Some(event)) => event,
            Err(error) if error.kind() == ErrorKind::Protocol => return Err(error.into()),
            _ => {
                return Err(
                    Failed::new(Exit::Unreachable, "the watch has ended: the connection to the API was lost").into()
                );
            }
        };
        if progress.last.is_none() {
            output::say(&format!("watching for changes after revision {}", plain(&id)));
        }
        progress.last = id.parse().ok().or(progress.last);
        progress.reconnect = Reconnect::Connected;
        let text = match (name.as_str(), &data) {
            ("put", WatchEvent::Put(entry)) => format!("{id} put {} {}", entry.key, entry.value),
            ("delete", WatchEvent::Delete { key, .. }) => format!("{id} delete {key}"),
            ("gap", _) => format!("{id} gap: earlier changes may be missing; list the keys again"),
            _ => continue,
        };
        match remote.format {
            Format::Json => output::json_line(&JsonLine { data: &data, event: &name })?,
            _ => output::line(&plain(&text))?,
        }
        progress.printed += u64::from(name != "gap");
    }
    Ok(())
}
