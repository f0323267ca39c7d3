//! Handles the requests of a worker that drains itself.

use crate::clock::now_ms;
use crate::consensus::Group;
use crate::consensus::audit::with_actor;
use bytes::Bytes;
use longshore_state::Command;
use longshore_wire::drain::DrainStatus;
use longshore_wire::task::DesiredNodeState;
use longshore_wire::worker::Drain;
use longshore_wire::{Failure, NodeId, encode};

/// Commits a worker's request to drain itself. It may precede a shutdown, so it is never refused. Instead it stops the
/// failed jobs that would run again, and returns them if there are any.
pub(super) async fn start(group: &Group, worker: NodeId, Drain { grace_ms }: Drain) -> Result<Bytes, Failure> {
    let command = Command::SetDesiredState { nodes: vec![worker], desired: DesiredNodeState::Drained, grace_ms };
    let caller = format!("worker:{}", group.state().nodes().node_name(worker));
    let failed_jobs: Vec<_> = group.state().flows().ended_jobs().failed_on(worker).cloned().collect();
    let commands = failed_jobs.iter().cloned().map(Command::StopTask).chain([command]).collect();
    with_actor(caller, group.propose(commands)).await.0?.pop().transpose()?;
    Ok(if failed_jobs.is_empty() { Bytes::new() } else { encode(&failed_jobs).into() })
}

/// Returns the worker's encoded `DrainStatus`, from a linearizable read.
pub(super) async fn status(group: Group, worker: NodeId) -> Result<Bytes, Failure> {
    group.read_index().await?;
    let state = group.state();
    let drained = state.nodes().node(worker).filter(|node| state.is_drained(node));
    let status =
        drained.map(|node| DrainStatus { committed: true, stranded: state.shortages(now_ms()).for_worker(node) });
    Ok(encode(&status.unwrap_or_default()).into())
}
