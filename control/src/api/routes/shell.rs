//! The routes of `longshore shell` and `longshore task exec`. Each upgrades the HTTP connection to a session with one
//! stream, and relays that stream to the worker.

use crate::api::middleware::access::{CallerName, CallerToken, access_revoked};
use crate::api::middleware::site::Site;
use crate::api::views::targets::find_worker;
use crate::api::{Api, Routes};
use crate::consensus::audit::mark_audited;
use crate::sessions::ShellRelay;
use axum::body::Body;
use axum::extract::Request;
use longshore_api::{Raw, nodes, tasks};
use longshore_http::{ClientConnection, Input, Problem, Reply, upgrade};
use longshore_state::Node;
use longshore_wire::client::UPGRADE_PROTOCOL;
use longshore_wire::{Code, Failure, TaskId};

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(nodes::SHELL, open_on_node).add(tasks::EXEC, open_in_task)
}

async fn open_on_node(api: Api, input: Input<1>) -> Result<Reply<Raw>, Problem> {
    let site = input.extension::<Site>();
    let state = site.view(api.read_best_effort().await);
    let worker = find_worker(&state, &input.path[0])?;
    open(&api, input, worker, None)
}

async fn open_in_task(api: Api, input: Input<1>) -> Result<Reply<Raw>, Problem> {
    let site = input.extension::<Site>();
    let state = site.view(api.read_best_effort().await);
    let task = state.nodes().resolve_task(&input.path[0])?;
    if state.flows().task(&task).is_none()
        && let Some(example) = state.flows().tasks().of_instance(task.as_str()).next()
    {
        let message = format!(
            "'{task}' is an instance; name one of its tasks, such as '{}': see `longshore flow show {task}`",
            example.id
        );
        return Err(Failure::new(Code::NotFound, message).into());
    }
    let Some(worker) = state.nodes().node(state.flows().find_task(&task)?.node) else {
        return Err(Failure::new(Code::NotFound, format!("the worker of task '{task}' was removed")).into());
    };
    open(&api, input, worker, Some(task))
}

/// Upgrades the connection. The session lasts while the caller has access to the worker.
fn open(api: &Api, input: Input<1>, worker: &Node, task: Option<TaskId>) -> Result<Reply<Raw>, Problem> {
    let CallerName(caller) = input.extension();
    let connection = input.extension::<ClientConnection>();
    let revoked = access_revoked(api.group.clone(), input.extension::<CallerToken>(), input.extension(), worker.id);
    let mut request = Request::from_parts(*input.parts, Body::empty());
    let (response, upgrading) = upgrade(&mut request, &connection, UPGRADE_PROTOCOL)?;
    // The relay writes the records, once it knows the command.
    mark_audited();
    let relay = ShellRelay { group: api.group.clone(), router: api.router.clone(), caller, worker: worker.id, task };
    let options = api.dialer.acceptor.session_options.clone();
    api.lifecycle.spawn_task(async move {
        // The session counts against the API's connection limit until it closes.
        let _connection = connection;
        match upgrading.await {
            Ok(io) => relay.serve(io, options, revoked).await,
            Err(error) => tracing::debug!(%error, "client disconnected before the upgrade completed"),
        }
    });
    Ok(Reply::stream(response))
}
