//! `DELETE /v1/nodes/{node}`: removes a node that is gone, or locks a stolen one out.

use crate::api::views::nodes::MAX_LISTED;
use crate::api::views::outbox;
use crate::api::{Api, Context};
use crate::clock::now_ms;
use longshore_api::nodes::{self, RemoveNodeQuery, RemovedNode};
use longshore_api::{Consent, Consents, Consistency, Danger};
use longshore_http::{Input, Problem};
use longshore_state::{AdmissionCommand, AdmissionStatus, Command, ExposedSecret, Node, State};
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::task::NodeState;
use longshore_wire::{Code, Failure, NodeId, TaskId};
use std::time::Duration;
use tokio::time::timeout;

/// Time for the owner of a revoked worker to close its session, and to commit that.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// Removes a node (both roles, if its machine has two), or a worker that has no record but could return.
pub(super) async fn remove(api: Api, input: Input<1, RemoveNodeQuery>) -> Result<RemovedNode, Problem> {
    let consents = input.consents().with(Consent::Force, input.query.force);
    let Input { path: [name], query, .. } = input;
    let state = api.read(Consistency::Linearizable).await?;
    let must_revoke = query.revoke || state.nodes().is_strict();
    if state.nodes().find_node(&name).is_err_and(|failure| failure.code == Code::NotFound) {
        match state.auth().absent_workers(&name).as_slice() {
            [worker] if must_revoke || is_listed_for_admission(&state, worker) => {
                return Ok(remove_absent(&api, &state, worker, &query).await?);
            }
            several @ [first, _, ..] if must_revoke || is_listed_for_admission(&state, first) => {
                let ids =
                    Vec::from_iter(several.iter().take(MAX_LISTED).map(|worker| worker.id.to_string())).join(", ");
                let count = several.len();
                let message = format!(
                    "{count} removed or waiting workers are named '{name}'; give one of their ids, such as {ids}"
                );
                return Err(Failure::new(Code::Conflict, message).into());
            }
            _ => (),
        }
        let unused = state.auth().unused_credentials(&name);
        if must_revoke && !unused.is_empty() {
            for credential in &unused {
                api.group.propose_one(Command::RevokeCredential { credential: credential.clone() }).await?;
            }
            return Ok(RemovedNode { name, removed: true, revoked_credentials: unused, ..RemovedNode::default() });
        }
    }
    let machine = state.nodes().find_machine(&name)?;
    if query.revoke {
        return Ok(lock_out(&api, &state, check_revocable(&state, &machine)?, consents).await?);
    }
    let mut response = RemovedNode::default();
    // Check both roles first, so that neither is removed unless both can be. The response describes the last one, which
    // is the worker.
    for node in &machine {
        check_removable(&state, node)?;
        consents.check(data_dangers(&state, node).into_iter().chain(running_danger(&state, node)))?;
        response = removal_response(node.id, &node.name, &unfinished_tasks(&state, node.id));
    }
    response.outbox_warning = machine.iter().find_map(|node| outbox::node_warning(&state, node));
    for node in machine {
        // Revoke first: if the request fails in between, the worker is still there to be removed again.
        if must_revoke && !node.is_control() {
            response.revoked_credentials = revoke_credentials(&api, &state, node.id).await?;
        } else if node.is_control() || state.level() < SAFE_DEFAULTS {
            response.valid_credentials.extend(state.auth().valid_credentials_of(node.id));
        }
        api.group.propose_one(Command::RemoveNode { node: node.id }).await?;
    }
    Ok(response)
}

fn is_listed_for_admission(state: &State, worker: &Node) -> bool {
    state.auth().admissions().any(|entry| entry.node == worker.id && entry.status != AdmissionStatus::Removed)
}

/// Keeps out a worker that has no record any more, because it has expired, or was removed, replaced or lost in a restore.
async fn remove_absent(
    api: &Context,
    state: &State,
    worker: &Node,
    query: &RemoveNodeQuery,
) -> Result<RemovedNode, Failure> {
    let mut response = removal_response(worker.id, &worker.name, &[]);
    if is_listed_for_admission(state, worker) {
        api.group.propose_one(Command::Admission(AdmissionCommand::Remove(worker.id))).await?;
    }
    if query.revoke || state.nodes().is_strict() {
        response.revoked_credentials = revoke_credentials(api, state, worker.id).await?;
    } else if state.level() < SAFE_DEFAULTS {
        response.valid_credentials = state.auth().valid_credentials_of(worker.id);
    }
    let was_admitted = state.auth().admission(worker.id).is_none_or(|entry| !entry.ticket.is_held());
    if query.revoke && was_admitted {
        // A replaced machine has passed its labels on, and with them the record of its secrets.
        let successor = state.auth().replaced_worker(worker.id).and_then(|old| state.nodes().node(old.successor?));
        response.secrets =
            state.flows().resolver().exposed_secrets(successor.unwrap_or(worker)).iter().map(describe_secret).collect();
    }
    Ok(response)
}

/// Revokes a worker's credentials at once, and removes it unless it may still hold a lease. This is never refused.
/// Instead, a worker whose data the caller has not given up keeps its record, so that a spare can take its place.
async fn lock_out(api: &Context, before: &State, worker: &Node, consents: Consents) -> Result<RemovedNode, Failure> {
    let revoked_credentials = revoke_credentials(api, before, worker.id).await?;
    let is_gone = |state: &State| state.nodes().node(worker.id).is_none_or(Node::is_disconnected);
    let _ = timeout(DISCONNECT_TIMEOUT, api.group.changed().wait_for(|()| is_gone(&api.group.state()))).await;
    let mut pinned =
        Vec::from_iter(before.flows().data().instances_pinned_to(worker.id).iter().map(ToString::to_string));
    if consents.contains(Consent::Empty) {
        pinned.clear();
    }
    let kept = consents.check(data_dangers(before, worker)).err();
    let pending = if kept.is_some() {
        None
    } else if is_gone(&api.group.state()) {
        api.group.propose_one(Command::RemoveNode { node: worker.id }).await.err().map(|failure| failure.message)
    } else {
        Some(format!("the session of '{}' has not been closed yet", worker.name))
    };
    Ok(RemovedNode {
        removed: pending.is_none() && kept.is_none(),
        dangers: kept.map(|refusal| refusal.dangers().to_vec()).unwrap_or_default(),
        pending,
        pinned,
        outbox_warning: outbox::node_warning(before, worker),
        revoked_credentials,
        secrets: before.flows().resolver().exposed_secrets(worker).iter().map(describe_secret).collect(),
        ..removal_response(worker.id, &worker.name, &unfinished_tasks(before, worker.id))
    })
}

/// Returns the machine's worker, if revoking its own credentials locks the machine out.
fn check_revocable<'a>(state: &State, machine: &[&'a Node]) -> Result<&'a Node, Failure> {
    let worker = match machine {
        [worker] if !worker.is_control() => worker,
        _ => {
            let message = "--revoke is for workers. A control node's disk has every key and secret: see \"After a leak\" in the manual's reference on access. To lock out only a worker of that name, give its short id";
            return Err(Failure::new(Code::Invalid, message));
        }
    };
    let is_accepted = state.auth().credential(&worker.credential).is_some_and(|entry| entry.accepts(worker.secret));
    if is_accepted && state.auth().has_shared_credential(worker) {
        let message = format!(
            "nothing was changed: '{}' has the shared credential '{1}', with which it could return. Run `longshore credential revoke {1}`, which locks out all of its workers, or rotate it; then repeat this command",
            worker.name, worker.credential
        );
        return Err(Failure::new(Code::Conflict, message));
    }
    Ok(worker)
}

/// Revokes a worker's own credentials, and returns their names.
async fn revoke_credentials(api: &Context, state: &State, worker: NodeId) -> Result<Vec<String>, Failure> {
    let credentials = state.auth().valid_credentials_of(worker);
    for credential in &credentials {
        api.group.propose_one(Command::RevokeCredential { credential: credential.clone() }).await?;
    }
    Ok(credentials)
}

fn describe_secret(exposed: &ExposedSecret<'_>) -> nodes::ExposedSecret {
    let secret = exposed.secret.qualified();
    let selector = Some(exposed.secret.selector.clone()).filter(|selector| !selector.is_empty());
    let option = selector.as_ref().map(|selector| format!(" --where '{}'", selector.replace('\'', r"'\''")));
    let command = format!("longshore secret put {secret}{} --revoke", option.unwrap_or_default());
    nodes::ExposedSecret { secret, selector, in_use: exposed.is_in_use, command }
}

/// Builds the response for a removed node, with its tasks that may still be running.
fn removal_response(id: NodeId, name: &str, tasks: &[&TaskId]) -> RemovedNode {
    let may_still_run = tasks.iter().map(ToString::to_string).collect();
    RemovedNode { id: id.to_string(), name: name.to_owned(), removed: true, may_still_run, ..RemovedNode::default() }
}

/// Checks that a node cannot be running, as far as the cluster can tell.
fn check_removable(state: &State, node: &Node) -> Result<(), Failure> {
    if (node.is_control() && node.alive) || (node.is_worker() && !node.is_disconnected()) {
        let mut message = format!("cannot remove node '{}': it is connected; stop it first", node.name);
        if let Some(other) =
            state.nodes().other_role(node).filter(|other| state.nodes().node_state(other) == NodeState::NotConnected)
        {
            message += &format!(", or remove only its disconnected role by the short id {}", other.short_id);
        }
        return Err(Failure::new(Code::Conflict, message));
    }
    state.flows().leases().check_no_leases(node, now_ms())
}

/// The tasks that a disconnected worker may still be running.
fn unfinished_tasks(state: &State, worker: NodeId) -> Vec<&TaskId> {
    state.flows().tasks().on(worker).filter(|task| !task.state().is_final()).map(|task| &task.id).collect()
}

/// The danger of forgetting tasks that may still run.
fn running_danger(state: &State, node: &Node) -> Option<Danger> {
    let tasks = unfinished_tasks(state, node.id);
    let mut text =
        format!("unless its machine is off, the tasks of '{}' may still run: {}", node.name, format_task_list(&tasks));
    if outbox::may_hold_unreported_records(state, node) {
        text += ", and records that they have stored in its outbox since it was last connected stay on its disk";
    }
    (!tasks.is_empty()).then(|| Danger::new(Consent::Force, text))
}

/// The dangers of giving up what is on a worker's disk.
fn data_dangers(state: &State, node: &Node) -> Vec<Danger> {
    let pinned = state.flows().data().instances_pinned_to(node.id).into_iter().map(|instance| {
        Danger::new(
            Consent::Empty,
            format!("{instance} would start without its data, which is pinned to '{}'", node.name),
        )
    });
    let backlog = outbox::node_warning(state, node).filter(|_| !state.outboxes().on(node.id).is_empty());
    pinned.chain(backlog.map(|text| Danger::new(Consent::Purge, text))).collect()
}

/// Lists the first [`MAX_LISTED`] tasks, followed by the number of remaining ones.
fn format_task_list(tasks: &[&TaskId]) -> String {
    let listed = tasks.iter().take(MAX_LISTED).map(ToString::to_string).collect::<Vec<_>>().join(", ");
    match tasks.len().saturating_sub(MAX_LISTED) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}
