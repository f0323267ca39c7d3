//! `/v1/files`: PUT takes the bytes of a file, POST has workers write it into a folder.
//!
//! POST answers with lines of JSON: `{node, node_name, received}` while a worker gets the file, and at the end `{…, outcome, path}` or
//! `{…, outcome, error}`.

use super::targets::{self, Targets, Timeout};
use super::{add_failure, answer_lines};
use crate::api::access::CallerName;
use crate::api::read::json;
use crate::api::{Answer, Api};
use crate::services::incoming::UPLOAD;
use crate::workers::{Answer as Part, Event, Question};
use axum::body::Body;
use axum::extract::Extension;
use axum::response::IntoResponse as _;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use longshore_http::Caller;
use longshore_wire::ask::service;
use longshore_wire::file::{FileContent, FileProgress, FileWrite};
use longshore_wire::level::DURABLE_WORKERS;
use longshore_wire::{Digest, NodeId, decode_all, encode, shorten};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::{HashMap, HashSet};
use std::io;
use std::time::Duration;
use tokio_util::io::StreamReader;

/// Workers that get a file at a time, unless the caller says more or less.
const BATCH: usize = 128;
/// Longest time for one worker.
const LONGEST: Duration = Duration::from_secs(24 * 3600);
/// Longest time that a worker may be cut off meanwhile.
const LONGEST_AWAY: Duration = Duration::from_secs(300);
/// Bytes of a path, and of the selector, that the log shows.
const MAX_SHOWN: usize = 512;
const OLD_WORKER: &str = "this worker does not keep the mode and owner of a file that it replaces; upgrade it";

pub(in crate::api) async fn upload(api: Api, Extension(connection): Extension<Caller>, body: Body) -> Answer {
    connection.keep(UPLOAD)?;
    let reader = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
    let (sha256, size) = api.files.put(std::pin::pin!(reader)).await?;
    Ok(axum::Json(json!({"sha256": sha256, "size": size, "holder": api.me})).into_response())
}

/// Body of a request that sends a file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Wanted {
    #[serde(rename = "where")]
    selector: Option<String>,
    #[serde(default)]
    nodes: Vec<String>,
    /// Most workers at a time: a number, or a part of all as `10%`.
    batch: Option<Value>,
    /// How long a worker may be cut off or get nothing.
    #[serde(default, alias = "timeout_ms")]
    timeout: Timeout,
    /// Where it goes: a file or a folder.
    #[serde(default)]
    to: String,
    /// The file's name, if `to` is a folder.
    name: String,
    size: u64,
    /// Permissions.
    mode: u32,
    /// Whether `mode` is only for a new file.
    #[serde(default)]
    keep_mode: bool,
    owner: Option<String>,
    /// What PUT has answered. Without it the workers only say whether they could write the file.
    sha256: Option<Digest>,
    holder: Option<NodeId>,
    /// Most bytes a second for each worker, and for all together.
    rate: Option<u64>,
    total_rate: Option<u64>,
}

pub(in crate::api) async fn send(
    api: Api,
    Extension(CallerName(caller)): Extension<CallerName>,
    body: Bytes,
) -> Answer {
    let wish: Wanted = json(&body)?;
    let Timeout(timeout) = wish.timeout;
    let shown = shorten(wish.selector.clone().unwrap_or_else(|| wish.nodes.join(" ")), MAX_SHOWN);
    let state = api.read_newest().await;
    let targets = Targets { selector: wish.selector, nodes: wish.nodes, task: None }.find(&state)?;
    let batch = targets::batch(wish.batch, targets.len())?.unwrap_or(BATCH).min(targets.len());
    let content = wish.sha256.map(|digest| FileContent {
        digest,
        holder: wish.holder.unwrap_or(api.me),
        rate: rate(wish.rate, wish.total_rate, batch),
    });
    // Kept here until all workers have it.
    let kept = match content {
        Some(content) => Some(api.files.get(content).await?),
        None => None,
    };
    if content.is_some() {
        let (file, path) = (shorten(wish.name.clone(), MAX_SHOWN), shorten(wish.to.clone(), MAX_SHOWN));
        tracing::info!(target: "longshore::audit", who = caller, file, path, to = shown, workers = targets.len(), "audit: file send");
    }
    let content = content.map(|content| FileContent { holder: api.me, ..content });
    let Wanted { to: path, name, size, mode, keep_mode, owner, .. } = wish;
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
    let (count, names) = (targets.len(), targets.into_iter().collect::<HashMap<NodeId, String>>());
    let lines = answers.map(move |part| {
        let _kept = &kept;
        lines(&part, names.get(&part.worker).map(String::as_str), old.contains(&part.worker).then_some(OLD_WORKER))
    });
    Ok(answer_lines(&api, count, lines))
}

/// Bytes a second for one worker, if so many get the file at a time.
fn rate(each: Option<u64>, total: Option<u64>, at_a_time: usize) -> Option<u64> {
    let share = total.map(|total| total / u64::try_from(at_a_time).unwrap_or(u64::MAX).max(1));
    each.into_iter().chain(share).min().map(|rate| rate.max(1))
}

/// The lines for a part of a worker's answer.
fn lines(part: &Part, name: Option<&str>, warning: Option<&str>) -> String {
    let mut line = json!({"node": part.worker, "node_name": name});
    match &part.event {
        Event::End(Err(failure)) => add_failure(&mut line, failure),
        // Each note says more than those before it. The last one may come with the end of the answer, or before it.
        Event::Part(bytes) | Event::End(Ok(bytes)) => {
            match decode_all::<FileProgress>(bytes).unwrap_or_default().pop() {
                Some(FileProgress::Received(received)) => line["received"] = received.into(),
                Some(FileProgress::Written(path)) => (line["outcome"], line["path"]) = ("done".into(), path.into()),
                None => return String::new(),
            }
        }
    }
    if let Some(warning) = warning.filter(|_| line["path"].is_string()) {
        line["warning"] = warning.into();
    }
    format!("{line}\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::{Code, Failure};

    #[test]
    fn a_rate_for_all_is_shared_out() {
        assert_eq!(rate(None, None, 10), None);
        assert_eq!(rate(Some(50), Some(1000), 10), Some(50));
        assert_eq!(rate(Some(500), Some(1000), 10), Some(100));
        assert_eq!(rate(None, Some(3), 10), Some(1));
    }

    #[test]
    fn each_worker_has_one_line_with_its_end() {
        let shown = |event| {
            let text = lines(&Part { worker: NodeId::from_u128(7), event }, Some("w1"), None);
            serde_json::from_str::<Value>(&text).unwrap_or_default()
        };
        let progress = |steps: &[FileProgress]| Bytes::from(steps.iter().flat_map(encode).collect::<Vec<u8>>());
        let (some, all) = (FileProgress::Received(5), FileProgress::Written("/srv/a".to_owned()));
        assert_eq!(shown(Event::Part(progress(&[FileProgress::Received(1), some.clone()])))["received"], 5);
        for event in [Event::Part(progress(std::slice::from_ref(&all))), Event::End(Ok(progress(&[some, all])))] {
            let done = shown(event);
            assert_eq!((&done["outcome"], &done["path"]), (&json!("done"), &json!("/srv/a")));
        }
        assert_eq!(shown(Event::End(Err(Failure::new(Code::NoSpace, "full"))))["error"]["code"], "no_space");
        assert_eq!(shown(Event::End(Ok(Bytes::new()))), Value::Null);
    }
}
