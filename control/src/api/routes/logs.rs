//! `/v1/tasks/T/logs` and `/v1/instances/I/logs`: the output of running and exited tasks. Works without a quorum.

use crate::api::middleware::access::CallerName;
use crate::api::middleware::site::Site;
use crate::api::views::read::parse_selector;
use crate::api::{Api, Routes};
use crate::workers::{Follow, LogContent, LogItem, LogReader, LogSelection};
use longshore_api::Lines;
use longshore_api::logs::{self, LogEntry, LogFollow, LogFormat, LogQuery};
use longshore_http::follow::{Feed, ReadResult, StreamBuilder, write_line};
use longshore_http::logs::{parse_filter, parse_line};
use longshore_http::{Input, Problem, Reply, WantsArray};
use longshore_wire::log::LogLine;
use longshore_wire::{Code, Failure, NodeId};

/// Approximate size of a response chunk.
const CHUNK_BYTES: usize = 32 * 1024;

/// The pause between a last notice and the abort of its response. An immediate abort would discard the notice.
const NOTICE_FLUSH_DELAY: std::time::Duration = std::time::Duration::from_millis(100);

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(logs::INSTANCE, instance_logs).add(logs::TASK, task_logs)
}

/// Determines from the query which logs to read. `worker` limits the selection to one worker.
fn parse_selection(
    query: &LogQuery,
    site: &Site,
    instance: &str,
    worker: Option<NodeId>,
) -> Result<LogSelection, Problem> {
    let follow = match query.follow {
        None | Some(LogFollow::No) => Follow::No,
        Some(LogFollow::ToEnd) => Follow::ToEnd,
        Some(LogFollow::Forever) => Follow::Forever,
    };
    let selector = query.selector.as_deref().map(parse_selector).transpose()?;
    let site = site.selector().cloned();
    let filter = parse_filter(query)?;
    Ok(LogSelection {
        instance: instance.to_owned(),
        worker,
        selector,
        site,
        tail: query.tail,
        run: query.run,
        filter,
        follow,
    })
}

async fn instance_logs(api: Api, input: Input<1, LogQuery>) -> Result<Reply<Lines<LogEntry>>, Problem> {
    let site: Site = input.extension();
    let CallerName(caller) = input.extension();
    let Input { path: [instance], query, .. } = input;
    let state = api.read_best_effort().await;
    let selection = parse_selection(&query, &site, &instance, None)?;
    let not_found =
        || Failure::new(Code::NotFound, format!("there is no instance '{instance}'; see `longshore flow list`"));
    state.flows().instances().get(&instance).ok_or_else(not_found)?;
    let state = site.view(state);
    if let Some(selector) = &selection.selector
        && selection.workers(&state).is_empty()
    {
        return Err(selector.no_match_error().into());
    }
    let name_width =
        state.flows().tasks().of_instance(&instance).map(|task| state.nodes().node_name(task.node).len()).max();
    let mut reader = api.logs.read(&caller, selection)?;
    let mut first_items = Vec::new();
    // If the instance has no task at this site, it is visible only if an earlier task left a log there.
    if state.flows().instances().get(&instance).is_none() {
        first_items = reader.step().await?.unwrap_or_default();
        if !reader.has_found_log() {
            return Err(not_found().into());
        }
    }
    let reply = respond(reader, first_items, query.format.unwrap_or(LogFormat::Json), &api);
    Ok(reply.header(logs::NAME_WIDTH, name_width.unwrap_or_default()))
}

async fn task_logs(api: Api, input: Input<1, LogQuery>) -> Result<Reply<Lines<LogEntry>>, Problem> {
    let site: Site = input.extension();
    let CallerName(caller) = input.extension();
    let wants_array = input.parts.extensions.get::<WantsArray>().is_some();
    let default_format = if wants_array { LogFormat::Json } else { LogFormat::Text };
    let Input { path: [task], query, .. } = input;
    let state = site.view(api.read_best_effort().await);
    let task = state.nodes().resolve_task(&task)?;
    let not_found = || Failure::new(Code::NotFound, format!("there is no task '{task}'; see `longshore task list`"));
    // A task that has exited may no longer be in the state, but its id contains the short id of its worker.
    let (instance, short_id) = task.as_str().rsplit_once('-').ok_or_else(not_found)?;
    let worker = state.nodes().workers().find(|node| short_id.parse() == Ok(node.short_id.0)).ok_or_else(not_found)?;
    let selection = parse_selection(&query, &site, instance, Some(worker.id))?;
    let exists = state.flows().task(&task).is_some();
    let waits_for_worker = exists && selection.follow != Follow::No;
    let mut reader = api.logs.read(&caller, selection)?;
    let first_items = reader.step().await?.unwrap_or_default();
    match first_items.first().map(|item| &item.content) {
        Some(LogContent::Unreachable(failure)) if !waits_for_worker => Err(failure.clone().into()),
        Some(LogContent::Unsupported(failure)) => Err(failure.clone().into()),
        _ if !exists && !reader.has_found_log() => Err(not_found().into()),
        _ => Ok(respond(reader, first_items, query.format.unwrap_or(default_format), &api)),
    }
}

/// Streams the items that were already read, and then the rest from `reader`.
fn respond(reader: LogReader, first_items: Vec<LogItem>, format: LogFormat, api: &Api) -> Reply<Lines<LogEntry>> {
    let stop = api.lifecycle.stop_token();
    let follower = if format == LogFormat::Json { StreamBuilder::lines(stop) } else { StreamBuilder::raw(stop) };
    Reply::stream(follower.follow(LogFeed { reader, items: first_items.into_iter(), format, denial: None }, ()))
}

/// A feed that encodes the log items of a `LogReader` for a streaming response.
struct LogFeed {
    /// Tracks a read position for each worker.
    reader: LogReader,
    /// Items that have been read but not sent yet.
    items: std::vec::IntoIter<LogItem>,
    format: LogFormat,
    /// The loss of access that the client has been notified of. The next read aborts the response with it.
    denial: Option<Failure>,
}

impl Feed for LogFeed {
    type Position = ();

    async fn read(&mut self, (): &()) -> Result<ReadResult<()>, Failure> {
        if let Some(denial) = self.denial.take() {
            tokio::time::sleep(NOTICE_FLUSH_DELAY).await;
            return Err(denial);
        }
        if self.items.as_slice().is_empty() {
            let step = self.reader.step().await;
            if let Err(denial @ Failure { code: Code::Forbidden, .. }) = &step
                && self.format == LogFormat::Json
            {
                let detail = Some(denial.message.clone());
                let mut chunk = Vec::new();
                write_line(&mut chunk, &LogEntry { notice: Some("closed".to_owned()), detail, ..LogEntry::default() });
                self.denial = Some(denial.clone());
                return Ok(ReadResult::Next(chunk.into(), ()));
            }
            let step = step.inspect_err(|failure| tracing::warn!(%failure, "closing a log stream after an error"))?;
            let Some(items) = step else { return Ok(ReadResult::CaughtUp) };
            self.items = items.into_iter();
        }
        let mut chunk = Vec::new();
        while chunk.len() < CHUNK_BYTES
            && let Some(item) = self.items.next()
        {
            write_item(&item, self.format, &mut chunk)?;
        }
        Ok(ReadResult::Next(chunk.into(), ()))
    }
}

/// Appends a log item to `out`, as a JSON line or as plain text.
fn write_item(item: &LogItem, format: LogFormat, out: &mut Vec<u8>) -> Result<(), Failure> {
    match (format, &item.content) {
        (LogFormat::Json, _) => {
            if let Some(entry) = describe(item) {
                write_line(out, &entry);
            }
        }
        (LogFormat::Text, LogContent::Line(line)) => {
            if let Some(line) = LogLine::parse(line).filter(|line| !line.is_event()) {
                out.extend(line.text);
                if !line.is_partial {
                    out.push(b'\n');
                }
            }
        }
        // Aborting the stream is the only way to signal incomplete output in the text format.
        (LogFormat::Text, LogContent::Unreachable(failure) | LogContent::Unsupported(failure)) => {
            return Err(failure.clone());
        }
        (LogFormat::Text, LogContent::Reachable | LogContent::Missed(_)) => {}
    }
    Ok(())
}

/// Converts a log item to the API's type. Returns `None` for a malformed line.
fn describe(LogItem { origin, content }: &LogItem) -> Option<LogEntry> {
    let notice = |name: &str| LogEntry { notice: Some(name.to_owned()), ..LogEntry::default() };
    let entry = match content {
        LogContent::Line(line) => parse_line(line)?,
        LogContent::Unreachable(failure) => LogEntry { detail: Some(failure.message.clone()), ..notice("unreachable") },
        LogContent::Unsupported(failure) => LogEntry { detail: Some(failure.message.clone()), ..notice("unsupported") },
        LogContent::Reachable => notice("reachable"),
        LogContent::Missed(bytes) => LogEntry { bytes: Some(*bytes), ..notice("missed") },
    };
    let task = origin.task.to_string();
    let node = origin.worker.to_string();
    let node_name = origin.worker_name.clone();
    Some(LogEntry { task, node, node_name, ..entry })
}
