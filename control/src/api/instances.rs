//! `/v1/instances`, and the start of flows.

use super::read::{Freshness, json, parse};
use super::requests::data::expiry_warning;
use super::{Answer, Api, Context};
use crate::clock::now_ms;
use axum::extract::{Path, Query};
use axum::http::StatusCode;
use axum::response::IntoResponse;
use bytes::Bytes;
use longshore_http::Problem;
use longshore_state::{
    Command, Instance, InstanceSpec, Rollout, RolloutState, State, Target, UpgradeOptions, Wanted, WhenLost,
};
use longshore_wire::kv::Consistency;
use longshore_wire::task::TaskState;
use longshore_wire::{Failure, Outcome};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

pub(super) fn routes(routes: super::Routes) -> super::Routes {
    routes
        .untyped("POST /v1/apps/{app}/flows/{flow}", longshore_api::Access::Operate, start)
        .untyped("GET /v1/instances", longshore_api::Access::Read, list)
        .untyped("GET /v1/instances/{instance}", longshore_api::Access::Read, show)
        .untyped("POST /v1/instances/{instance}/pause", longshore_api::Access::Operate, pause)
        .untyped("POST /v1/instances/{instance}/resume", longshore_api::Access::Operate, resume)
        .untyped("POST /v1/instances/{instance}/release", longshore_api::Access::Operate, release)
        .untyped("POST /v1/instances/{instance}/stop", longshore_api::Access::Operate, stop)
        .untyped("POST /v1/instances/{instance}/upgrade", longshore_api::Access::Operate, upgrade)
        .untyped("POST /v1/instances/{instance}/rollback", longshore_api::Access::Operate, rollback)
}

/// Most skipped workers that are named for each reason; the rest are counted.
const MAX_NAMED: usize = 10;

/// Body of a start.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Start {
    instance: Option<String>,
    version: Option<u32>,
    #[serde(default)]
    args: BTreeMap<String, Value>,
    on: Option<Value>,
    #[serde(default, rename = "where")]
    selector: Option<String>,
    when_lost: Option<WhenLost>,
    #[serde(default)]
    paused: bool,
    #[serde(default)]
    dry_run: bool,
}

pub(super) async fn start(api: Api, Path((app, flow)): Path<(String, String)>, body: Bytes) -> Answer {
    let Start { instance, version, args, on, selector, when_lost, paused, dry_run } = json(&body)?;
    longshore_input::check_integers(&String::from_utf8_lossy(&body)).map_err(Problem::invalid)?;
    let instance = instance.unwrap_or_else(|| default_name(&app, &flow));
    let spec = InstanceSpec {
        instance: instance.clone(),
        app,
        version,
        flow,
        args,
        on: parse("on", on)?.unwrap_or_default(),
        when_lost,
        paused,
        selector: super::read::selector(&selector.unwrap_or_default(), &api.group.state())?.to_string(),
    };
    if dry_run {
        let state = api.read(Consistency::Linearizable).await?;
        state.check_command(&Command::StartInstance(spec.clone()))?;
        let state = state.dry_run(&spec, now_ms())?;
        let mut plan = api.instance(&state, state.find_instance(&instance)?);
        plan["dry_run"] = true.into();
        return Ok(axum::Json(plan).into_response());
    }
    Ok((StatusCode::CREATED, change(&api, &instance, Command::StartInstance(spec)).await?).into_response())
}

/// Commits a command, and answers with the instance as it is after that: callers wait for what this answer shows.
async fn change(api: &Context, instance: &str, command: Command) -> Answer {
    Ok(axum::Json(commit(api, instance, command).await?).into_response())
}

async fn commit(api: &Context, instance: &str, command: Command) -> Result<Value, Problem> {
    api.group.propose_one(command).await?;
    api.group.read_index().await.map_err(|failure| {
        let message = format!("the change is made, but its result cannot be read now: {failure}");
        Failure { message, outcome: Outcome::Done, ..failure }
    })?;
    let state = api.group.state();
    Ok(api.instance(&state, state.find_instance(instance)?))
}

/// Two apps may both have a flow `main`, so the app is in the name.
fn default_name(app: &str, flow: &str) -> String {
    if flow == "main" { app.to_owned() } else { format!("{app}-{flow}") }
}

pub(super) async fn list(api: Api, Query(query): Query<Freshness>) -> Answer {
    let state = api.read(query.consistency).await?;
    let instances: Vec<Value> = state.instances().map(|instance| api.instance(&state, instance)).collect();
    Ok(axum::Json(instances).into_response())
}

pub(super) async fn show(api: Api, Path(instance): Path<String>, Query(query): Query<Freshness>) -> Answer {
    let state = api.read(query.consistency).await?;
    let instance = state.find_instance(&instance)?;
    Ok(axum::Json(api.instance(&state, instance)).into_response())
}

/// An empty body, or an empty object.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Empty {}

pub(super) async fn pause(api: Api, Path(instance): Path<String>, body: Bytes) -> Answer {
    set(&api, &instance, &body, Wanted::Paused).await
}

pub(super) async fn resume(api: Api, Path(instance): Path<String>, body: Bytes) -> Answer {
    set(&api, &instance, &body, Wanted::Running).await
}

pub(super) async fn stop(api: Api, Path(instance): Path<String>, body: Bytes) -> Answer {
    let Empty {} = json(&body)?;
    // Before the stop, which removes the tasks.
    let warning = {
        let state = api.group.state();
        let arrived = state.tasks_of_instance(&instance).filter(|task| task.current().is_some() || task.is_done());
        expiry_warning(arrived.filter_map(|task| state.node(task.node)))
    };
    let command = Command::SetInstance { instance: instance.clone(), wanted: Wanted::Stopped };
    let mut answer = commit(&api, &instance, command).await?;
    answer["data_warning"] = warning.into();
    Ok(axum::Json(answer).into_response())
}

pub(super) async fn release(api: Api, Path(instance): Path<String>, body: Bytes) -> Answer {
    let Empty {} = json(&body)?;
    change(&api, &instance, Command::ReleaseInstance(instance.clone())).await
}

async fn set(api: &Context, instance: &str, body: &Bytes, wanted: Wanted) -> Answer {
    let Empty {} = json(body)?;
    change(api, instance, Command::SetInstance { instance: instance.to_owned(), wanted }).await
}

/// Body of an upgrade or a rollback.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Upgrade {
    to: Option<u32>,
    batch: Option<Value>,
    max_failures: Option<usize>,
    deadline_ms: Option<u64>,
}

pub(super) async fn upgrade(api: Api, Path(instance): Path<String>, body: Bytes) -> Answer {
    roll(&api, &instance, json(&body)?, Target::Newest).await
}

/// The way back is as fast as the way there.
pub(super) async fn rollback(api: Api, Path(instance): Path<String>, body: Bytes) -> Answer {
    roll(&api, &instance, json(&body)?, Target::Back).await
}

async fn roll(api: &Context, instance: &str, wish: Upgrade, to: Target) -> Answer {
    let state = api.read(Consistency::Linearizable).await?;
    let found = state.find_instance(instance)?;
    let to = wish.to.map_or(to, Target::Version);
    let usual = match &found.rollout {
        Some(last) if last.state == RolloutState::Running && state.version_for(found, to) == Some(last.to) => {
            last.options
        }
        Some(last) if to == Target::Back => UpgradeOptions { batch: last.options.batch, ..UpgradeOptions::default() },
        _ => UpgradeOptions::default(),
    };
    let options = UpgradeOptions {
        batch: parse("batch", wish.batch)?.unwrap_or(usual.batch),
        max_failures: wish.max_failures.unwrap_or(usual.max_failures),
        deadline_ms: wish.deadline_ms.unwrap_or(usual.deadline_ms),
    };
    if options.deadline_ms < 1000 {
        return Err(Problem::invalid("the deadline must be at least 1 s"));
    }
    change(api, instance, Command::Upgrade { instance: instance.to_owned(), to, options }).await
}

fn progress(state: &State, instance: &Instance, rollout: &Rollout) -> Value {
    let (mut tasks, mut ready, mut complete, mut away) = (0, 0, 0, 0);
    for (task, node) in state.placed(instance) {
        let works = task.is_done() || (task.state() == TaskState::Running && !node.is_away());
        tasks += 1;
        ready += usize::from(task.version == rollout.to && works);
        complete += usize::from(task.version == rollout.to && task.state() == TaskState::Complete);
        away += usize::from(task.version != rollout.to && node.is_away());
    }
    json!({
        "id": rollout.revision,
        "to": rollout.to,
        "state": rollout.state,
        "wave": rollout.wave,
        "tasks": tasks,
        "ready": ready,
        "complete": complete,
        "away": away,
        "failures": rollout.failures,
        "reason": rollout.reason,
        "waits": state.upgrade_waits(instance, rollout),
    })
}

fn skipped(state: &State, instance: &Instance) -> Value {
    let groups = state.skipped(instance).into_iter().map(|(reason, nodes)| {
        let names: Vec<&String> = nodes.iter().take(MAX_NAMED).map(|node| &node.name).collect();
        json!({"reason": reason, "count": nodes.len(), "nodes": names})
    });
    groups.collect()
}

impl Context {
    fn instance(&self, state: &State, instance: &Instance) -> Value {
        let unplaced = state.unplaced(instance, now_ms());
        json!({
            "instance": instance.name,
            "app": instance.app,
            "version": instance.version,
            "flow": instance.flow,
            "on": instance.on,
            "where": instance.selector,
            "args": state.args_of(instance),
            "when_lost": instance.when_lost,
            "data": state.data_policy(instance),
            "previous_version": instance.previous,
            "upgrade": instance.rollout.as_ref().map(|rollout| progress(state, instance, rollout)),
            "completed": instance.completed,
            "pending": unplaced.as_ref().map_or(0, |unplaced| unplaced.count),
            "reason": unplaced.map(|unplaced| unplaced.reason),
            "runtime": state.runtime_of(instance),
            "skipped": skipped(state, instance),
            "version_warning": state.version_warning(instance),
            "wanted": instance.wanted.name(),
            "started": instance.started_ms,
            "tasks": self.tasks(state, state.tasks_of_instance(&instance.name)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_state::On;

    #[test]
    fn on_is_all_one_or_a_number() {
        let read = |on: Value| {
            parse::<On>("on", Some(on)).map(|on| on.unwrap().to_string()).map_err(|problem| problem.status())
        };
        assert_eq!(read(json!("one")).unwrap(), "one");
        assert_eq!(read(json!(3)).unwrap(), "3");
        for wrong in [json!("some"), json!(0), json!(-1), json!([]), json!(1.5)] {
            assert_eq!(read(wrong).unwrap_err(), StatusCode::BAD_REQUEST);
        }
    }
}
