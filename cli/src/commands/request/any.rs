//! `longshore request --any` and `--key`: a map with one job.

use crate::common::Remote;
use crate::common::map::{Body, Event, Map, describe, duration_text};
use crate::error::CliError;
use crate::output::{self, Format, JsonReply};
use longshore_api::Outcome;
use longshore_api::requests::{JobError, MapQuery};
use serde::Serialize;
use std::io::{self, IsTerminal as _};

/// This much of a reply is held back, so that a failed request usually prints nothing.
const MAX_HELD_BYTES: usize = 1024 * 1024;

/// The JSON output, with the fields that a request to a named worker has.
#[derive(Serialize)]
struct ResultLine<'a> {
    node_name: Option<&'a str>,
    class: &'a str,
    outcome: Outcome,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'a JobError>,
    #[serde(flatten)]
    reply: Option<JsonReply>,
}

pub(super) async fn request(remote: &Remote, query: MapQuery, body: Option<&str>) -> anyhow::Result<()> {
    let (class, timeout) = (query.request.clone(), Some(duration_text(remote.api.timeout())));
    let mut map = Map::open(remote, MapQuery { wait: timeout.clone(), timeout, ..query }, 0).await?;
    let mut body = Some(match body {
        Some("-") => Body::Stdin,
        text => Body::Bytes(text.unwrap_or_default().to_owned().into()),
    });
    let mut reply = Vec::new();
    let result = loop {
        if let Some(body) = body.take_if(|_| map.takes_job()) {
            map.submit(0, body);
        }
        match map.next_event().await? {
            Event::Reply(_, chunk) => {
                if reply.len() >= MAX_HELD_BYTES && remote.format != Format::Json {
                    output::raw(&std::mem::take(&mut reply))?;
                }
                reply.extend_from_slice(&chunk);
            }
            Event::Ended(_, result) => break result,
            Event::Wanted | Event::Repeated(_) => {}
        }
    };
    let error = result.as_ref().err();
    if remote.format == Format::Json {
        output::json_line(&ResultLine {
            node_name: result.as_deref().ok().or(error.and_then(|error| error.node_name.as_deref())),
            class: &class,
            outcome: error.map_or(Outcome::Done, |error| error.outcome),
            error,
            reply: error.is_none().then(|| JsonReply::new(&reply)),
        })?;
    } else if error.is_none() {
        if io::stdout().is_terminal() && reply.last().is_some_and(|last| *last != b'\n') {
            reply.push(b'\n');
        }
        output::raw(&reply)?;
    }
    error.map_or(Ok(()), |error| Err(CliError::new(error.code.into(), describe(error)).into()))
}
