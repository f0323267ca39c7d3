//! `longshore request`: asks an app, or a built-in service, on workers.

use super::{Answers, labelled, name, question};
use crate::args::fleet::{Question, Request};
use crate::commands::Remote;
use crate::error::Failed;
use crate::output::{self, Format};
use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use longshore_wire::json::ExactJson;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use std::collections::HashMap;
use tokio::io::AsyncReadExt as _;

/// Bytes that the API refuses. More need not be read.
const TOO_LONG: u64 = 2 * 1024 * 1024;

pub(crate) async fn request(remote: &Remote, args: &Request) -> anyhow::Result<()> {
    let Question { node, app, body } = args.question().map_err(Failed::usage)?;
    let nodes: Vec<String> = node.into_iter().map(str::to_owned).collect();
    let mut question = question(remote, &args.picked, &nodes);
    let (app, name_of_request) = app.split_once('/').map_or((app, None), |(app, name)| (app, Some(name)));
    (question["app"], question["name"], question["task"]) = (json!(app), json!(name_of_request), json!(args.task));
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
        Ok(text) => question["body"] = text.into(),
        Err(bytes) => question["body_base64"] = BASE64_STANDARD.encode(bytes.as_bytes()).into(),
    }
    let is_one = args.picked.selector().is_none();
    let answers = Answers::ask(remote, "/v1/requests", question).await?;
    answers
        .print_with_text(|line, source, summary| {
            summary.add(line);
            match remote.format {
                Format::Json => output::json_line(&ExactJson::parse(source)?),
                _ if !line["error"].is_null() => Ok(()),
                _ if is_one => print_reply(line, source),
                _ => output::raw(labelled(&name(line), &text(line, source)?).as_bytes()),
            }
        })
        .await
}

/// Prints a reply as it came; a text ends its line.
fn print_reply(line: &Value, source: &[u8]) -> anyhow::Result<()> {
    match (&line["reply"], line["reply_base64"].as_str()) {
        (_, Some(bytes)) => output::raw(&BASE64_STANDARD.decode(bytes).context("the API's answer is not base64")?),
        (Value::String(text), None) => {
            let end = if text.is_empty() || text.ends_with('\n') { "" } else { "\n" };
            output::raw(format!("{text}{end}").as_bytes())
        }
        (_, None) => output::json(&exact_reply(source)?),
    }
}

/// A reply in one or more lines.
fn text(line: &Value, source: &[u8]) -> serde_json::Result<String> {
    match (&line["reply"], line["reply_base64"].as_str()) {
        (_, Some(bytes)) => Ok(format!("base64: {bytes}")),
        (Value::String(text), None) => Ok(text.clone()),
        (_, None) => serde_json::to_string(&exact_reply(source)?),
    }
}

fn exact_reply(source: &[u8]) -> serde_json::Result<ExactJson<'_>> {
    let mut fields: HashMap<String, &RawValue> = serde_json::from_slice(source)?;
    ExactJson::parse(fields.remove("reply").unwrap_or(RawValue::NULL).get().as_bytes())
}
