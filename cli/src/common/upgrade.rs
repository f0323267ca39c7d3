//! Upgrades instances, and follows their rollouts.

use crate::args::rollout::RolloutFlags;
use crate::common::follow::follow;
use crate::common::options;
use crate::common::plan;
use crate::common::progress;
use crate::common::progress::has_failed;
use crate::common::progress::spec_rollout;
use crate::common::wait;
use crate::common::warnings;
use crate::error::{CliError, Exit};
use crate::output::{self};
use crate::output::{display_text, warn};
use longshore_api::Client;
use longshore_api::apps::Deployed;
use longshore_api::instances::{self, Instance, InstanceState, Rollout, StartRollout};
use longshore_api::tasks::TaskState;

/// Upgrades an instance to a version, by default the newest, and follows the rollout unless `--detach` is set.
pub(crate) async fn upgrade_instance(
    client: &Client,
    name: &str,
    to: Option<u32>,
    waves: &RolloutFlags,
) -> anyhow::Result<Instance> {
    let before = client.call(instances::SHOW, [name]).await?;
    let request = StartRollout { to, ..options::to_request(waves) };
    let instance = client.call(instances::UPGRADE, [name]).body(&request).await?;
    let rollout = spec_rollout(&instance).cloned();
    let is_current = rollout.is_none() && !waves.detach;
    if is_current {
        output::message(&format!("{} is already at version {}", display_text(&name), instance.version));
    }
    let instance = announce_and_follow(client, instance, rollout, (before.revision, waves)).await?;
    if is_current {
        wait::check_any_task_works(&instance)?;
    }
    Ok(instance)
}

/// Upgrades the instances of a newly deployed app one by one. After a failure, the remaining instances are skipped.
pub(crate) async fn upgrade_all(client: &Client, deployed: &Deployed, waves: &RolloutFlags) -> anyhow::Result<()> {
    let client = &options::consenting(client, waves.consents);
    let mut result = Ok(());
    let mut has_failed = false;
    for instance in upgradable_instances(client, &deployed.app).await? {
        let name = display_text(&instance.instance);
        // To name a version that has failed would ask for its retry. Unnamed, it is still the target: it is the newest.
        let is_retry = instance.specifications.iter().any(|spec| spec.version == deployed.version && spec.failed);
        let to = (!is_retry).then_some(deployed.version);
        if has_failed {
            output::message(&format!(
                "{name} stays at version {}, because the upgrade of another instance failed",
                instance.version
            ));
            warnings::print_outdated_secrets(&instance);
        } else if let Err(error) = upgrade_instance(client, &name, to, waves).await {
            // A rollout that is merely waiting must not block the upgrades of the other instances.
            has_failed = CliError::from_anyhow(&error).is_none_or(|failed| failed.exit_code() != Exit::TimedOut as u8);
            result = Err(error);
        }
    }
    result
}

/// Returns the instances that `app deploy --upgrade` upgrades, and says which ones it skips.
pub(crate) async fn upgradable_instances(client: &Client, app: &str) -> anyhow::Result<Vec<Instance>> {
    let mut instances = client.call(instances::LIST, []).await?;
    instances.retain(|instance| instance.app == app && instance.wanted != InstanceState::Stopped);
    if instances.is_empty() {
        output::message("the app has no instance to upgrade; start one with `longshore flow start`");
    }
    let (finished, upgradable): (Vec<_>, Vec<_>) = instances.into_iter().partition(is_finished_job);
    for instance in finished {
        let name = display_text(&instance.instance);
        output::message(&format!(
            "{name} is complete and was not upgraded; `longshore flow upgrade {name}` would run it again"
        ));
    }
    Ok(upgradable)
}

/// Whether all tasks are complete. After a failed upgrade, however, complete tasks may be servers that have exited.
fn is_finished_job(instance: &Instance) -> bool {
    let has_run = !instance.tasks.is_empty() || instance.completed != 0;
    has_run && !has_failed(instance) && instance.tasks.iter().all(|task| task.state == TaskState::Complete)
}

/// Follows a rollout unless `--detach` is set. Whatever the result, then warns about the tasks that are left behind.
/// `since` is the instance's revision before this command.
pub(crate) async fn announce_and_follow(
    client: &Client,
    mut instance: Instance,
    rollout: Option<Rollout>,
    (since, waves): (u64, &RolloutFlags),
) -> anyhow::Result<Instance> {
    let plan = instance.plan.take();
    plan.iter().for_each(plan::print_warnings);
    let mut result = Ok(());
    if let Some(rollout) = rollout {
        if rollout.state.is_in_progress() && progress::suspension(&instance).is_none() {
            output::message(&format!(
                "the {} is in progress, and continues even if this command exits; see `longshore flow show {}`",
                progress::noun(&rollout),
                display_text(&instance.instance)
            ));
        }
        if waves.detach {
            warn(warnings::describe_failing_tasks(&instance).as_deref());
        } else {
            result = follow(client, &mut instance, rollout, since).await;
        }
    }
    warnings::print_after_change(&instance);
    result.map(|()| Instance { plan, ..instance })
}
