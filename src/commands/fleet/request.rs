//! `longshore request`: sends a request to an app or a built-in handler on workers.

use super::{Answers, Targets, labelled, name};
use crate::args::fleet::{Question, Request};
use crate::commands::Remote;
use crate::error::Failed;
use crate::output::{self, Format};
use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use longshore_api::requests::{self, FleetRequest, RequestResult};
use longshore_wire::json::ExactJson;
use serde_json::value::{RawValue, to_raw_value};
use tokio::io::AsyncReadExt as _;

/// The maximum number of bytes read from standard input. The API rejects a body of this size anyway.
const TOO_LONG: u64 = 2 * 1024 * 1024;

pub(crate) async fn request(remote: &Remote, args: &Request) -> anyhow::Result<()> {
    let Question { node, app, body } = args.question().map_err(Failed::usage)?;
    let nodes: Vec<String> = node.into_iter().map(str::to_owned).collect();
    let targets = Targets::new(remote, &args.picked, &nodes);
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
            let input = tokio::io::stdin().take(TOO_LONG).read_to_end(&mut bytes).await;
            input.context("cannot read standard input")?;
            bytes
        }
        body => body.unwrap_or_default().as_bytes().to_vec(),
    };
    match String::from_utf8(body) {
        Ok(text) => request.body = Some(to_raw_value(&text)?),
        Err(bytes) => request.body_base64 = Some(BASE64_STANDARD.encode(bytes.as_bytes())),
    }
    let answers = Answers::open(remote, remote.api.call(requests::SEND, []).body(&request)).await?;
    answers
        .print(&targets, |line, summary| {
            let result = line.result();
            summary.add(&result);
            match remote.format {
                Format::Json => output::json_line(&line),
                _ if line.error.is_some() => Ok(()),
                _ if targets.selector.is_none() => print_reply(&line),
                _ => output::raw(labelled(&name(&result), &text(&line)).as_bytes()),
            }
        })
        .await
}

/// Prints a reply without a prefix. A text reply is terminated with a newline.
fn print_reply(line: &RequestResult) -> anyhow::Result<()> {
    match (&line.reply_base64, serde_json::from_str::<String>(json(line))) {
        (Some(bytes), _) => {
            output::raw(&BASE64_STANDARD.decode(bytes).context("the reply in the API response is not valid base64")?)
        }
        (None, Ok(text)) => {
            let end = if text.is_empty() || text.ends_with('\n') { "" } else { "\n" };
            output::raw(format!("{text}{end}").as_bytes())
        }
        (None, Err(_)) => output::json(&ExactJson::parse(json(line).as_bytes())?),
    }
}

/// Formats a reply as text, which may span several lines.
fn text(line: &RequestResult) -> String {
    match &line.reply_base64 {
        Some(bytes) => format!("base64: {bytes}"),
        None => serde_json::from_str(json(line)).unwrap_or_else(|_| json(line).to_owned()),
    }
}

fn json(line: &RequestResult) -> &str {
    line.reply.as_deref().unwrap_or(RawValue::NULL).get()
}
