//! The containers and projects of a worker's engine. Only that worker knows them.

use super::Api;
use super::site::Site;
use crate::workers::{Hop, WorkerRequest};
use longshore_api::apps::{ProjectQuery, WorkerProjects};
use longshore_api::tasks::ServiceRestart;
use longshore_http::{Input, Problem};
use longshore_wire::adoption::{ProjectsReply, ProjectsRequest};
use longshore_wire::task::RestartService;
use longshore_wire::{Code, Failure, RequestId, class, decode, encode, level};
use std::time::Duration;
use tokio::time::Instant;

/// The worker replies within 15 s.
const RESTART_TIMEOUT: Duration = Duration::from_secs(25);

pub(super) async fn restart_service(api: Api, input: Input<2>) -> Result<ServiceRestart, Problem> {
    let state = input.extension::<Site>().view(api.read_best_effort().await);
    let [task, service] = input.path;
    let task = state.nodes().resolve_task(&task)?;
    let worker = state.flows().find_task(&task)?.node;
    if state.nodes().node(worker).is_some_and(|node| node.supported_level() < level::RESTART_SERVICE) {
        return Err(Failure::new(Code::Unsupported, "the task's worker needs release 0.7.0 or later").into());
    }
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

pub(super) async fn list_projects(api: Api, input: Input<1, ProjectQuery>) -> Result<Vec<WorkerProjects>, Problem> {
    let ([app], ProjectQuery { instance, selector }) = (input.path, input.query);
    let state = api.read_best_effort().await;
    let selector = selector.map(|text| super::read::parse_selector(&text, &state)).transpose()?;
    let mut workers = Vec::from_iter(state.nodes().workers());
    workers.retain(|node| selector.as_ref().is_none_or(|it| it.matches(node, state.nodes().node_state(node))));
    let workers = workers.iter().map(|node| node.id).collect();
    let replies = api.usage.projects(workers, &ProjectsRequest { app, instance }).await;
    let describe = |(node, reply): (longshore_wire::NodeId, Result<ProjectsReply, Failure>)| {
        let error = reply.as_ref().err().map(|failure| match failure.code {
            Code::NotFound | Code::Unsupported => "the worker needs release 0.7.0 or later".to_owned(),
            _ => super::usage::explain(failure).1,
        });
        let ProjectsReply { projects, has_data } = reply.unwrap_or_default();
        WorkerProjects { node: node.to_string(), projects: Vec::from_iter(projects), has_data, error }
    };
    Ok(replies.into_iter().map(describe).collect())
}
