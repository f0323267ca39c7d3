//! `flow release`: starts the tasks that wait for a worker, after a restore or because it has their data.

use super::{commit_and_describe, describe_after_commit};
use crate::api::Api;
use longshore_api::instances::{Instance, ReleaseQuery};
use longshore_api::{Consent, Consistency, Danger, Empty};
use longshore_http::{Input, Problem};
use longshore_state::{Command, Reply, State};
use longshore_wire::{Code, Failure, NodeId};

pub(super) async fn release(api: Api, input: Input<1, ReleaseQuery, Empty>) -> Result<Instance, Problem> {
    let name = &input.path[0];
    let state = api.read(Consistency::Linearizable).await?;
    let instance = state.flows().instances().find(name)?;
    let mut workers = state.flows().data().awaited_workers(&instance.for_placement());
    if let Some(node) = &input.query.node {
        let node = state.nodes().find_node(node)?;
        workers.retain(|worker| *worker == node.id);
        if workers.is_empty() {
            let message =
                format!("no task of '{name}' waits for its data on '{}'; see `longshore flow show {name}`", node.name);
            return Err(Failure::new(Code::Conflict, message).into());
        }
    } else if workers.is_empty() || instance.adopt_after.is_some() {
        return commit_and_describe(&api, name, Command::ReleaseInstance(name.clone())).await;
    }
    input.consents().check(workers.iter().map(|worker| empty_start(&state, name, *worker)))?;
    if api.group.propose_one(state.release_pins_command(name, workers)?).await? == Reply::Stale {
        return Err(Failure::new(Code::Conflict, "the instance was modified concurrently; try again").into());
    }
    describe_after_commit(&api, name).await
}

pub(super) fn empty_start(state: &State, name: &str, worker: NodeId) -> Danger {
    let text = format!("{name} would start without its data, which is on '{}'", state.nodes().node_name(worker));
    Danger::new(Consent::Empty, text)
}
