//! `/v1/files`: `PUT` uploads a file to this control node, and `POST` makes workers write it into a directory.

use crate::api::Api;
use crate::api::middleware::access::CallerName;
use crate::api::middleware::site::Site;
use crate::api::views::lines::{LinesResponse, done, failed, pending, stream_lines};
use crate::api::views::read::parse_field;
use crate::api::views::targets::{self, Targets};
use crate::resources::upload::UPLOAD_MEMORY_BYTES;
use crate::workers::{FanOutRequest, ResponseEvent, WorkerResponse as Part};
use axum::body::Body;
use futures_util::{StreamExt as _, TryStreamExt as _};
use longshore_api::files::{FileLine, SendFile, UploadedFile};
use longshore_http::{ClientConnection, Input, Problem};
use longshore_state::NewEvent;
use longshore_wire::file::{FileContent, FileProgress, FileWrite};
use longshore_wire::job::handler;
use longshore_wire::{NodeId, decode_all, encode, shorten};
use std::collections::HashMap;
use std::io;
use std::time::Duration;
use tokio_util::io::StreamReader;

/// Number of workers that receive a file concurrently, unless the client sets `batch`.
pub(super) const DEFAULT_BATCH: usize = 128;
/// Timeout for the transfer to one worker.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Upper bound for how long a worker may be disconnected during a transfer.
const MAX_DISCONNECT_TIME: Duration = Duration::from_secs(300);
/// The audit log truncates paths and the selector to this many bytes.
const MAX_LOGGED_BYTES: usize = 512;

/// Stores the request body as a file on this control node, and returns its hash and size.
pub(super) async fn upload(api: Api, input: Input<0, (), Body>) -> Result<UploadedFile, Problem> {
    let connection = input.extension::<ClientConnection>();
    connection.reserve(UPLOAD_MEMORY_BYTES)?;
    let uploader = input.extension::<Site>().uploader(&api.group.state());
    let reader = StreamReader::new(input.body.into_data_stream().map_err(io::Error::other));
    let (sha256, size) = api.files.put(std::pin::pin!(reader), uploader).await?;
    let event = NewEvent::action("file.uploaded", format!("uploaded {size} bytes to a control node"));
    api.group.record_action(event.with("sha256", sha256).with("size", size));
    Ok(UploadedFile { sha256: sha256.to_string(), size, holder: api.node_id.to_string() })
}

/// Makes the selected workers write an uploaded file, and streams their progress as JSON lines.
pub(super) async fn send(api: Api, input: Input<0, (), SendFile>) -> LinesResponse<FileLine> {
    let CallerName(caller) = input.extension();
    let site = input.extension::<Site>();
    let request = input.body;
    let timeout = targets::parse_timeout(request.timeout)?;
    let digest = request.sha256.map(|digest| parse_field("sha256", &digest)).transpose()?;
    let holder = request.holder.map_or(Ok(api.node_id), |holder| parse_field("holder", &holder))?;
    let target_list = shorten(request.selector.clone().unwrap_or_else(|| request.nodes.join(" ")), MAX_LOGGED_BYTES);
    let state = site.view(api.read_best_effort().await);
    let targets = Targets { selector: request.selector, nodes: request.nodes, task: None }.resolve(&state)?;
    let batch = targets::parse_batch(request.batch, targets.len())?.unwrap_or(DEFAULT_BATCH).min(targets.len());
    let content =
        digest.map(|digest| FileContent { digest, holder, rate: worker_rate(request.rate, request.total_rate, batch) });
    // This handle keeps the file on this node until all workers have it.
    let cached_file = match content {
        Some(content) => Some(api.files.get(content).await?),
        None => None,
    };
    if content.is_some() {
        let file = shorten(request.name.clone(), MAX_LOGGED_BYTES);
        let path = shorten(request.to.clone(), MAX_LOGGED_BYTES);
        tracing::info!(
            target: "longshore::audit",
            who = caller, file, path, to = target_list, workers = targets.len(),
            "audit: file send"
        );
    }
    let content = content.map(|content| FileContent { holder: api.node_id, ..content });
    let SendFile { to: path, name, size, mode, keep_mode, owner, .. } = request;
    let write = FileWrite { path, name, size, mode, keep_mode, owner, content };
    let (timeout, away) = match cached_file {
        Some(_) => (TRANSFER_TIMEOUT, Some(timeout.min(MAX_DISCONNECT_TIME))),
        None => (timeout, None),
    };
    let responses = api.fan_out.stream_responses(FanOutRequest {
        workers: targets.iter().map(|(id, _)| *id).collect(),
        handler: if write.owner.is_some() { handler::FILE_AS } else { handler::FILE },
        body: encode(&write),
        caller,
        timeout,
        max_concurrency: Some(batch),
        disconnect_timeout: away,
    })?;
    let count = targets.len();
    let names = targets.into_iter().collect::<HashMap<NodeId, String>>();
    let lines = responses.map(move |part| {
        let _retained = &cached_file;
        progress_line(&part, names.get(&part.worker).map(String::as_str))
    });
    Ok(stream_lines(&api, count, lines))
}

/// Returns the rate limit for one worker, in bytes per second, when `concurrency` workers share the `total` limit.
pub(super) fn worker_rate(per_worker: Option<u64>, total: Option<u64>, concurrency: usize) -> Option<u64> {
    let share = total.map(|total| total / u64::try_from(concurrency).unwrap_or(u64::MAX).max(1));
    per_worker.into_iter().chain(share).min().map(|rate| rate.max(1))
}

/// Converts a part of a worker's response to a progress line. Returns `None` if the part reports no progress.
fn progress_line(part: &Part, name: Option<&str>) -> Option<FileLine> {
    let mut line = FileLine { result: pending(part.worker, name), ..FileLine::default() };
    match &part.event {
        ResponseEvent::End(Err(failure)) => line.result = failed(line.result, failure),
        // Each progress report supersedes the earlier ones. The final report may arrive with the end of the response
        // or before it.
        ResponseEvent::Part(bytes) | ResponseEvent::End(Ok(bytes)) => match decode_all(bytes).ok()?.pop()? {
            FileProgress::Received(received) => line.received = Some(received),
            FileProgress::Verified => return None,
            FileProgress::Written(path) => {
                line.result = done(line.result);
                line.path = Some(path);
            }
        },
    }
    Some(line)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use longshore_wire::{Code, Failure};
    use serde_json::{Value, json};

    #[test]
    fn total_rate_is_divided_among_workers() {
        assert_eq!(worker_rate(None, None, 10), None);
        assert_eq!(worker_rate(Some(50), Some(1000), 10), Some(50));
        assert_eq!(worker_rate(Some(500), Some(1000), 10), Some(100));
        assert_eq!(worker_rate(None, Some(3), 10), Some(1));
    }

    #[test]
    fn each_worker_gets_one_final_line() {
        let render = |event| json!(progress_line(&Part { worker: NodeId::from_u128(7), event }, Some("w1")));
        let progress = |steps: &[FileProgress]| Bytes::from(steps.iter().flat_map(encode).collect::<Vec<u8>>());
        let partial = FileProgress::Received(5);
        let written = FileProgress::Written("/srv/a".to_owned());
        assert_eq!(render(ResponseEvent::Part(progress(&[FileProgress::Received(1), partial.clone()])))["received"], 5);
        for event in [
            ResponseEvent::Part(progress(std::slice::from_ref(&written))),
            ResponseEvent::End(Ok(progress(&[partial, written]))),
        ] {
            let done = render(event);
            assert_eq!((&done["outcome"], &done["path"]), (&json!("done"), &json!("/srv/a")));
        }
        assert_eq!(render(ResponseEvent::End(Err(Failure::new(Code::NoSpace, "full"))))["error"]["code"], "no_space");
        assert_eq!(render(ResponseEvent::End(Ok(Bytes::new()))), Value::Null);
    }
}
