//! `/v1/instances`: starts flows, and lists, pauses, resumes and stops their instances.

mod archive;
mod defaults;
mod release;
mod rollouts;

use crate::api::middleware::site::Site;
use crate::api::views::changes;
use crate::api::views::data::expiry_warning;
use crate::api::views::instances::options;
use crate::api::views::instances::progress::rollout_state;
use crate::api::views::read::parse_selector;
use crate::api::{Api, Context, Routes, views};
use crate::clock::now_ms;
use crate::consensus::audit::mark_audited;
use axum::http::StatusCode;
use longshore_api::instances::{
    self, Instance, InstanceQuery, InstanceStopped, InstanceSummaryQuery, Placement, RolloutState, StartFlow,
};
use longshore_api::{Consistency, Empty, Json, ReadQuery, Summary};
use longshore_http::{Input, Problem, Reply, paginate};
use longshore_state::{Command, DesiredInstanceState, InstanceSpec, State, WhenLost};
use longshore_wire::lease::LeaseLength;
use longshore_wire::{Failure, Outcome};
use serde_json::Value;
use serde_json::value::RawValue;
use std::sync::Arc;

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .add(instances::START, start)
        .add(instances::LIST, list)
        .add(instances::SUMMARY, summary)
        .add(instances::SHOW, show)
        .add(instances::PAUSE, pause)
        .add(instances::RESUME, resume)
        .add(instances::RELEASE, release::release)
        .add(instances::RUN, run)
        .add(instances::STOP, stop)
        .add(instances::UPGRADE, rollouts::upgrade)
        .add(instances::UPDATE, rollouts::update)
        .add(instances::RESTART, rollouts::restart)
        .add(instances::ROLLBACK, rollouts::rollback)
        .add(instances::PROMOTE, rollouts::promote)
}

/// Starts an instance of a flow. With `dry_run`, only returns the instance that would result.
async fn start(api: Api, input: Input<2, (), StartFlow>) -> Result<Reply<Json<Instance>>, Problem> {
    let consents = input.consents();
    let StartFlow {
        instance,
        version,
        args,
        on,
        per,
        selector,
        when_lost,
        lease_ms,
        paused,
        dry_run,
        archive,
        owner,
        rollout,
        flags,
        replace_options,
        window,
    } = input.body;
    let [app, flow] = input.path;
    let instance = instance.unwrap_or_else(|| default_name(&app, &flow));
    let given = defaults::Given {
        version: version.is_some() || archive.is_some(),
        on: on.is_some(),
        selector: selector.is_some(),
    };
    let target = archive::Target { app: &app, version, archive, dry_run };
    let (state, version) = target.resolve(api.read(Consistency::Linearizable).await?)?;
    let spec = InstanceSpec {
        instance: instance.clone(),
        app,
        version,
        flow,
        args: args.into_iter().map(parse_argument).collect::<Result<_, _>>()?,
        when_lost: parse_when_lost(when_lost)?,
        managed_by: owner,
        per,
        lease: lease_ms.map(parse_lease).transpose()?,
        paused,
        selector: parse_selector(&selector.unwrap_or_default())?.to_string(),
        rollout_defaults: options::parse_stored(rollout.unwrap_or_default())?,
        flags: options::parse_start_flags(flags, replace_options)?,
        window: window.map(|window| options::parse_window(window, None)).transpose()?,
        ..on.map(parse_placement).transpose()?.unwrap_or_default()
    };
    let mut plan = defaults::check(&state, &spec, given)?;
    if dry_run {
        mark_audited();
        state.check_command(&Command::StartInstance(spec.clone()))?;
        let before = state;
        let state = before.dry_run_start(&spec, now_ms())?;
        let planned = state.flows().instances().find(&instance)?;
        plan.warnings.extend(defaults::describe_start(&before, &state, &spec));
        let described = Instance { dry_run: true, ..views::instances::instance(&api, &state, planned) };
        return Ok(Reply::json(&with_plan(described, plan)).status(StatusCode::OK));
    }
    consents.check(plan.dangers.clone())?;
    let described = commit_and_describe(&api, &instance, Command::StartInstance(spec.clone())).await?;
    plan.warnings.extend(defaults::describe_start(&state, &api.group.state(), &spec));
    Ok(Reply::json(&with_plan(described, plan)))
}

/// A new instance has a plan only if there is a warning or a danger.
fn with_plan(instance: Instance, plan: instances::InstancePlan) -> Instance {
    let assigned = instance.tasks.iter().filter(|task| task.assigned);
    let plan = (!plan.warnings.is_empty() || !plan.dangers.is_empty()).then(|| instances::InstancePlan {
        instance: instance.instance.clone(),
        to_version: instance.version,
        start: assigned.filter_map(|task| task.node_name.clone()).collect(),
        ..plan
    });
    Instance { plan, ..instance }
}

/// Validates the requested length of a task lease, in milliseconds.
fn parse_lease(millis: u64) -> Result<LeaseLength, Problem> {
    millis.try_into().map_err(|range| Problem::invalid(format!("lease_ms: {range}")))
}

/// Parses the JSON value of a named flow argument.
fn parse_argument((name, json): (String, Box<RawValue>)) -> Result<(String, Value), Problem> {
    longshore_input::check_integers(json.get()).map_err(Problem::invalid)?;
    // A list of instances nests the value three levels deeper, and that list must stay within the parser's depth limit.
    let nested = serde_json::from_str(&format!("[[[{json}]]]"));
    let [[[value]]]: [[[Value; 1]; 1]; 1] = nested.map_err(|error| Problem::invalid(format!("args: {error}")))?;
    Ok((name, value))
}

/// Converts the policy for tasks on a lost worker from the API's type. Fails for an unknown value.
fn parse_when_lost(policy: Option<instances::WhenLost>) -> Result<Option<WhenLost>, Problem> {
    match policy {
        None | Some(instances::WhenLost::Auto) => Ok(None),
        Some(instances::WhenLost::Replace) => Ok(Some(WhenLost::Replace)),
        Some(instances::WhenLost::Wait) => Ok(Some(WhenLost::Wait)),
        Some(instances::WhenLost::Other) => Err(Problem::invalid("when_lost: expected `auto`, `replace` or `wait`")),
    }
}

/// Returns the `on` field as text, such as `all` or `3`.
fn placement_text(on: Placement) -> String {
    match on {
        Placement::Count(count) => count.to_string(),
        Placement::Text(text) => text,
    }
}

/// Parses the `on` field into an otherwise default instance specification.
fn parse_placement(on: Placement) -> Result<InstanceSpec, Problem> {
    InstanceSpec::default().with_on(&placement_text(on)).map_err(|error| Problem::invalid(format!("on: {error}")))
}

/// Commits a command and returns the instance as it is afterwards.
async fn commit_and_describe(api: &Context, instance: &str, command: Command) -> Result<Instance, Problem> {
    api.group.propose_one(command).await?;
    describe_after_commit(api, instance).await
}

/// The read must not be stale, because clients wait for the state that the response shows.
async fn describe_after_commit(api: &Context, instance: &str) -> Result<Instance, Problem> {
    api.group.read_index().await.map_err(|failure| {
        let message = format!("the change was committed, but reading the result failed: {failure}");
        Failure { message, outcome: Outcome::Done, ..failure }
    })?;
    let state = api.group.state();
    Ok(views::instances::instance(api, &state, state.flows().instances().find(instance)?))
}

/// Returns the default instance name. It includes the app, because two apps may have flows with the same name.
fn default_name(app: &str, flow: &str) -> String {
    if flow == "main" { app.to_owned() } else { format!("{app}-{flow}") }
}

async fn list(api: Api, input: Input<0, InstanceQuery>) -> Result<Reply<Json<Vec<Instance>>>, Problem> {
    let site: Site = input.extension();
    let InstanceQuery { instance, brief, limit, after, consistency } = input.query;
    let cluster = api.read(consistency).await?;
    let state = site.view(Arc::clone(&cluster));
    let matching =
        state.flows().instances().iter().filter(|each| instance.as_ref().is_none_or(|name| each.name == *name));
    let describe = |each| {
        let described =
            if brief { views::instances::brief(&state, each) } else { views::instances::instance(&api, &state, each) };
        views::instances::redact_for_site(&site, &cluster, described)
    };
    paginate(matching, (limit, after), |each| each.name.clone(), describe)
}

/// Counts instances by state, app or rollout state.
async fn summary(api: Api, input: Input<0, InstanceSummaryQuery>) -> Result<Summary, Problem> {
    let site = input.extension::<Site>();
    let query = input.query;
    let group_key: fn(&State, &longshore_state::Instance) -> String = match query.by.as_deref() {
        None | Some("state") => |_, each| each.desired_state.name().to_owned(),
        Some("app") => |_, each| each.app.clone(),
        Some("upgrade") => rollout_group,
        Some(_) => return Err(Problem::invalid("by: expected `state`, `app` or `upgrade`")),
    };
    let state = site.view(api.read(query.consistency).await?);
    Ok(state.flows().instances().iter().map(|each| group_key(&state, each)).collect())
}

/// Returns an instance's group for `by=upgrade`: the state of its latest rollout, or `degraded` if no rollout is
/// unfinished and yet a change has left tasks behind.
fn rollout_group(state: &State, instance: &longshore_state::Instance) -> String {
    let is_degraded =
        || state.flows().tasks().of_instance(&instance.name).any(|task| changes::is_left_behind(state, task));
    match instance.latest_rollout().filter(|_| !instance.is_stopped()).map(rollout_state) {
        None | Some(RolloutState::Complete) if is_degraded() => "degraded".to_owned(),
        None => "none".to_owned(),
        Some(latest) => latest.to_string(),
    }
}

async fn show(api: Api, input: Input<1, ReadQuery>) -> Result<Instance, Problem> {
    let site = input.extension::<Site>();
    let Input { path: [name], query, .. } = input;
    let cluster = api.read(query.consistency).await?;
    let state = site.view(Arc::clone(&cluster));
    Ok(views::instances::redact_for_site(
        &site,
        &cluster,
        views::instances::instance(&api, &state, state.flows().instances().find(&name)?),
    ))
}

async fn pause(api: Api, Input { path: [name], .. }: Input<1, (), Empty>) -> Result<Instance, Problem> {
    set_desired_state(&api, &name, DesiredInstanceState::Paused).await
}

async fn resume(api: Api, Input { path: [name], .. }: Input<1, (), Empty>) -> Result<Instance, Problem> {
    set_desired_state(&api, &name, DesiredInstanceState::Running).await
}

async fn stop(api: Api, Input { path: [name], .. }: Input<1, (), Empty>) -> Result<InstanceStopped, Problem> {
    // Compute the warning before stopping, which removes the tasks.
    let data_warning = {
        let state = api.group.state();
        let started_tasks =
            state.flows().tasks().of_instance(&name).filter(|task| task.current_status().is_some() || task.is_done());
        expiry_warning(started_tasks.filter_map(|task| state.nodes().node(task.node)))
    };
    Ok(InstanceStopped { instance: set_desired_state(&api, &name, DesiredInstanceState::Stopped).await?, data_warning })
}

/// Triggers an immediate run of a scheduled instance, optionally on one worker only.
async fn run(
    api: Api,
    Input { path: [name], body, .. }: Input<1, (), instances::RunFlow>,
) -> Result<Instance, Problem> {
    let state = api.read(Consistency::Linearizable).await?;
    let node = body.node.map(|node| state.nodes().find_node(&node).map(|node| node.id)).transpose()?;
    commit_and_describe(&api, &name, Command::RunNow { instance: name.clone(), node }).await
}

/// Commits the desired state of an instance, and returns the updated instance.
async fn set_desired_state(api: &Context, instance: &str, desired: DesiredInstanceState) -> Result<Instance, Problem> {
    commit_and_describe(api, instance, Command::SetInstance { instance: instance.to_owned(), desired }).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placement_accepts_keywords_and_positive_numbers() {
        let parse = |json: &str| Some(parse_placement(serde_json::from_str(json).ok()?).ok()?.on.to_string());
        assert_eq!(parse(r#""one""#).unwrap(), "one");
        assert_eq!(parse("3").unwrap(), "3");
        for invalid in [r#""some""#, "0", "-1", "[]", "1.5"] {
            assert_eq!(parse(invalid), None);
        }
    }
}
