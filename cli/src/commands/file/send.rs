//! `longshore file send`: uploads a file once, and has the workers download and write it.

use crate::args::file::SendFile;
use crate::common::Remote;
use crate::common::fleet::RESPONSE_TIMEOUT_MARGIN;
use crate::common::fleet::ResponseStream;
use crate::common::fleet::Summary;
use crate::common::fleet::Targets;
use crate::common::fleet::TransferProgress;
use crate::common::fleet::node_label;
use crate::common::fleet::prefix_lines;
use crate::common::fleet::upload;
use crate::common::queue;
use crate::error::CliError;
use crate::output::{self, Format, Progress};
use anyhow::Context as _;
use longshore_api::files::{self, FileLine};
use longshore_api::queue::NewQueueEntry;
use std::fs::File;
use std::os::unix::fs::PermissionsExt as _;

/// Runs `longshore file send`: uploads a local file, and has the selected workers download it.
pub(crate) async fn send(remote: &Remote, args: &SendFile) -> anyhow::Result<()> {
    let display_path = args.local.display();
    let local = File::open(&args.local).with_context(|| format!("cannot read {display_path}"))?;
    let metadata = local.metadata().with_context(|| format!("cannot read {display_path}"))?;
    let name = match args.local.file_name().and_then(|name| name.to_str()) {
        Some(name) if metadata.is_file() => name,
        _ => {
            let message = format!("{display_path} is not a file; pack a directory first, for example with tar");
            return Err(CliError::usage(message).into());
        }
    };
    let size = metadata.len();
    let targets = Targets::new(remote, &args.selection, &args.nodes);
    let Targets { selector, nodes, batch, timeout } = targets.clone();
    let mut request = files::SendFile {
        selector,
        nodes,
        batch,
        timeout,
        to: args.to.clone().unwrap_or_default(),
        name: name.to_owned(),
        size,
        mode: args.mode.unwrap_or(metadata.permissions().mode() & 0o777),
        keep_mode: args.mode.is_none(),
        owner: args.owner.clone(),
        ..files::SendFile::default()
    };
    if args.queueing.queue {
        let check = NewQueueEntry { file: Some(request.clone()), dry_run: true, ..queue::new_entry(&args.queueing) };
        remote.api.call(longshore_api::queue::ADD, []).body(&check).await?;
    } else if !any_worker_accepts(remote, &request).await? {
        return Ok(());
    }
    let uploaded = upload(remote, local, size, &display_path).await?;
    request.sha256 = Some(uploaded.sha256);
    request.holder = Some(uploaded.holder);
    request.rate = args.limit_rate;
    request.total_rate = args.limit_total;
    if args.queueing.queue {
        return queue::add(remote, &NewQueueEntry { file: Some(request), ..queue::new_entry(&args.queueing) }, size)
            .await;
    }
    send_to_workers(remote, &request, &targets, format!("sending {display_path}")).await
}

/// Sends the file transfer request, and returns the stream of per-worker responses.
async fn send_request<'a>(
    remote: &'a Remote,
    request: &files::SendFile,
) -> anyhow::Result<ResponseStream<'a, FileLine>> {
    ResponseStream::open(remote, remote.api.call(files::SEND, []).body(request)).await
}

/// Checks before the upload that at least one worker would accept the file. If none would, prints why and fails.
async fn any_worker_accepts(remote: &Remote, request: &files::SendFile) -> anyhow::Result<bool> {
    let mut responses = send_request(remote, request).await?;
    let mut summary = Summary::new(responses.total);
    summary.can_queue = true;
    let mut rejections = Vec::new();
    while let Some(line) = responses.next().await? {
        if line.result.error.is_none() {
            return Ok(true);
        }
        summary.add(&line.result);
        rejections.push(line);
    }
    if remote.format == Format::Json {
        rejections.iter().try_for_each(output::json_line)?;
    }
    summary.finish(None, &[]).map(|()| false)
}

/// Has the workers download the uploaded file, and prints the progress and each worker's result.
async fn send_to_workers(
    remote: &Remote,
    request: &files::SendFile,
    targets: &Targets,
    progress_label: String,
) -> anyhow::Result<()> {
    let mut responses = send_request(remote, request).await?;
    responses.can_queue = true;
    let size = request.size;
    // A disconnected worker has the full timeout to reconnect, and no lines arrive in the meantime.
    responses.idle_timeout = responses.idle_timeout * 2 + RESPONSE_TIMEOUT_MARGIN;
    let total = size.saturating_mul(u64::try_from(responses.total).unwrap_or(u64::MAX));
    let mut progress = Progress::new(progress_label, total);
    let mut received = TransferProgress::new(size);
    responses
        .for_each_line(targets, move |line, summary| {
            let total_received = received.update(&line.result, line.received);
            if line.result.outcome.is_none() {
                progress.set(total_received);
                return Ok(());
            }
            progress.clear();
            summary.add(&line.result);
            match (remote.format, &line.path) {
                (Format::Json, _) => output::json_line(&line),
                (_, Some(path)) => output::raw(prefix_lines(&node_label(&line.result), path).as_bytes()),
                (_, None) => Ok(()),
            }
        })
        .await
}
