//! The containers and projects of a worker's engine. Only that worker knows them.

use crate::api::middleware::access::CallerName;
use crate::api::middleware::site::Site;
use crate::api::views::apps::describe_permissions;
use crate::api::views::read::parse_selector;
use crate::api::views::usage::explain;
use crate::api::{Api, Routes};
use crate::workers::{Hop, WorkerRequest};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use longshore_api::apps::{self, ProjectQuery, WorkerProjects};
use longshore_api::tasks::{self, ComposeEdit, Differences, MountedFile, ServiceRestart, SiteVariable};
use longshore_http::{Input, Problem};
use longshore_state::NewEvent;
use longshore_wire::adoption::{self, Edit, Import, ProjectsReply, ProjectsRequest, Variable};
use longshore_wire::task::RestartService;
use longshore_wire::{Code, Failure, RequestId, class, decode, encode};
use std::time::Duration;
use tokio::time::Instant;

/// The worker replies within 15 s.
const RESTART_TIMEOUT: Duration = Duration::from_secs(25);
/// The worker may have to pull images first, and then send a mebibyte over a thin line.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .add(apps::PROJECTS, list_projects)
        .add(tasks::DIFFERENCES, differences)
        .add(tasks::RESTART_SERVICE, restart_service)
}

async fn restart_service(api: Api, input: Input<2>) -> Result<ServiceRestart, Problem> {
    let state = input.extension::<Site>().view(api.read_best_effort().await);
    let [task, service] = input.path;
    let task = state.nodes().resolve_task(&task)?;
    let worker = state.flows().find_task(&task)?.node;
    let request = WorkerRequest {
        worker,
        id: RequestId::default(),
        class: class::RESTART_SERVICE.to_owned(),
        body: encode(&RestartService { task: task.clone(), service: service.clone() }).into(),
        hop: Hop::Allowed,
        deadline: Instant::now() + RESTART_TIMEOUT,
    };
    let finished = decode(&api.worker_requests.send(&request).await?)
        .map_err(|error| Failure::unknown(Code::Corrupt, format!("cannot decode the worker's response: {error}")))?;
    Ok(ServiceRestart { task: task.0, service, finished })
}

/// This is a GET, so that the passwords in the response are never stored for a replay.
async fn differences(api: Api, input: Input<1>) -> Result<Differences, Problem> {
    let CallerName(caller) = input.extension();
    let state = api.read_best_effort().await;
    let [task] = input.path;
    let task = state.nodes().resolve_task(&task)?;
    let worker = state.flows().find_task(&task)?.node;
    let request = WorkerRequest {
        worker,
        id: RequestId::default(),
        class: class::IMPORT.to_owned(),
        body: encode(&task).into(),
        hop: Hop::Allowed,
        deadline: Instant::now() + IMPORT_TIMEOUT,
    };
    // The error of the decoder might quote a password.
    let Import { project, has_adopted, edits, files, left, variables } =
        decode(&api.worker_requests.send(&request).await?)
            .map_err(|_| Failure::new(Code::Corrupt, "cannot decode the worker's response"))?;
    if !edits.is_empty() || !files.is_empty() || !variables.is_empty() {
        let text = format!("read the settings of the hand-run project on {}", state.nodes().node_name(worker));
        api.group.record(&caller, NewEvent::action("task.imported", text));
    }
    let describe_file = |file: adoption::MountedFile| MountedFile {
        service: file.service,
        target: file.target,
        path: file.path,
        name: file.name,
        content: file.content.map(|content| BASE64_STANDARD.encode(content)),
        executable: file.executable,
        private: file.private.map(describe_permissions),
    };
    let describe_variable =
        |(name, Variable { value, differs, is_set_by_flow })| (name, SiteVariable { value, differs, is_set_by_flow });
    Ok(Differences {
        variables: variables.into_iter().map(describe_variable).collect(),
        project,
        has_adopted,
        edits: edits.into_iter().map(|Edit { path, value, replaces }| ComposeEdit { path, value, replaces }).collect(),
        files: files.into_iter().map(describe_file).collect(),
        left: left.into_iter().collect(),
        has_own_credential: state.nodes().node(worker).is_some_and(|node| state.has_own_credential(node)),
    })
}

async fn list_projects(api: Api, input: Input<1, ProjectQuery>) -> Result<Vec<WorkerProjects>, Problem> {
    let ([app], ProjectQuery { instance, selector }) = (input.path, input.query);
    let state = api.read_best_effort().await;
    let selector = selector.map(|text| parse_selector(&text)).transpose()?;
    let mut workers = Vec::from_iter(state.nodes().workers());
    workers.retain(|node| selector.as_ref().is_none_or(|it| it.matches(node, state.nodes().node_state(node))));
    let workers = workers.iter().map(|node| node.id).collect();
    let replies = api.usage.projects(workers, &ProjectsRequest { app, instance }).await;
    let describe = |(node, reply): (longshore_wire::NodeId, Result<ProjectsReply, Failure>)| {
        let error = reply.as_ref().err().map(|failure| explain(failure).1);
        let ProjectsReply { projects, has_data } = reply.unwrap_or_default();
        WorkerProjects { node: node.to_string(), projects: Vec::from_iter(projects), has_data, error }
    };
    Ok(replies.into_iter().map(describe).collect())
}
