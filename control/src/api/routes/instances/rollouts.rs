//! The routes that start or continue a rollout: upgrade, update, restart, rollback and promote.

use super::archive::Target;
use super::release::empty_start;
use super::{describe_after_commit, parse_argument, parse_when_lost, placement_text};
use crate::api::views::changes;
use crate::api::views::instances::options;
use crate::api::views::read::parse_selector;
use crate::api::{Api, Context, views};
use crate::consensus::audit::mark_audited;
use longshore_api::instances::{self as api, InstancePlan, PromoteRollout, StartRollout, Undo, UpdateInstance};
use longshore_api::{Consent, Consents, Consistency, Danger};
use longshore_http::{Input, Problem};
use longshore_state::{
    ChangeKind, Command, Instance, Rollout, RolloutState, SecretRolloutKind, State, Update, UpgradeTarget,
    WindowChange, resolve_options,
};
use longshore_wire::{Code, Failure};

/// Starts a rollout to the requested app version, by default the newest.
pub(super) async fn upgrade(api: Api, input: Input<1, (), StartRollout>) -> Result<api::Instance, Problem> {
    let consents = input.consents();
    start_rollout(&api, &input.path[0], input.body, UpgradeTarget::Newest, consents).await
}

/// Starts a rollback. By default it uses the batch size of the last rollout.
pub(super) async fn rollback(api: Api, input: Input<1, (), StartRollout>) -> Result<api::Instance, Problem> {
    let consents = input.consents();
    let mut request = input.body;
    if request.archive.is_some() {
        return Err(Problem::invalid("archive: not allowed in a rollback"));
    }
    if request.auto_rollback == Some(true) {
        return Err(Problem::invalid("auto_rollback: a rollback cannot be rolled back automatically"));
    }
    request.auto_rollback = Some(false);
    if request.to.is_some() {
        // The cluster treats this as an upgrade, which would wait for the stored canary and window.
        request.canary.get_or_insert_default();
        request.now = true;
    } else if request.canary.as_ref().is_some_and(|canary| !canary.is_empty()) {
        return Err(Problem::invalid(
            "canary: a rollback has no canary; to try an earlier version on some workers first, upgrade to it",
        ));
    }
    start_rollout(&api, &input.path[0], request, UpgradeTarget::Previous, consents).await
}

/// Continues a rollout that has changed its first tasks (the canaries) and waits for an operator's approval.
pub(super) async fn promote(api: Api, input: Input<1, (), PromoteRollout>) -> Result<api::Instance, Problem> {
    let consents = input.consents().with(Consent::Force, input.body.force);
    let Input { path: [name], body: PromoteRollout { force, dry_run }, .. } = input;
    let state = api.read(Consistency::Linearizable).await?;
    let command = Command::Promote { instance: name.clone(), force };
    carry_out(&api, &state, Change { name: &name, command, dry_run, consents, danger: None }).await
}

/// Changes an instance's specification and rolls out the change.
pub(super) async fn update(api: Api, input: Input<1, (), UpdateInstance>) -> Result<api::Instance, Problem> {
    let consents = input.consents();
    let Input { path: [name], body: mut request, .. } = input;
    if request.rollout.to.is_some() {
        return Err(Problem::invalid("rollout.to: not allowed in an update; use `version` instead"));
    }
    if request.rollout.undo.is_some() {
        return Err(Problem::invalid("rollout.undo: allowed only in a rollback"));
    }
    let dry_run = request.dry_run || request.rollout.dry_run;
    let state = api.read(Consistency::Linearizable).await?;
    let app = state.flows().instances().find(&name)?.app.clone();
    let target = Target { app: &app, version: request.version, archive: request.rollout.archive.take(), dry_run };
    let (state, version) = target.resolve(state)?;
    request.version = version;
    let command = Command::Update(Box::new(parse_update(&state, state.flows().instances().find(&name)?, request)?));
    carry_out(&api, &state, Change { name: &name, command, dry_run, consents, danger: None }).await
}

/// Rolls out a specification that differs from the current one only in its number of restarts.
pub(super) async fn restart(api: Api, input: Input<1, (), StartRollout>) -> Result<api::Instance, Problem> {
    let consents = input.consents();
    let Input { path: [name], body: rollout, .. } = input;
    if rollout.to.is_some() || rollout.undo.is_some() || rollout.archive.is_some() {
        return Err(Problem::invalid("to, undo and archive are not allowed in a restart"));
    }
    let (dry_run, state) = (rollout.dry_run, api.read(Consistency::Linearizable).await?);
    let request = UpdateInstance { rollout, ..UpdateInstance::default() };
    let update = Update { restart: true, ..parse_update(&state, state.flows().instances().find(&name)?, request)? };
    let command = Command::Update(Box::new(update));
    carry_out(&api, &state, Change { name: &name, command, dry_run, consents, danger: None }).await
}

/// Validates a request to change an instance, and converts it to the `Update` that is committed.
fn parse_update(state: &State, instance: &Instance, request: UpdateInstance) -> Result<Update, Problem> {
    let window = match (request.window, request.no_window) {
        (Some(_), true) => return Err(Problem::invalid("send either window or no_window, not both")),
        (Some(window), false) => Some(WindowChange::Set(options::parse_window(window, instance.window.as_ref())?)),
        (None, no_window) => no_window.then_some(WindowChange::Remove),
    };
    let stored = request.rollout_options.map(options::parse_stored).transpose()?;
    let mut overrides = options::parse_overrides(&request.rollout)?;
    if overrides.canary.is_none() && running_rollout(instance).is_some_and(|rollout| rollout.pending_canary().is_some())
    {
        // A newly stored canary replaces that of the unpromoted rollout, as the other new options do.
        let new_canary = stored.as_ref().and_then(|stored| stored.canary.clone());
        overrides.canary = new_canary.filter(|canary| instance.rollout_defaults.canary.as_ref() != Some(canary));
    }
    let selector = request.selector.map(|text| parse_selector(&text)).transpose()?;
    Ok(Update {
        instance: instance.name.clone(),
        expected: request.expected_revision,
        version: request.version,
        args: request.args.into_iter().map(parse_argument).collect::<Result<_, _>>()?,
        unset_args: request.unset_args,
        on: request.on.map(placement_text),
        per: request.per,
        selector: selector.map(|selector| selector.to_string()),
        when_lost: parse_when_lost(request.when_lost)?,
        resets_when_lost: request.when_lost == Some(api::WhenLost::Auto),
        restart: false,
        managed_by: request.owner,
        options: resolve_options(
            state.flows(),
            instance,
            ChangeKind::Update(stored.as_ref()),
            &options::parse_given(&request.rollout)?,
        ),
        overrides,
        rollout_defaults: stored,
        window,
    })
}

/// Starts an upgrade or a rollback of the instance `name`. `to` is the target unless the request names a version.
async fn start_rollout(
    api: &Context,
    name: &str,
    mut request: StartRollout,
    to: UpgradeTarget,
    consents: Consents,
) -> Result<api::Instance, Problem> {
    let state = api.read(Consistency::Linearizable).await?;
    let app = state.flows().instances().find(name)?.app.clone();
    let target = Target { app: &app, version: request.to, archive: request.archive.take(), dry_run: request.dry_run };
    let (state, version) = target.resolve(state)?;
    let instance = state.flows().instances().find(name)?;
    let target = version.map_or(to, UpgradeTarget::Version);
    let (to, danger) = resolve_undo(instance, target, request.undo)?;
    let command = Command::Upgrade {
        instance: name.to_owned(),
        to,
        options: resolve_options(
            state.flows(),
            instance,
            ChangeKind::Upgrade(target),
            &options::parse_given(&request)?,
        ),
        overrides: options::parse_overrides(&request)?,
    };
    carry_out(api, &state, Change { name, command, dry_run: request.dry_run, consents, danger }).await
}

/// Decides whether a rollback concerns the specification or a secret. Returns the target, and the danger of that choice.
fn resolve_undo(
    instance: &Instance,
    to: UpgradeTarget,
    undo: Option<Undo>,
) -> Result<(UpgradeTarget, Option<Danger>), Problem> {
    let name = &instance.name;
    let last = instance.secret_rollout.as_ref().filter(|_| instance.rolls_back_secrets());
    match (to, undo, last.map(|last| last.last_of_secrets())) {
        (UpgradeTarget::Previous, Some(Undo::Version), _) => {
            // `Previous` may mean the secret, so the audit event gets the version by its number.
            let spec = instance.specification(instance.rollback_spec().unwrap_or(instance.spec()));
            Ok((UpgradeTarget::Version(spec.version), None))
        }
        (UpgradeTarget::Previous, Some(Undo::Secret), None) => {
            let message = format!(
                "the last change of '{name}' is not a new value of a secret; run `longshore secret put` with the value that you want"
            );
            Err(Failure::new(Code::Conflict, message).into())
        }
        (UpgradeTarget::Previous, None | Some(Undo::Secret), Some(last)) => {
            let secrets = Vec::from_iter(last.secrets.iter().map(String::as_str)).join(", ");
            let text = if last.kind == SecretRolloutKind::Rollback && last.rollout.state == RolloutState::Complete {
                Some(format!(
                    "'{name}' would return to the value of {secrets} that was rolled back before; to undo its version instead, add `--undo version`"
                ))
            } else {
                undo.is_none().then(|| format!("'{name}' would return to an older value of {secrets}, and keep version {}; say which change you mean with `--undo secret` or `--undo version`", instance.version))
            };
            Ok((to, text.map(|text| Danger::new(Consent::Force, text))))
        }
        (_, None, _) => Ok((to, None)),
        (_, Some(_), _) => Err(Problem::invalid("undo: expected `version` or `secret`, in a rollback without `to`")),
    }
}

/// Returns the instance's rollout of a specification, if it is running or waits for promotion after its canary tasks.
fn running_rollout(instance: &Instance) -> Option<&Rollout> {
    instance.rollout.as_ref().filter(|rollout| rollout.state == RolloutState::Running)
}

/// A command that changes the instance `name`, with what its request says about it.
struct Change<'a> {
    name: &'a str,
    command: Command,
    dry_run: bool,
    consents: Consents,
    /// A danger that the command does not show, because it comes from what the request leaves open.
    danger: Option<Danger>,
}

/// Plans a command, and commits it if the request accepts the plan's dangers. Returns the instance with that plan. A
/// dry run returns the instance as it would be right after the command.
async fn carry_out(api: &Context, state: &State, change: Change<'_>) -> Result<api::Instance, Problem> {
    let Change { name, command, dry_run, consents, danger } = change;
    if dry_run {
        mark_audited();
    }
    let (after, mut plan) = plan_for(state, name, &command)?;
    plan.dangers.extend(danger);
    if dry_run {
        let described = views::instances::instance(api, &after, after.flows().instances().find(name)?);
        return Ok(api::Instance { dry_run, plan: Some(plan), ..described });
    }
    consents.check(plan.dangers.clone())?;
    changes::commit(api, &command).await?;
    Ok(api::Instance { plan: Some(plan), ..describe_after_commit(api, name).await? })
}

/// Simulates a command. Returns the state after it, and its effect on the instance `name`.
fn plan_for(state: &State, name: &str, command: &Command) -> Result<(State, InstancePlan), Problem> {
    let (after, plans) = changes::plan(state, command)?;
    let instance = state.flows().instances().find(name)?;
    let unchanged = || InstancePlan {
        instance: name.to_owned(),
        from_version: instance.version,
        to_version: instance.version,
        unchanged: state.flows().placed_tasks(instance).count(),
        ..InstancePlan::default()
    };
    let mut plan = plans.into_iter().find(|plan| plan.instance == name).unwrap_or_else(unchanged);
    let abandoned = state.flows().abandoned_pins(after.flows().instances().find(name)?);
    plan.dangers.extend(abandoned.into_iter().map(|worker| empty_start(state, name, worker)));
    Ok((after, plan))
}
