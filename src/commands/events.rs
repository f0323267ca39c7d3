//! `longshore events`: prints the event history, one line per event. After a reconnect it resumes at the next event.

use super::Remote;
use super::reconnect::{Reconnect, SILENCE};
use crate::args::events::Events;
use crate::error::{Exit, Failed};
use crate::output::{self, Format};
use longshore_api::Code;
use longshore_api::events::{HISTORY, HistoryEvent, HistoryQuery};

pub(crate) async fn run(remote: &Remote, args: &Events) -> anyhow::Result<()> {
    let mut query = HistoryQuery {
        since: args.since.clone(),
        after: args.after,
        kind: (!args.kind.is_empty()).then(|| args.kind.join(",")),
        selector: args.selector.clone(),
        follow: args.follow,
        consistency: args.reading.into(),
        ..HistoryQuery::default()
    };
    let mut reconnect = Reconnect::default();
    while let Err(error) = print(remote, args, &mut query, &mut reconnect).await {
        if error.downcast_ref::<longshore_api::Error>().is_some_and(|error| error.code() == Code::NotFound) {
            return Err(Failed::new(Exit::Failed, "this control node has no event history; upgrade it to 0.2.0").into());
        }
        reconnect.after(remote, error).await?;
    }
    if query.after == args.after && remote.format != Format::Json {
        output::say("no events match");
    }
    Ok(())
}

/// Sends one request, prints the events of its response, and advances `query.after`.
async fn print(
    remote: &Remote,
    args: &Events,
    query: &mut HistoryQuery,
    reconnect: &mut Reconnect,
) -> anyhow::Result<()> {
    let mut response =
        remote.fetch(remote.api.call(HISTORY, []).query(query).send(), args.reading).await?.idle_timeout(SILENCE);
    *reconnect = Reconnect::Connected;
    while let Some(event) = response.next().await? {
        let HistoryEvent { id, time, kind, who, text, .. } = &event;
        match remote.format {
            Format::Json => output::json_line(&event)?,
            Format::Wide => output::line(&output::plain(&format!("{id:<6} {time}  {kind:<18} {who:<10} {text}")))?,
            Format::Table => output::line(&output::plain(&format!("{time:.19}Z  {kind:<18} {who:<10} {text}")))?,
        }
        query.after = Some(*id);
        if output::is_closed() {
            return Ok(());
        }
    }
    if args.follow { Err(Failed::new(Exit::Unreachable, "the connection to the API was lost").into()) } else { Ok(()) }
}
