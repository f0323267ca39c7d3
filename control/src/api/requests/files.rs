//! `/v1/files`: `PUT` uploads a file to this control node, and `POST` makes workers write it into a directory.

use super::lines::{Streamed, done, failed, pending, stream_lines};
use super::parse;
use super::targets::{self, Targets};
use crate::api::Api;
use crate::api::access::CallerName;
use crate::api::site::Site;
use crate::services::incoming::UPLOAD;
use crate::workers::{Answer as Part, Event, Question};
use axum::body::Body;
use futures_util::{StreamExt as _, TryStreamExt as _};
use longshore_api::files::{FileLine, SendFile, UploadedFile};
use longshore_http::{Caller, Input, Problem};
use longshore_state::NewEvent;
use longshore_wire::ask::service;
use longshore_wire::file::{FileContent, FileProgress, FileWrite};
use longshore_wire::level::DURABLE_WORKERS;
use longshore_wire::{NodeId, decode_all, encode, shorten};
use std::collections::{HashMap, HashSet};
use std::io;
use std::time::Duration;
use tokio_util::io::StreamReader;

/// Number of workers that receive a file concurrently, unless the client sets `batch`.
const BATCH: usize = 128;
/// Timeout for the transfer to one worker.
const LONGEST: Duration = Duration::from_secs(24 * 3600);
/// Upper bound for how long a worker may be disconnected during a transfer.
const LONGEST_AWAY: Duration = Duration::from_secs(300);
/// The audit log truncates paths and the selector to this many bytes.
const MAX_SHOWN: usize = 512;
const OLD_WORKER: &str = "this worker does not preserve the mode and owner of a file that it replaces; upgrade it";

pub(super) async fn upload(api: Api, input: Input<0, (), Body>) -> Result<UploadedFile, Problem> {
    let connection = input.extension::<Caller>();
    connection.keep(UPLOAD)?;
    let reader = StreamReader::new(input.body.into_data_stream().map_err(io::Error::other));
    let (sha256, size) = api.files.put(std::pin::pin!(reader)).await?;
    let event = NewEvent::action("file.uploaded", format!("uploaded {size} bytes to a control node"));
    api.group.record_action(event.with("sha256", sha256).with("size", size));
    Ok(UploadedFile { sha256: sha256.to_string(), size, holder: api.me.to_string() })
}

pub(super) async fn send(api: Api, input: Input<0, (), SendFile>) -> Streamed<FileLine> {
    let CallerName(caller) = input.extension();
    let site = input.extension::<Site>();
    let request = input.body;
    let timeout = targets::timeout(request.timeout)?;
    let digest = request.sha256.map(|digest| parse("sha256", &digest)).transpose()?;
    let holder = request.holder.map_or(Ok(api.me), |holder| parse("holder", &holder))?;
    let target_list = shorten(request.selector.clone().unwrap_or_else(|| request.nodes.join(" ")), MAX_SHOWN);
    let state = site.view(api.read_newest().await);
    let targets = Targets { selector: request.selector, nodes: request.nodes, task: None }.find(&state)?;
    let batch = targets::batch(request.batch, targets.len())?.unwrap_or(BATCH).min(targets.len());
    let content =
        digest.map(|digest| FileContent { digest, holder, rate: rate(request.rate, request.total_rate, batch) });
    // This handle keeps the file on this node until all workers have it.
    let kept = match content {
        Some(content) => Some(api.files.get(content).await?),
        None => None,
    };
    if content.is_some() {
        let file = shorten(request.name.clone(), MAX_SHOWN);
        let path = shorten(request.to.clone(), MAX_SHOWN);
        tracing::info!(
            target: "longshore::audit",
            who = caller, file, path, to = target_list, workers = targets.len(),
            "audit: file send"
        );
    }
    let content = content.map(|content| FileContent { holder: api.me, ..content });
    let SendFile { to: path, name, size, mode, keep_mode, owner, .. } = request;
    let write = FileWrite { path, name, size, mode, keep_mode, owner, content };
    let is_old =
        |id: &NodeId| state.node(*id).is_some_and(|node| node.known_level() < state.level().min(DURABLE_WORKERS));
    let old: HashSet<NodeId> = targets.iter().map(|(id, _)| *id).filter(is_old).collect();
    let (timeout, away) = match kept {
        Some(_) => (LONGEST, Some(timeout.min(LONGEST_AWAY))),
        None => (timeout, None),
    };
    let answers = api.fan_out.ask(Question {
        workers: targets.iter().map(|(id, _)| *id).collect(),
        service: if write.owner.is_some() { service::FILE_AS } else { service::FILE },
        body: encode(&write),
        caller,
        timeout,
        batch: Some(batch),
        away,
    })?;
    let count = targets.len();
    let names = targets.into_iter().collect::<HashMap<NodeId, String>>();
    let lines = answers.map(move |part| {
        let _retained = &kept;
        line(&part, names.get(&part.worker).map(String::as_str), old.contains(&part.worker).then_some(OLD_WORKER))
    });
    Ok(stream_lines(&api, count, lines))
}

/// Returns the rate limit for one worker, in bytes per second, when `concurrency` workers share the `total` limit.
fn rate(per_worker: Option<u64>, total: Option<u64>, concurrency: usize) -> Option<u64> {
    let share = total.map(|total| total / u64::try_from(concurrency).unwrap_or(u64::MAX).max(1));
    per_worker.into_iter().chain(share).min().map(|rate| rate.max(1))
}

/// Converts a part of a worker's response to a progress line. Returns `None` if the part reports no progress.
fn line(part: &Part, name: Option<&str>, warning: Option<&str>) -> Option<FileLine> {
    let mut line = FileLine { result: pending(part.worker, name), ..FileLine::default() };
    match &part.event {
        Event::End(Err(failure)) => line.result = failed(line.result, failure),
        // Each progress report supersedes the earlier ones. The final report may arrive with the end of the response
        // or before it.
        Event::Part(bytes) | Event::End(Ok(bytes)) => match decode_all(bytes).ok()?.pop()? {
            FileProgress::Received(received) => line.received = Some(received),
            FileProgress::Written(path) => {
                line.result = done(line.result);
                line.path = Some(path);
                line.warning = warning.map(str::to_owned);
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
        assert_eq!(rate(None, None, 10), None);
        assert_eq!(rate(Some(50), Some(1000), 10), Some(50));
        assert_eq!(rate(Some(500), Some(1000), 10), Some(100));
        assert_eq!(rate(None, Some(3), 10), Some(1));
    }

    #[test]
    fn each_worker_gets_one_final_line() {
        let shown = |event| json!(line(&Part { worker: NodeId::from_u128(7), event }, Some("w1"), None));
        let progress = |steps: &[FileProgress]| Bytes::from(steps.iter().flat_map(encode).collect::<Vec<u8>>());
        let some = FileProgress::Received(5);
        let all = FileProgress::Written("/srv/a".to_owned());
        assert_eq!(shown(Event::Part(progress(&[FileProgress::Received(1), some.clone()])))["received"], 5);
        for event in [Event::Part(progress(std::slice::from_ref(&all))), Event::End(Ok(progress(&[some, all])))] {
            let done = shown(event);
            assert_eq!((&done["outcome"], &done["path"]), (&json!("done"), &json!("/srv/a")));
        }
        assert_eq!(shown(Event::End(Err(Failure::new(Code::NoSpace, "full"))))["error"]["code"], "no_space");
        assert_eq!(shown(Event::End(Ok(Bytes::new()))), Value::Null);
    }
}
