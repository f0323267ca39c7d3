//! `/v1/upgrades`: sends a new binary to nodes, and restarts them with it.

use crate::api::Api;
use crate::api::middleware::access::CallerName;
use crate::api::views::lines::{LinesResponse, done, failed, pending, stream_lines};
use crate::api::views::read::parse_field;
use crate::workers::{FanOutRequest, ResponseEvent, WorkerResponse as Part};
use futures_util::{StreamExt as _, stream};
use longshore_api::upgrades::{NodeUpgrade, UpgradeLine, UpgradePhase};
use longshore_http::Input;
use longshore_state::Node;
use longshore_wire::file::FileContent;
use longshore_wire::job::handler;
use longshore_wire::task::NodeState;
use longshore_wire::upgrade::{UpgradeState, UpgradeStep};
use longshore_wire::{Code, Digest, Failure, NodeId, decode_all, encode};
use std::collections::HashMap;
use std::time::Duration;

/// Number of nodes that receive the binary concurrently.
const MAX_CONCURRENT_TRANSFERS: usize = 128;
/// Timeout for transferring the binary to one worker.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// How long a worker may be disconnected during the transfer.
const MAX_DISCONNECT_TIME: Duration = Duration::from_secs(30);
/// Timeout for a worker's response to the start step.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends an uploaded binary to the nodes or, if `start` is set, restarts them with it. Streams their progress.
pub(super) async fn upgrade(api: Api, input: Input<0, (), NodeUpgrade>) -> LinesResponse<UpgradeLine> {
    let CallerName(caller) = input.extension();
    let NodeUpgrade { nodes, sha256, size, holder, start } = input.body;
    let nodes: Vec<NodeId> = nodes.iter().map(|node| parse_field("nodes", node)).collect::<Result<_, _>>()?;
    let sha256: Digest = parse_field("sha256", &sha256)?;
    let holder = holder.map_or(Ok(api.node_id), |holder| parse_field("holder", &holder))?;
    let state = api.read_best_effort().await;
    if let Some(node) = nodes.iter().find(|node| state.nodes().node(**node).is_none()) {
        return Err(Failure::new(Code::NotFound, format!("there is no node {node}")).into());
    }
    let count = nodes.len();
    // Copy the names instead of holding the state, which would keep an old version in memory during a long transfer.
    let names: HashMap<NodeId, String> = nodes.iter().map(|node| (*node, state.nodes().node_name(*node))).collect();
    // The CLI polls by repeating the start step, so only the send step is logged.
    if !start {
        tracing::info!(target: "longshore::audit", who = caller, %sha256, nodes = count, "audit: upgrade");
    }
    let (workers, controls): (Vec<NodeId>, Vec<NodeId>) =
        nodes.iter().copied().partition(|node| state.nodes().node(*node).is_some_and(Node::is_worker));
    let upgrades = api.problems.diagnostics.upgrades.clone();
    let (step, cached_file) = if start {
        // The polls for a node that stays away must not extend its time.
        let is_connected = |node: &Node| state.nodes().node_state(node) != NodeState::NotConnected;
        upgrades.begin(nodes.iter().copied().filter(|id| state.nodes().node(*id).is_some_and(is_connected)));
        (UpgradeStep::Start(sha256), None)
    } else {
        let content = FileContent { digest: sha256, holder, rate: None };
        let cached_file = api.files.get(content).await?;
        api.control_upgrader.keep_binary(sha256, &cached_file).await;
        (UpgradeStep::Send { content: FileContent { holder: api.node_id, ..content }, size }, Some(cached_file))
    };
    api.group.record_upgrade(&caller, step, nodes);
    api.group.audit().queue.wait_until_saved().await;
    let (timeout, away) = if start { (START_TIMEOUT, None) } else { (TRANSFER_TIMEOUT, Some(MAX_DISCONNECT_TIME)) };
    let worker_responses = api.fan_out.stream_responses(FanOutRequest {
        workers,
        handler: handler::UPGRADE,
        body: encode(&step),
        caller,
        timeout,
        max_concurrency: (!start).then_some(MAX_CONCURRENT_TRANSFERS),
        disconnect_timeout: away,
    })?;
    let binaries = api.control_upgrader.clone();
    let control_responses = stream::iter(controls).map(move |node| {
        let binaries = binaries.clone();
        async move {
            let state = binaries.run_step_on(node, step).await;
            Part { worker: node, event: ResponseEvent::End(state.map(|state| encode(&state).into())) }
        }
    });
    let responses = stream::select(worker_responses, control_responses.buffer_unordered(MAX_CONCURRENT_TRANSFERS));
    let lines = responses.map(move |part| {
        if let Some(state) = last_state(&part) {
            upgrades.record(part.worker, &state);
        }
        // Keeps the binary on this node until the stream ends.
        let _retained = &cached_file;
        progress_line(&part, names.get(&part.worker).map(String::as_str))
    });
    Ok(stream_lines(&api, count, lines))
}

/// The final state may arrive with the end of a response or before it.
fn last_state(part: &Part) -> Option<UpgradeState> {
    let (ResponseEvent::Part(bytes) | ResponseEvent::End(Ok(bytes))) = &part.event else { return None };
    decode_all(bytes).ok()?.pop()
}

/// Converts a part of a node's response to a progress line. Returns `None` if the part reports no progress.
fn progress_line(part: &Part, name: Option<&str>) -> Option<UpgradeLine> {
    let node = pending(part.worker, name);
    let empty = UpgradeLine::default();
    if let ResponseEvent::End(Err(failure)) = &part.event {
        return Some(UpgradeLine { result: failed(node, failure), ..empty });
    }
    let (phase, release) = match last_state(part)? {
        UpgradeState::Received(bytes) => return Some(UpgradeLine { result: node, received: Some(bytes), ..empty }),
        UpgradeState::RolledBack(reason) => {
            let message = format!("the new binary failed, and the node rolled back to the old one: {reason}");
            return Some(UpgradeLine { result: failed(node, &Failure::new(Code::Internal, message)), ..empty });
        }
        UpgradeState::Ready(release) => (UpgradePhase::Ready, release),
        UpgradeState::Trying(release) => (UpgradePhase::Trying, release),
        UpgradeState::Running(release) => (UpgradePhase::Running, release),
    };
    Some(UpgradeLine { result: done(node), state: Some(phase), release: Some(release), ..empty })
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use serde_json::{Value, json};

    #[test]
    fn each_node_gets_one_final_line() {
        let render = |event| json!(progress_line(&Part { worker: NodeId::from_u128(7), event }, None));
        let bytes = |states: &[UpgradeState]| Bytes::from(states.iter().flat_map(encode).collect::<Vec<u8>>());
        assert_eq!(render(ResponseEvent::Part(bytes(&[UpgradeState::Received(5)])))["received"], 5);
        let ready = [UpgradeState::Received(9), UpgradeState::Ready("2".into())];
        for event in [ResponseEvent::Part(bytes(&ready)), ResponseEvent::End(Ok(bytes(&ready[1..])))] {
            let done = render(event);
            assert_eq!(
                (&done["outcome"], &done["state"], &done["release"]),
                (&json!("done"), &json!("ready"), &json!("2"))
            );
        }
        assert_eq!(render(ResponseEvent::End(Ok(Bytes::new()))), Value::Null);
        let rolled_back = render(ResponseEvent::End(Ok(bytes(&[UpgradeState::RolledBack("it has crashed".into())]))));
        assert!(
            rolled_back["outcome"] == "not_done"
                && rolled_back["error"]["detail"].as_str().unwrap().ends_with("crashed"),
            "{rolled_back}"
        );
    }
}
