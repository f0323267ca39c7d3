//! Requests and warnings about the apps' data directories on workers.

use crate::api::Context;
use crate::workers::FanOutRequest;
use futures_util::StreamExt as _;
use longshore_state::{Node, State};
use longshore_wire::data::DataRequest;
use longshore_wire::encode;
use longshore_wire::job::handler;
use std::future::ready;
use std::time::Duration;

/// How long `app remove --purge` waits for workers. Workers that miss it delete the data when they next poll for
/// removals.
const PURGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Builds a fan-out request for the workers' data handler. The caller fills in the workers.
pub(crate) fn fan_out_request(request: &DataRequest, caller: String, timeout: Duration) -> FanOutRequest {
    let service = handler::DATA;
    let body = encode(request);
    FanOutRequest {
        workers: Vec::new(),
        handler: service,
        body,
        caller,
        timeout,
        max_concurrency: None,
        disconnect_timeout: None,
    }
}

/// Notifies the connected workers that an app was removed, so that they act on its data. Returns the number of workers
/// that have not confirmed it.
pub(crate) async fn announce_removal(api: &Context, state: &State, app: &str, caller: String) -> usize {
    let worker_count = state.nodes().workers().count();
    let Some(removal) = state.flows().removals().of_app(app).pop() else { return worker_count };
    let workers = state.nodes().workers().filter(|node| !node.is_disconnected()).map(|node| node.id).collect();
    let request = FanOutRequest { workers, ..fan_out_request(&DataRequest::Apply(removal), caller, PURGE_TIMEOUT) };
    let Ok(responses) = api.fan_out.collect_responses(request) else { return worker_count };
    let confirmations =
        responses.take_until(tokio::time::sleep(PURGE_TIMEOUT)).filter(|(_, reply)| ready(reply.is_ok()));
    worker_count - confirmations.count().await
}

/// Returns a warning if any of these workers runs an old release that deletes unused data after a timeout.
pub(crate) fn expiry_warning<'a>(nodes: impl Iterator<Item = &'a Node>) -> Option<String> {
    longshore_wire::data::expiry_warning(nodes.map(|node| (node.name.as_str(), node.release.as_str())))
}
