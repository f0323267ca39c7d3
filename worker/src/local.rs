//! Serves `longshore local` on the worker's own socket. It reads and restarts, and changes nothing that the cluster
//! decides.

use crate::background::Background;
use crate::clock::unix_ms;
use crate::socket::{OpenSocket, Sockets};
use crate::tasks::{Supervisor, TaskSummary};
use axum::extract::State;
use longshore_api::Lines;
use longshore_api::local::{self, LocalLogQuery, LocalRestart, LocalRestartQuery, LocalStatus, LocalTask};
use longshore_api::logs::{LogEntry, LogQuery};
use longshore_archive::space::{Space, Usage};
use longshore_http::follow::{Feed, ReadResult, StreamBuilder, write_line};
use longshore_http::logs::{parse_filter, parse_line};
use longshore_http::{Input, Problem, Reply, Routes, convert};
use longshore_wire::adoption::AdoptionStage;
use longshore_wire::log::{LogRequest, MAX_LOG_PAGE_BYTES};
use longshore_wire::task::RestartService;
use longshore_wire::{Code, Failure};

/// How long one read of a followed log waits for a line.
const FOLLOW_WAIT_MS: u64 = 1000;

#[derive(Clone)]
struct Local {
    tasks: Supervisor,
    sockets: Sockets,
    background: Background,
}

/// Opens the worker's own socket, and the one for the cluster's API.
pub(crate) fn serve(tasks: &Supervisor, sockets: &Sockets, background: &Background) -> Option<OpenSocket> {
    crate::api_relay::start(tasks.data_dir().root(), sockets.uplink().sessions(), background);
    let routes = Routes::new(Local { tasks: tasks.clone(), sockets: sockets.clone(), background: background.clone() });
    let routes = routes.add(local::STATUS, status).add(local::LOGS, logs).add(local::RESTART, restart);
    sockets.open_local(routes, tasks.statuses(), &background.stop)
}

async fn status(State(local): State<Local>, _: Input<0>) -> Result<LocalStatus, Problem> {
    let link_error = local.sockets.uplink().sessions().borrow().as_ref().err().cloned();
    let tasks = local.tasks.summaries().await?;
    let mut problems = Vec::from_iter(link_error.iter().map(|error| format!("no link to the cluster: {error}")));
    for task in &tasks {
        problems.extend(problems_of(task, unix_ms()).map(|problem| format!("{} {problem}", task.instance)));
    }

    let outbox = local.sockets.outbox().list().await;
    problems.extend(outbox.as_ref().err().map(|failure| format!("the outbox: {}", failure.message)));
    let backlogs = Vec::from_iter(outbox.into_iter().flatten().filter_map(|queue| queue.outbox));
    let blockages = backlogs.iter().filter_map(|backlog| Some((&backlog.app, &backlog.blocked.as_ref()?.cause)));
    problems.extend(blockages.map(|(app, cause)| format!("the outbox of {app} is blocked: {cause}")));

    let data_dir = local.tasks.data_dir();
    let space = data_dir.budget().disk().and_then(|disk| Space::of(&disk));
    match &space {
        Ok(space) if space.shortfall(Usage::ZERO) == Usage::ZERO => {}
        Ok(_) => problems.push("the disk is full".to_owned()),
        Err(error) => problems.push(format!("cannot measure the disk: {error}")),
    }
    Ok(LocalStatus {
        name: local.tasks.worker_name(),
        link_error,
        tasks: tasks.into_iter().map(|task| local.describe(task)).collect(),
        outbox_records: backlogs.iter().map(|backlog| backlog.records).sum(),
        data_dir: data_dir.root().display().to_string(),
        free_bytes: space.map_or(0, |space| space.free.bytes),
        problems,
    })
}

/// Describes a task's outage, its failed change, and whatever else its worker has reported as wrong.
fn problems_of(task: &TaskSummary, now_ms: u64) -> impl Iterator<Item = String> {
    let reported = task.status.deployment.as_deref();
    let condition = task.condition(now_ms);
    let outage = condition.outage().map(|outage| {
        let fault = reported.and_then(|it| it.verdict.as_ref()?.fault()?.message.as_ref());
        match outage.detail.clone().or_else(|| task.status.message.as_ref().or(fault).map(ToString::to_string)) {
            Some(detail) => format!("does not work ({}): {detail}", outage.cause.predicate()),
            None => format!("does not work ({})", outage.cause.predicate()),
        }
    });
    let change = reported.and_then(|it| it.change.as_ref()).filter(|change| change.phase.is_failure());
    let change = change.map(|change| match &change.reason {
        Some(reason) => format!("has not taken its last change: {reason}"),
        None => "has not taken its last change".to_owned(),
    });
    let is_duplicated = reported.is_some_and(|it| it.adoption == Some(AdoptionStage::Duplicated));
    let duplicate = is_duplicated.then(|| "has an old Compose project that runs again on outdated data".to_owned());
    let obstacle = condition.start_obstacle.as_ref().filter(|_| outage.is_none());
    let obstacle = obstacle.map(|cause| format!("could not start again: {cause}"));
    [outage, change, duplicate, obstacle].into_iter().flatten()
}

async fn logs(State(local): State<Local>, input: Input<1, LocalLogQuery>) -> Result<Reply<Lines<LogEntry>>, Problem> {
    let LocalLogQuery { follow, tail, run, since, until, grep, ignore_case, service } = input.query;
    let request = LogRequest {
        task: local.find(&input.path[0]).await?.status.task,
        from: None,
        tail,
        run,
        bytes: MAX_LOG_PAGE_BYTES,
        filter: parse_filter(&LogQuery { since, until, grep, ignore_case, service, ..LogQuery::default() })?,
        wait_ms: 0,
    };
    // An error in the stream would reach the client without its reason.
    let end = local.tasks.read_log(request.clone()).await?.end;
    let stream = StreamBuilder::lines(&local.background.stop);
    Ok(Reply::stream(stream.follow(LogFeed { local, request, end: (!follow).then_some(end) }, None)))
}

async fn restart(State(local): State<Local>, input: Input<1, LocalRestartQuery>) -> Result<LocalRestart, Problem> {
    let summary = local.find(&input.path[0]).await?;
    let task = summary.status.task.clone();
    let stops_task = input.query.service.is_none();
    if let Some(reason) = summary.condition(unix_ms()).restart_obstacle().filter(|_| stops_task && !input.query.force) {
        let message = format!("the task would not start again, because {reason}; --force restarts it anyway");
        return Err(Failure::new(Code::Conflict, message).into());
    }
    tracing::info!(%task, service = input.query.service, "a restart was requested on this machine");
    let finished = match input.query.service {
        Some(service) => {
            local.tasks.restart_service(RestartService { task: task.clone(), service }, &local.background).await?
        }
        None => local.tasks.restart(task.clone()).await.map(|()| false)?,
    };
    Ok(LocalRestart { task: task.0, finished })
}

impl Local {
    async fn find(&self, instance: &str) -> Result<TaskSummary, Failure> {
        let task = self.tasks.summaries().await?.into_iter().find(|task| task.instance == instance);
        let message = format!("this machine has no instance '{instance}'; see `longshore local status`");
        task.ok_or(Failure::new(Code::NotFound, message))
    }

    fn describe(&self, TaskSummary { instance, app, version, status, .. }: TaskSummary) -> LocalTask {
        LocalTask {
            instance,
            version,
            state: convert::task_state(status.state),
            reason: status.message.map(|message| message.to_string()),
            data: self.tasks.data_dir().task_data_dir(&status.task, &app).display().to_string(),
            containers: self.tasks.containers(&status.task).into_iter().map(convert::container).collect(),
            task: status.task.0,
        }
    }
}

struct LogFeed {
    local: Local,
    request: LogRequest,
    /// The position at which the stream ends, unless it follows the log.
    end: Option<u64>,
}

impl Feed for LogFeed {
    type Position = Option<u64>;

    async fn read(&mut self, from: &Option<u64>) -> Result<ReadResult<Option<u64>>, Failure> {
        let wait_ms = if self.end.is_none() { FOLLOW_WAIT_MS } else { 0 };
        let page = self.local.tasks.read_log(LogRequest { from: *from, wait_ms, ..self.request.clone() }).await?;
        let missed = LogEntry { notice: Some("missed".to_owned()), bytes: Some(page.missed), ..LogEntry::default() };
        let lines = page.lines.split_inclusive(|byte| *byte == b'\n').filter_map(parse_line);
        let mut chunk = Vec::new();
        for entry in (page.missed > 0).then_some(missed).into_iter().chain(lines) {
            let (task, node) = (self.request.task.to_string(), self.local.sockets.node().to_string());
            write_line(&mut chunk, &LogEntry { task, node, node_name: self.local.tasks.worker_name(), ..entry });
        }
        Ok(match self.end {
            // The log may end in the middle of a line.
            Some(end) if page.next >= end || Some(page.next) == *from => ReadResult::Last(chunk.into()),
            _ => ReadResult::Next(chunk.into(), Some(page.next)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn problems(state: &str, more: &serde_json::Value) -> Vec<String> {
        let mut status = json!({"task": "shop-1", "revision": 1, "state": state, "restarts": 0, "since_ms": 0});
        status.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        let (instance, app, status) = ("shop".into(), "shop".into(), serde_json::from_value(status).unwrap());
        let task = TaskSummary { instance, app, version: 1, status, startable: Vec::new(), missing_runtime: None };
        problems_of(&task, 60_000).collect()
    }

    #[test]
    fn a_slow_start_and_a_failed_change_need_attention() {
        assert_eq!(problems("starting", &json!({"since_ms": 55_000})), [""; 0]);
        assert_eq!(problems("starting", &json!({})), ["does not work (still not ready)"]);
        let change = json!({"phase": "prepare_failed", "reason": "no image"});
        let deployment = json!({"deployment": {"version": 1, "started_revision": 1, "change": change}});
        assert_eq!(problems("running", &deployment), ["has not taken its last change: no image"]);
    }
}
