//! `/v1/data`: lists, removes and restores the apps' data directories on workers.

use crate::api::middleware::access::CallerName;
use crate::api::middleware::site::Site;
use crate::api::views::data::fan_out_request;
use crate::api::views::lines::{LinesResponse, done, failed, pending, stream_lines};
use crate::api::views::targets::{self, Targets};
use crate::api::{Api, Context};
use crate::workers::FanOutRequest;
use bytes::Bytes;
use futures_util::StreamExt as _;
use longshore_api::Consistency;
use longshore_api::data::{DataFolder, DataLine, DataQuery, DataSelection};
use longshore_api::requests::Timeout;
use longshore_http::{Input, Problem};
use longshore_state::{Command, State};
use longshore_wire::app::check_name;
use longshore_wire::data::{DataCopy, DataFilter, DataPolicy, DataRequest};
use longshore_wire::outbox::parse_data_name;
use longshore_wire::{Code, Failure, NodeId, decode};
use std::collections::HashMap;
use std::sync::Arc;

/// Maximum number of worker responses whose data locations are committed concurrently.
const MAX_CONCURRENT_COMMITS: usize = 16;

/// Lists the apps' data directories on the selected workers.
pub(super) async fn list(api: Api, input: Input<0, DataQuery>) -> LinesResponse<DataLine> {
    let CallerName(caller) = input.extension();
    let site = input.extension::<Site>();
    let timeout = targets::parse_timeout(input.query.timeout.map(Timeout::Text))?;
    let selector = Some(input.query.selector.unwrap_or_default());
    let state = site.view(api.read_best_effort().await);
    let targets = Targets { selector, nodes: Vec::new(), task: None }.resolve(&state)?;
    send_to_workers(&api, targets, fan_out_request(&DataRequest::List, caller, timeout), DataRequest::List)
}

/// Removes the selected app data directories on workers.
pub(super) async fn remove(api: Api, input: Input<0, (), DataSelection>) -> LinesResponse<DataLine> {
    send_data_change(api, input, |filter, _| DataRequest::Remove(filter)).await
}

/// Restores the selected app data directories that were set aside on workers.
pub(super) async fn restore(api: Api, input: Input<0, (), DataSelection>) -> LinesResponse<DataLine> {
    send_data_change(api, input, |filter, revision| DataRequest::Restore { filter, revision }).await
}

/// Sends a remove or restore request, built by `make_request`, to the selected workers.
async fn send_data_change(
    api: Api,
    input: Input<0, (), DataSelection>,
    make_request: fn(DataFilter, u64) -> DataRequest,
) -> LinesResponse<DataLine> {
    let caller = input.extension::<CallerName>();
    let site = input.extension::<Site>();
    let DataSelection { selector, nodes, batch, timeout, instance, app, copy } = input.body;
    let timeout = targets::parse_timeout(timeout)?;
    if parse_data_name(&instance).is_none() {
        check_name("instance", instance.strip_suffix("/requests").unwrap_or(&instance)).map_err(Problem::invalid)?;
    }
    app.iter().try_for_each(|app| check_name("app", app)).map_err(Problem::invalid)?;
    let state = api.read(Consistency::Linearizable).await?;
    let targets = Targets { selector, nodes, task: None }.resolve(&site.view(Arc::clone(&state)))?;
    let request = make_request(DataFilter { instance, app, copy }, state.flows().nodes().newest_revision());
    tracing::info!(target: "longshore::audit", who = caller.0, ?request, workers = targets.len(), "audit: data");
    let batch = targets::parse_batch(batch, targets.len())?;
    send_to_workers(
        &api,
        targets,
        FanOutRequest { max_concurrency: batch, ..fan_out_request(&request, caller.0, timeout) },
        request,
    )
}

/// Sends a request to the targets and streams one line per worker, after recording what that worker has changed.
fn send_to_workers(
    api: &Arc<Context>,
    targets: Vec<(NodeId, String)>,
    template: FanOutRequest,
    request: DataRequest,
) -> LinesResponse<DataLine> {
    let responses = api
        .fan_out
        .collect_responses(FanOutRequest { workers: targets.iter().map(|(id, _)| *id).collect(), ..template })?;
    let count = targets.len();
    let names = targets.into_iter().collect::<HashMap<_, _>>();
    let context = Arc::clone(api);
    // A task prefers the data that was recorded last, so restored copies are recorded from the oldest to the newest.
    let is_restore = matches!(request, DataRequest::Restore { .. });
    let responses = responses.chunks(if is_restore { count.max(1) } else { 1 }).flat_map(|mut responses| {
        responses.sort_by_cached_key(|(_, reply)| last_use(reply));
        futures_util::stream::iter(responses)
    });
    let lines = responses.map(move |(node, reply)| {
        let api = Arc::clone(&context);
        let request = request.clone();
        let result = pending(node, names.get(&node).map(String::as_str));
        async move {
            [match record_locations(&api, node, &request, reply).await {
                Ok((copies, updated)) => {
                    let state = api.group.state();
                    let data = Some(copies.into_iter().map(|copy| describe(&state, node, copy)).collect());
                    DataLine { result: done(result), data, placement_updated: Some(updated) }
                }
                Err(failure) => DataLine { result: failed(result, &failure), ..DataLine::default() },
            }]
        }
    });
    Ok(stream_lines(api, count, lines.buffer_unordered(if is_restore { 1 } else { MAX_CONCURRENT_COMMITS })))
}

fn last_use(reply: &Result<Bytes, Failure>) -> Option<u64> {
    Some(decode::<Vec<DataCopy>>(reply.as_ref().ok()?).ok()?.first()?.last_used)
}

/// Converts a worker's copy of an app's data to the API's type.
fn describe(state: &State, node: NodeId, copy: DataCopy) -> DataFolder {
    let DataCopy { app, instance, policy, size, last_used, in_use, copy, path, removal: _, outbox } = copy;
    let outbox = outbox.map(|backlog| longshore_problems::blockage::describe_outbox(state, node, &backlog));
    let policy = match policy {
        DataPolicy::Keep => "keep",
        DataPolicy::Scratch => "scratch",
        DataPolicy::Pinned => "pinned",
    };
    DataFolder { app, instance, policy: policy.to_owned(), size, last_used, in_use, copy, path, expires: None, outbox }
}

/// Decodes a worker's reply and commits the data locations that it has deleted or restored, for the placer. Returns the
/// data copies and whether anything was committed.
async fn record_locations(
    api: &Context,
    node: NodeId,
    request: &DataRequest,
    reply: Result<Bytes, Failure>,
) -> Result<(Vec<DataCopy>, bool), Failure> {
    let decode_error =
        |error| Failure::unknown(Code::Internal, format!("cannot decode the worker's response: {error}"));
    let copies: Vec<DataCopy> = decode(&reply?).map_err(decode_error)?;
    let commands = location_updates(&api.group.state(), node, request, &copies);
    let updated = !commands.is_empty();
    for command in commands {
        api.group.propose_one(command).await.map_err(|failure| {
            let reason =
                format!("the app data was changed on the worker, but committing the change failed: {failure}; repeat the command");
            Failure::unknown(failure.code, reason)
        })?;
    }
    Ok((copies, updated))
}

/// Returns the Raft commands that record which data the worker has removed or restored.
fn location_updates(state: &State, node: NodeId, request: &DataRequest, copies: &[DataCopy]) -> Vec<Command> {
    let command = |filter: &DataFilter, app: &str, present| Command::SetDataLocation {
        instance: filter.instance.clone(),
        app: app.to_owned(),
        node,
        present,
    };
    match request {
        // Update the location even if the worker had nothing to remove: a pin remains for an empty directory.
        DataRequest::Remove(filter) if filter.copy.is_none() => {
            let apps = state.flows().data().apps_with_data(&filter.instance, node);
            let apps = apps.filter(|app| filter.app.as_ref().is_none_or(|filter_app| filter_app == app));
            apps.map(|app| command(filter, app, false)).collect()
        }
        DataRequest::Restore { filter, .. } => {
            let restored = copies.first().filter(|copy| check_name("app", &copy.app).is_ok());
            Vec::from_iter(restored.map(|copy| command(filter, &copy.app, true)))
        }
        _ => Vec::new(),
    }
}
