//! The routes that start a rollout: upgrade, update and rollback.

use super::{commit_and_describe, describe, parse_argument, parse_when_lost, placement_text};
use crate::api::read::parse_selector;
use crate::api::{Api, Context};
use crate::clock::now_ms;
use crate::consensus::audit::mark_audited;
use longshore_api::Consistency;
use longshore_api::instances::{Instance, StartRollout, UpdateInstance};
use longshore_http::{Input, Problem};
use longshore_state::{Command, RolloutState, Update, UpgradeOptions, UpgradeTarget};

/// Starts a rollout to the requested app version, by default the newest.
pub(super) async fn upgrade(api: Api, input: Input<1, (), StartRollout>) -> Result<Instance, Problem> {
    start_rollout(&api, &input.path[0], input.body, UpgradeTarget::Newest).await
}

/// Starts a rollback. By default it uses the batch size of the last rollout.
pub(super) async fn rollback(api: Api, input: Input<1, (), StartRollout>) -> Result<Instance, Problem> {
    if input.body.auto_rollback == Some(true) {
        return Err(Problem::invalid("auto_rollback: a rollback cannot be rolled back automatically"));
    }
    start_rollout(&api, &input.path[0], input.body, UpgradeTarget::Previous).await
}

/// Changes an instance's specification and rolls out the change. With `dry_run`, only returns the result.
pub(super) async fn update(api: Api, input: Input<1, (), UpdateInstance>) -> Result<Instance, Problem> {
    let [name] = input.path;
    let request = input.body;
    if request.rollout.to.is_some() {
        return Err(Problem::invalid("rollout.to: not allowed in an update; use `version` instead"));
    }
    let state = api.read(Consistency::Linearizable).await?;
    let running = state.find_instance(&name)?.rollout.as_ref().filter(|last| last.state == RolloutState::Running);
    let update = Update {
        instance: name.clone(),
        expected: request.expected_revision,
        version: request.version,
        args: request.args.into_iter().map(parse_argument).collect::<Result<_, _>>()?,
        unset_args: request.unset_args,
        on: request.on.map(placement_text),
        selector: request
            .selector
            .map(|text| parse_selector(&text, &state).map(|parsed| parsed.to_string()))
            .transpose()?,
        when_lost: request.when_lost.map(parse_when_lost).transpose()?,
        managed_by: request.owner,
        options: merge_options(request.rollout, running.map(|last| last.options).unwrap_or_default())?,
    };
    if request.dry_run {
        mark_audited();
        state.check_command(&Command::Update(Box::new(update.clone())))?;
        let state = state.dry_run_update(&update, now_ms())?;
        return Ok(Instance { dry_run: true, ..describe::instance(&api, &state, state.find_instance(&name)?) });
    }
    commit_and_describe(&api, &name, Command::Update(Box::new(update))).await
}

async fn start_rollout(
    api: &Context,
    instance: &str,
    request: StartRollout,
    to: UpgradeTarget,
) -> Result<Instance, Problem> {
    let state = api.read(Consistency::Linearizable).await?;
    let current = state.find_instance(instance)?;
    let to = request.to.map_or(to, UpgradeTarget::Version);
    let defaults = match &current.rollout {
        Some(last) if last.state == RolloutState::Running && state.resolve_version(current, to) == Some(last.to) => {
            UpgradeOptions {
                auto_rollback: last.options.auto_rollback && to != UpgradeTarget::Previous,
                ..last.options
            }
        }
        Some(last) if to == UpgradeTarget::Previous => {
            UpgradeOptions { batch: last.options.batch, ..UpgradeOptions::default() }
        }
        _ => UpgradeOptions::default(),
    };
    let options = merge_options(request, defaults)?;
    commit_and_describe(api, instance, Command::Upgrade { instance: instance.to_owned(), to, options }).await
}

/// Merges the options of a request with the defaults, and validates them.
fn merge_options(request: StartRollout, defaults: UpgradeOptions) -> Result<UpgradeOptions, Problem> {
    let batch = request.batch.map_or(Ok(defaults.batch), |batch| batch.to_string().parse());
    let options = UpgradeOptions {
        batch: batch.map_err(|error| Problem::invalid(format!("batch: {error}")))?,
        max_failures: request.max_failures.unwrap_or(defaults.max_failures),
        deadline_ms: request.deadline_ms.unwrap_or(defaults.deadline_ms),
        auto_rollback: request.auto_rollback.unwrap_or(defaults.auto_rollback),
    };
    if options.deadline_ms < 1000 {
        return Err(Problem::invalid("the rollout deadline must be at least 1 s"));
    }
    Ok(options)
}
