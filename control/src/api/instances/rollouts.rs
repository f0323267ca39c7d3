//! The routes that start a rollout: upgrade, update and rollback.

use super::{argument, commit, describe, placement_text, when_lost};
use crate::api::read::selector;
use crate::api::{Api, Context};
use crate::clock::now_ms;
use crate::consensus::audit::mark_audited;
use longshore_api::Consistency;
use longshore_api::instances::{Instance, StartRollout, UpdateInstance};
use longshore_http::{Input, Problem};
use longshore_state::{Command, RolloutState, Target, Update, UpgradeOptions};

pub(super) async fn upgrade(api: Api, input: Input<1, (), StartRollout>) -> Result<Instance, Problem> {
    roll(&api, &input.path[0], input.body, Target::Newest).await
}

/// Starts a rollback. By default it uses the batch size of the last rollout.
pub(super) async fn rollback(api: Api, input: Input<1, (), StartRollout>) -> Result<Instance, Problem> {
    if input.body.auto_rollback == Some(true) {
        return Err(Problem::invalid("a rollback cannot be rolled back automatically"));
    }
    roll(&api, &input.path[0], input.body, Target::Back).await
}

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
        args: request.args.into_iter().map(argument).collect::<Result<_, _>>()?,
        unset_args: request.unset_args,
        on: request.on.map(placement_text),
        selector: request.selector.map(|text| selector(&text, &state).map(|parsed| parsed.to_string())).transpose()?,
        when_lost: request.when_lost.map(when_lost).transpose()?,
        owner: request.owner,
        options: options(request.rollout, running.map(|last| last.options).unwrap_or_default())?,
    };
    if request.dry_run {
        mark_audited();
        state.check_command(&Command::Update(Box::new(update.clone())))?;
        let state = state.dry_update(&update, now_ms())?;
        return Ok(Instance { dry_run: true, ..describe::instance(&api, &state, state.find_instance(&name)?) });
    }
    commit(&api, &name, Command::Update(Box::new(update))).await
}

async fn roll(api: &Context, instance: &str, request: StartRollout, to: Target) -> Result<Instance, Problem> {
    let state = api.read(Consistency::Linearizable).await?;
    let found = state.find_instance(instance)?;
    let to = request.to.map_or(to, Target::Version);
    let usual = match &found.rollout {
        Some(last) if last.state == RolloutState::Running && state.version_for(found, to) == Some(last.to) => {
            UpgradeOptions { auto_rollback: last.options.auto_rollback && to != Target::Back, ..last.options }
        }
        Some(last) if to == Target::Back => UpgradeOptions { batch: last.options.batch, ..UpgradeOptions::default() },
        _ => UpgradeOptions::default(),
    };
    let options = options(request, usual)?;
    commit(api, instance, Command::Upgrade { instance: instance.to_owned(), to, options }).await
}

/// Merges the options of a request with the defaults, and validates them.
fn options(request: StartRollout, usual: UpgradeOptions) -> Result<UpgradeOptions, Problem> {
    let batch = request.batch.map_or(Ok(usual.batch), |batch| batch.to_string().parse());
    let options = UpgradeOptions {
        batch: batch.map_err(|error| Problem::invalid(format!("batch: {error}")))?,
        max_failures: request.max_failures.unwrap_or(usual.max_failures),
        deadline_ms: request.deadline_ms.unwrap_or(usual.deadline_ms),
        auto_rollback: request.auto_rollback.unwrap_or(usual.auto_rollback),
    };
    if options.deadline_ms < 1000 {
        return Err(Problem::invalid("the deadline must be at least 1 s"));
    }
    Ok(options)
}
