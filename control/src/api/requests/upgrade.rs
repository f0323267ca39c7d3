//! `/v1/upgrades`: sends a new binary to nodes, and restarts them with it.

use super::lines::{Streamed, done, failed, pending, stream_lines};
use super::parse;
use crate::api::Api;
use crate::api::access::CallerName;
use crate::workers::{Answer as Part, Event, Question};
use futures_util::{StreamExt as _, stream};
use longshore_api::upgrades::{NodeUpgrade, UpgradeLine, UpgradePhase};
use longshore_http::Input;
use longshore_state::Node;
use longshore_wire::ask::service;
use longshore_wire::file::FileContent;
use longshore_wire::upgrade::{UpgradeState, UpgradeStep};
use longshore_wire::{Code, Digest, Failure, NodeId, decode_all, encode};
use std::collections::HashMap;
use std::time::Duration;

/// Number of nodes that receive the binary concurrently.
const BATCH: usize = 128;
/// Timeout for transferring the binary to one worker.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// How long a worker may be disconnected during the transfer.
const MAX_DISCONNECT_TIME: Duration = Duration::from_secs(30);
/// Timeout for a worker's response to the start step.
const START_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn upgrade(api: Api, input: Input<0, (), NodeUpgrade>) -> Streamed<UpgradeLine> {
    let CallerName(caller) = input.extension();
    let NodeUpgrade { nodes, sha256, size, holder, start } = input.body;
    let nodes: Vec<NodeId> = nodes.iter().map(|node| parse("nodes", node)).collect::<Result<_, _>>()?;
    let sha256: Digest = parse("sha256", &sha256)?;
    let holder = holder.map_or(Ok(api.me), |holder| parse("holder", &holder))?;
    let state = api.read_newest().await;
    if let Some(node) = nodes.iter().find(|node| state.node(**node).is_none()) {
        return Err(Failure::new(Code::NotFound, format!("there is no node {node}")).into());
    }
    let count = nodes.len();
    // Copy the names instead of holding the state, which would keep an old version in memory during a long transfer.
    let names: HashMap<NodeId, String> = nodes.iter().map(|node| (*node, state.node_name(*node))).collect();
    // The CLI polls by repeating the start step, so only the send step is logged.
    if !start {
        tracing::info!(target: "longshore::audit", who = caller, %sha256, nodes = count, "audit: upgrade");
    }
    let (workers, controls): (Vec<NodeId>, Vec<NodeId>) =
        nodes.iter().copied().partition(|node| state.node(*node).is_some_and(Node::is_worker));
    let (step, kept) = if start {
        (UpgradeStep::Start(sha256), None)
    } else {
        let content = FileContent { digest: sha256, holder, rate: None };
        let kept = api.files.get(content).await?;
        (UpgradeStep::Send { content: FileContent { holder: api.me, ..content }, size }, Some(kept))
    };
    api.group.record_upgrade(&caller, step, nodes);
    api.group.audit().queue.saved().await;
    let (timeout, away) = if start { (START_TIMEOUT, None) } else { (TRANSFER_TIMEOUT, Some(MAX_DISCONNECT_TIME)) };
    let answers = api.fan_out.ask(Question {
        workers,
        service: service::UPGRADE,
        body: encode(&step),
        caller,
        timeout,
        batch: (!start).then_some(BATCH),
        away,
    })?;
    let programs = api.programs.clone();
    let told = stream::iter(controls).map(move |node| {
        let programs = programs.clone();
        async move {
            let state = programs.tell(node, step).await;
            Part { worker: node, event: Event::End(state.map(|state| encode(&state).into())) }
        }
    });
    let all = stream::select(answers, told.buffer_unordered(BATCH));
    let lines = all.map(move |part| {
        // Keeps the binary on this node until the stream ends.
        let _retained = &kept;
        line(&part, names.get(&part.worker).map(String::as_str))
    });
    Ok(stream_lines(&api, count, lines))
}

/// Converts a part of a node's response to a progress line. Returns `None` if the part reports no progress.
fn line(part: &Part, name: Option<&str>) -> Option<UpgradeLine> {
    let node = pending(part.worker, name);
    let empty = UpgradeLine::default();
    let state = match &part.event {
        Event::End(Err(failure)) => return Some(UpgradeLine { result: failed(node, failure), ..empty }),
        // The final state may arrive with the end of the response or before it.
        Event::Part(bytes) | Event::End(Ok(bytes)) => decode_all(bytes).ok()?.pop()?,
    };
    let (phase, release) = match state {
        UpgradeState::Received(bytes) => return Some(UpgradeLine { result: node, received: Some(bytes), ..empty }),
        UpgradeState::Returned(why) => {
            let message = format!("the new binary failed, and the node rolled back to the old one: {why}");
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
        let shown = |event| json!(line(&Part { worker: NodeId::from_u128(7), event }, None));
        let bytes = |states: &[UpgradeState]| Bytes::from(states.iter().flat_map(encode).collect::<Vec<u8>>());
        assert_eq!(shown(Event::Part(bytes(&[UpgradeState::Received(5)])))["received"], 5);
        let ready = [UpgradeState::Received(9), UpgradeState::Ready("2".into())];
        for event in [Event::Part(bytes(&ready)), Event::End(Ok(bytes(&ready[1..])))] {
            let done = shown(event);
            assert_eq!(
                (&done["outcome"], &done["state"], &done["release"]),
                (&json!("done"), &json!("ready"), &json!("2"))
            );
        }
        assert_eq!(shown(Event::End(Ok(Bytes::new()))), Value::Null);
        let back = shown(Event::End(Ok(bytes(&[UpgradeState::Returned("it has crashed".into())]))));
        assert!(
            back["outcome"] == "not_done" && back["error"]["detail"].as_str().unwrap().ends_with("crashed"),
            "{back}"
        );
    }
}
