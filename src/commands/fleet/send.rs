//! `longshore file send`: uploads a file once, and has workers write it.

use super::summary::Summary;
use super::{Answers, MARGIN, Received, labelled, name, question};
use crate::args::file::SendFile;
use crate::client::{Call, file};
use crate::commands::Remote;
use crate::error::Failed;
use crate::output::{self, Format, Progress};
use anyhow::Context as _;
use hyper::Method;
use serde_json::{Value, json};
use std::fs::File;
use std::os::unix::fs::PermissionsExt as _;

pub(crate) async fn send(remote: &Remote, args: &SendFile) -> anyhow::Result<()> {
    let shown = args.local.display();
    let local = File::open(&args.local).with_context(|| format!("cannot read {shown}"))?;
    let about = local.metadata().with_context(|| format!("cannot read {shown}"))?;
    let name = args.local.file_name().and_then(|name| name.to_str()).filter(|_| about.is_file());
    let name =
        name.ok_or_else(|| Failed::usage(format!("{shown} is not a file; pack a folder first, for example with tar")))?;
    let size = about.len();
    let mut question = question(remote, &args.picked, &args.nodes);
    (question["name"], question["to"]) = (json!(name), json!(args.to.as_deref().unwrap_or_default()));
    (question["size"], question["mode"]) =
        (json!(size), json!(args.mode.unwrap_or(about.permissions().mode() & 0o777)));
    if args.mode.is_none() {
        question["keep_mode"] = true.into();
    }
    if let Some(owner) = &args.owner {
        question["owner"] = json!(owner);
    }
    if !would_take(remote, &mut question).await? {
        return Ok(());
    }

    let progress = Progress::new(format!("uploading {shown}"), size);
    let call = Call::new(Method::PUT, "/v1/files")
        .header("content-length", &size.to_string())
        .body(file(local, size, progress));
    let uploaded = remote.client.for_upload(size).json(call).await?;
    (question["sha256"], question["holder"]) = (uploaded["sha256"].clone(), uploaded["holder"].clone());
    (question["rate"], question["total_rate"]) = (json!(args.limit_rate), json!(args.limit_total));
    deliver(remote, question, format!("sending {shown}"), size).await
}

/// Asks the workers before anything is uploaded in vain. When none would take the file, says why and fails.
async fn would_take(remote: &Remote, question: &mut Value) -> anyhow::Result<bool> {
    let mut answers = match Answers::ask(remote, "/v1/files", question.clone()).await {
        // Release 0.1.0 knows neither `keep_mode` nor `owner`.
        Err(error) if error.to_string().contains("unknown field") => {
            anyhow::ensure!(question["owner"].is_null(), "this control node does not support --owner; upgrade it");
            output::say(
                "warning: this control node cannot keep the mode of a replaced file; upgrade it, or use --mode",
            );
            question.as_object_mut().and_then(|fields| fields.remove("keep_mode"));
            Answers::ask(remote, "/v1/files", question.clone()).await?
        }
        answers => answers?,
    };
    let (mut summary, mut refusals) = (Summary::new(answers.total), Vec::new());
    while let Some(line) = answers.next().await? {
        if line["error"].is_null() {
            return Ok(true);
        }
        summary.add(&line);
        refusals.push(line);
    }
    if remote.format == Format::Json {
        refusals.iter().try_for_each(output::json_line)?;
    }
    summary.finish(None, &[]).map(|()| false)
}

async fn deliver(remote: &Remote, question: Value, what: String, size: u64) -> anyhow::Result<()> {
    let mut answers = Answers::ask(remote, "/v1/files", question).await?;
    // A worker that is cut off has the whole timeout to come back, and says nothing meanwhile.
    answers.idle = answers.idle * 2 + MARGIN;
    let total = size.saturating_mul(u64::try_from(answers.total).unwrap_or(u64::MAX));
    let (mut progress, mut received) = (Progress::new(what, total), Received::new(size));
    answers
        .print(move |line, summary| {
            let sum = received.add(line);
            if line["outcome"].is_null() {
                progress.set(sum);
                return Ok(());
            }
            progress.clear();
            summary.add(line);
            if let Some(warning) = line["warning"].as_str() {
                output::say(&format!("warning: {}: {}", name(line), output::plain(warning)));
            }
            match (remote.format, line["path"].as_str()) {
                (Format::Json, _) => output::json_line(line),
                (_, Some(path)) => output::raw(labelled(&name(line), path).as_bytes()),
                (_, None) => Ok(()),
            }
        })
        .await
}
