//! `longshore file send`: uploads a file once, and has the workers download and write it.

use super::summary::Summary;
use super::{Answers, MARGIN, Received, Targets, labelled, name, upload};
use crate::args::file::SendFile;
use crate::commands::Remote;
use crate::error::Failed;
use crate::legacy;
use crate::output::{self, Format, Progress};
use anyhow::Context as _;
use longshore_api::files::{self, FileLine};
use std::fs::File;
use std::os::unix::fs::PermissionsExt as _;

pub(crate) async fn send(remote: &Remote, args: &SendFile) -> anyhow::Result<()> {
    let shown = args.local.display();
    let local = File::open(&args.local).with_context(|| format!("cannot read {shown}"))?;
    let about = local.metadata().with_context(|| format!("cannot read {shown}"))?;
    let name = match args.local.file_name().and_then(|name| name.to_str()) {
        Some(name) if about.is_file() => name,
        _ => {
            let message = format!("{shown} is not a file; pack a directory first, for example with tar");
            return Err(Failed::usage(message).into());
        }
    };
    let size = about.len();
    let targets = Targets::new(remote, &args.picked, &args.nodes);
    let Targets { selector, nodes, batch, timeout } = targets.clone();
    let mut request = files::SendFile {
        selector,
        nodes,
        batch,
        timeout,
        to: args.to.clone().unwrap_or_default(),
        name: name.to_owned(),
        size,
        mode: args.mode.unwrap_or(about.permissions().mode() & 0o777),
        keep_mode: args.mode.is_none(),
        owner: args.owner.clone(),
        ..files::SendFile::default()
    };
    if !would_take(remote, &mut request).await? {
        return Ok(());
    }
    let uploaded = upload(remote, local, size, &shown).await?;
    request.sha256 = Some(uploaded.sha256);
    request.holder = Some(uploaded.holder);
    request.rate = args.limit_rate;
    request.total_rate = args.limit_total;
    deliver(remote, &request, &targets, format!("sending {shown}")).await
}

async fn open<'a>(remote: &'a Remote, request: &files::SendFile) -> anyhow::Result<Answers<'a, FileLine>> {
    Answers::open(remote, remote.api.call(files::SEND, []).body(request)).await
}

/// Checks before the upload that at least one worker would accept the file. If none would, prints why and fails.
async fn would_take(remote: &Remote, request: &mut files::SendFile) -> anyhow::Result<bool> {
    let mut answers = match open(remote, request).await {
        // Release 0.1.0 supports neither `keep_mode` nor `owner`.
        Err(error) if error.downcast_ref().is_some_and(legacy::is_unknown_field) => {
            anyhow::ensure!(request.owner.is_none(), "this control node does not support --owner; upgrade it");
            output::say(
                "warning: this control node cannot preserve the mode of a replaced file; upgrade it, or use --mode",
            );
            request.keep_mode = false;
            open(remote, request).await?
        }
        answers => answers?,
    };
    let mut summary = Summary::new(answers.total);
    let mut refusals = Vec::new();
    while let Some(line) = answers.next().await? {
        if line.result.error.is_none() {
            return Ok(true);
        }
        summary.add(&line.result);
        refusals.push(line);
    }
    if remote.format == Format::Json {
        refusals.iter().try_for_each(output::json_line)?;
    }
    summary.finish(None, &[]).map(|()| false)
}

async fn deliver(remote: &Remote, request: &files::SendFile, targets: &Targets, what: String) -> anyhow::Result<()> {
    let mut answers = open(remote, request).await?;
    let size = request.size;
    // A disconnected worker has the full timeout to reconnect, and no lines arrive in the meantime.
    answers.idle = answers.idle * 2 + MARGIN;
    let total = size.saturating_mul(u64::try_from(answers.total).unwrap_or(u64::MAX));
    let mut progress = Progress::new(what, total);
    let mut received = Received::new(size);
    answers
        .print(targets, move |line, summary| {
            let sum = received.add(&line.result, line.received);
            if line.result.outcome.is_none() {
                progress.set(sum);
                return Ok(());
            }
            progress.clear();
            summary.add(&line.result);
            if let Some(warning) = &line.warning {
                output::say(&format!("warning: {}: {}", name(&line.result), output::plain(warning)));
            }
            match (remote.format, &line.path) {
                (Format::Json, _) => output::json_line(&line),
                (_, Some(path)) => output::raw(labelled(&name(&line.result), path).as_bytes()),
                (_, None) => Ok(()),
            }
        })
        .await
}
