//! `/v1/tasks/T/logs` and `/v1/instances/I/logs`: the output of tasks, also of those that have ended. Needs no majority.

use super::access::CallerName;
use super::{Answer, Api};
use crate::workers::{Follow, LogContent, LogItem, LogReader, LogSelection};
use axum::body::Body;
use axum::extract::{Extension, Path, Query};
use axum::http::{HeaderName, header};
use axum::response::{IntoResponse as _, Response};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::stream;
use longshore_http::Problem;
use longshore_wire::log::LogLine;
use longshore_wire::{Code, Failure, NodeId, TaskId};
use serde::Deserialize;
use serde_json::{Value, json};

pub(super) fn routes(routes: super::Routes) -> super::Routes {
    routes.untyped("GET /v1/tasks/{task}/logs", longshore_api::Access::Read, of_task).untyped(
        "GET /v1/instances/{instance}/logs",
        longshore_api::Access::Read,
        of_instance,
    )
}

/// The longest name of a worker with a task, so that a client can print columns from the first line on.
const NAME_WIDTH: HeaderName = HeaderName::from_static("x-longshore-name-width");
/// Bytes of a piece of the body, about.
const PIECE: usize = 32 * 1024;

/// Query of the output.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LogQuery {
    follow: Option<String>,
    tail: Option<u64>,
    run: Option<u32>,
    #[serde(rename = "where")]
    selector: Option<String>,
    format: Option<Format>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Format {
    /// Only what the tasks have written.
    Text,
    /// A line of JSON for each item.
    Json,
}

impl LogQuery {
    fn selection(&self, api: &Api, instance: &str, worker: Option<NodeId>) -> Result<LogSelection, Problem> {
        let follow = match self.follow.as_deref() {
            None | Some("false" | "0") => Follow::No,
            Some("" | "true" | "1") => Follow::ToEnd,
            Some("forever") => Follow::Forever,
            Some(other) => return Err(Problem::invalid(format!("follow: '{other}' is not true, false or forever"))),
        };
        let selector =
            self.selector.as_deref().map(|text| super::read::selector(text, &api.group.state())).transpose()?;
        Ok(LogSelection { instance: instance.to_owned(), worker, selector, tail: self.tail, run: self.run, follow })
    }
}

pub(super) async fn of_instance(
    api: Api,
    Extension(CallerName(caller)): Extension<CallerName>,
    Path(instance): Path<String>,
    Query(query): Query<LogQuery>,
) -> Answer {
    let (state, selection) = (api.read_newest().await, query.selection(&api, &instance, None)?);
    if state.instance(&instance).is_none() {
        return Err(Failure::new(
            Code::NotFound,
            format!("there is no instance '{instance}'; see `longshore flow list`"),
        )
        .into());
    }
    if let Some(selector) = selection.selector.as_ref().filter(|_| selection.workers(&state).is_empty()) {
        return Err(selector.matches_nothing().into());
    }
    let width = state.tasks_of_instance(&instance).map(|task| state.node_name(task.node).len()).max();
    let body = response(api.logs.read(&caller, selection)?, Vec::new(), query.format.unwrap_or(Format::Json), api);
    Ok(([(NAME_WIDTH, width.unwrap_or_default())], body).into_response())
}

pub(super) async fn of_task(
    api: Api,
    Extension(CallerName(caller)): Extension<CallerName>,
    Path(task): Path<TaskId>,
    Query(query): Query<LogQuery>,
) -> Answer {
    let missing = || Failure::new(Code::NotFound, format!("there is no task '{task}'; see `longshore task list`"));
    let state = api.read_newest().await;
    // The state forgets a task that has ended, but its name says where it was.
    let (instance, short_id) = task.as_str().rsplit_once('-').ok_or_else(missing)?;
    let worker = state.workers().find(|node| short_id.parse() == Ok(node.short_id.0)).ok_or_else(missing)?;
    let (selection, exists) = (query.selection(&api, instance, Some(worker.id))?, state.task(&task).is_some());
    let waits = exists && selection.follow != Follow::No;
    let mut reader = api.logs.read(&caller, selection)?;
    let first = reader.step().await?.unwrap_or_default();
    match first.first().map(|item| &item.content) {
        Some(LogContent::Unreachable(failure)) if !waits => Err(failure.clone().into()),
        _ if !exists && !reader.has_found_log() => Err(missing().into()),
        _ => Ok(response(reader, first, query.format.unwrap_or(Format::Text), api)),
    }
}

/// The items that are read already, then the rest. The body breaks off when the reader fails or the node stops.
fn response(reader: LogReader, first: Vec<LogItem>, format: Format, api: Api) -> Response {
    let pieces = stream::try_unfold((reader, first.into_iter(), api), move |(mut reader, mut items, api)| async move {
        let mut piece = Vec::new();
        loop {
            while piece.len() < PIECE
                && let Some(item) = items.next()
            {
                write(&item, format, &mut piece)?;
            }
            if !piece.is_empty() {
                return Ok::<_, Failure>(Some((piece, (reader, items, api))));
            }
            let step = api.lifecycle.stop_token().run_until_cancelled(reader.step()).await;
            let step = step.ok_or_else(|| Failure::new(Code::Unavailable, "this control node is stopping"))?;
            let step = step.inspect_err(|failure| tracing::warn!(%failure, "a reader of logs is disconnected"))?;
            let Some(next) = step else { return Ok(None) };
            items = next.into_iter();
        }
    });
    let kind = if format == Format::Json { "application/x-ndjson" } else { "application/octet-stream" };
    ([(header::CONTENT_TYPE, kind)], Body::from_stream(pieces)).into_response()
}

fn write(item: &LogItem, format: Format, out: &mut Vec<u8>) -> Result<(), Failure> {
    match (format, &item.content) {
        (Format::Json, _) => out.extend(describe(item).map(|item| format!("{item}\n")).unwrap_or_default().as_bytes()),
        (Format::Text, LogContent::Line(line)) => {
            if let Some(line) = LogLine::parse(line).filter(|line| !line.is_event()) {
                out.extend(line.text);
                out.extend((!line.is_partial).then_some(b'\n'));
            }
        }
        // Text has no other way to say that it is not whole.
        (Format::Text, LogContent::Unreachable(failure)) => return Err(failure.clone()),
        (Format::Text, LogContent::Reachable | LogContent::Missed(_)) => {}
    }
    Ok(())
}

fn describe(LogItem { origin, content }: &LogItem) -> Option<Value> {
    let mut shown = match content {
        LogContent::Line(line) => {
            let LogLine { time, run, stream, is_partial, text } = LogLine::parse(line)?;
            let mut shown = json!({"time": time, "run": run, "stream": stream, "text": String::from_utf8_lossy(text)});
            if str::from_utf8(text).is_err() {
                shown["text_base64"] = BASE64_STANDARD.encode(text).into();
            }
            if is_partial {
                shown["partial"] = true.into();
            }
            shown
        }
        LogContent::Unreachable(failure) => json!({"notice": "unreachable", "detail": failure.message}),
        LogContent::Reachable => json!({"notice": "reachable"}),
        LogContent::Missed(bytes) => json!({"notice": "missed", "bytes": bytes}),
    };
    shown["task"] = json!(origin.task);
    shown["node"] = json!(origin.worker);
    shown["node_name"] = json!(origin.name);
    Some(shown)
}
