//! `longshore events`: prints the event history, one line per event. After a reconnect it resumes at the next event.

use crate::args::events::Events;
use crate::common::Remote;
use crate::common::reconnect::Reconnect;
use crate::common::reconnect::STREAM_IDLE_TIMEOUT;
use crate::error::{CliError, Exit};
use crate::output::{self, Format};
use longshore_api::events::{HISTORY, HistoryEvent, HistoryQuery};

/// Runs `longshore events`: prints the cluster's event log, and with `--follow` streams new events.
pub(crate) async fn run(remote: &Remote, args: &Events) -> anyhow::Result<()> {
    let mut query = HistoryQuery {
        since: args.since.clone(),
        after: args.after,
        kind: (!args.kind.is_empty()).then(|| args.kind.join(",")),
        selector: args.selector.clone(),
        follow: args.follow,
        consistency: args.read_options.into(),
        ..HistoryQuery::default()
    };
    let mut reconnect = Reconnect::default();
    while let Err(error) = stream_events(remote, args, &mut query, &mut reconnect).await {
        reconnect.wait_or_fail(remote, error).await?;
    }
    if query.after == args.after && remote.format != Format::Json {
        output::message("no events match");
    }
    Ok(())
}

/// Sends one request, prints the events of its response, and advances `query.after`.
async fn stream_events(
    remote: &Remote,
    args: &Events,
    query: &mut HistoryQuery,
    reconnect: &mut Reconnect,
) -> anyhow::Result<()> {
    let mut response = remote
        .fetch(remote.api.call(HISTORY, []).query(query).send(), args.read_options)
        .await?
        .idle_timeout(STREAM_IDLE_TIMEOUT);
    *reconnect = Reconnect::Connected;
    while let Some(event) = response.next().await? {
        let HistoryEvent { id, time, kind, who, text, .. } = &event;
        match remote.format {
            Format::Json => output::json_line(&event)?,
            Format::Wide => output::line(&output::sanitize(&format!("{id:<6} {time}  {kind:<18} {who:<10} {text}")))?,
            Format::Table => output::line(&output::sanitize(&format!("{time:.19}Z  {kind:<18} {who:<10} {text}")))?,
        }
        query.after = Some(*id);
        if output::is_closed() {
            return Ok(());
        }
    }
    if args.follow {
        Err(CliError::new(Exit::Unreachable, "the connection to the API was lost").into())
    } else {
        Ok(())
    }
}
