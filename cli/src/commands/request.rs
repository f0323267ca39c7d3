//! `longshore request`: sends a request to an app or a built-in handler on workers.

mod any;

use crate::args::fleet::{ParsedRequest, Request};
use crate::common::Remote;
use crate::common::fleet::ResponseStream;
use crate::common::fleet::Targets;
use crate::common::fleet::node_label;
use crate::common::fleet::prefix_lines;
use crate::error::CliError;
use crate::output::{self, Format};
use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use longshore_api::requests::{self, FleetRequest, MapQuery, RequestResult};
use longshore_wire::json::ExactJson;
use serde_json::value::{RawValue, to_raw_value};
use tokio::io::AsyncReadExt as _;

/// The maximum number of bytes read from standard input. The API rejects a body of this size anyway.
const MAX_INPUT_BYTES: u64 = longshore_wire::job::MAX_BODY_BYTES as u64 + 1;

/// Runs `longshore request`: sends the request to the selected workers, and prints their replies.
pub(crate) async fn request(remote: &Remote, args: &Request) -> anyhow::Result<()> {
    let ParsedRequest { node, app, body } = args.parse_positionals().map_err(CliError::usage)?;
    if args.any || args.key.is_some() {
        let (selector, key) = (args.selection.selector.clone(), args.key.clone());
        return any::request(remote, MapQuery { request: app.to_owned(), selector, key, ..MapQuery::default() }, body)
            .await;
    }
    let nodes: Vec<String> = node.into_iter().map(str::to_owned).collect();
    let targets = Targets::new(remote, &args.selection, &nodes);
    let Targets { selector, nodes, batch, timeout } = targets.clone();
    let mut request =
        FleetRequest { selector, nodes, batch, timeout, task: args.task.clone(), ..FleetRequest::default() };
    match app.split_once('/') {
        Some((app, name)) => {
            request.app = app.into();
            request.name = Some(name.into());
        }
        None => request.app = app.into(),
    }
    let body = match body {
        Some("-") => {
            let mut bytes = Vec::new();
            let input = output::async_stdin().take(MAX_INPUT_BYTES).read_to_end(&mut bytes).await;
            input.context("cannot read standard input")?;
            bytes
        }
        body => body.unwrap_or_default().as_bytes().to_vec(),
    };
    match String::from_utf8(body) {
        Ok(text) => request.body = Some(to_raw_value(&text)?),
        Err(bytes) => request.body_base64 = Some(BASE64_STANDARD.encode(bytes.as_bytes())),
    }
    let responses = ResponseStream::open(remote, remote.api.call(requests::SEND, []).body(&request)).await?;
    responses
        .for_each_line(&targets, |line, summary| {
            let result = line.result();
            summary.add(&result);
            match remote.format {
                Format::Json => output::json_line(&line),
                _ if line.error.is_some() => Ok(()),
                _ if targets.selector.is_none() => print_reply(&line),
                _ => output::raw(prefix_lines(&node_label(&result), &reply_text(&line)).as_bytes()),
            }
        })
        .await
}

/// Prints a reply without a prefix. A text reply is terminated with a newline.
fn print_reply(line: &RequestResult) -> anyhow::Result<()> {
    match (&line.reply_base64, serde_json::from_str::<String>(reply_json(line))) {
        (Some(bytes), _) => {
            output::raw(&BASE64_STANDARD.decode(bytes).context("the reply in the API response is not valid base64")?)
        }
        (None, Ok(text)) => {
            let end = if text.is_empty() || text.ends_with('\n') { "" } else { "\n" };
            output::raw(format!("{text}{end}").as_bytes())
        }
        (None, Err(_)) => output::json(&ExactJson::parse(reply_json(line).as_bytes())?),
    }
}

/// Formats a reply as text, which may span several lines.
fn reply_text(line: &RequestResult) -> String {
    match &line.reply_base64 {
        Some(bytes) => format!("base64: {bytes}"),
        None => serde_json::from_str(reply_json(line)).unwrap_or_else(|_| reply_json(line).to_owned()),
    }
}

/// Returns the reply as raw JSON text, or `null` if there is none.
fn reply_json(line: &RequestResult) -> &str {
    line.reply.as_deref().unwrap_or(RawValue::NULL).get()
}
