//! Waits for an instance: until its tasks are as wanted, or until its upgrade has ended. The cluster does the work; this only
//! watches.

use super::text;
use crate::error::{Exit, Failed};
use crate::output;
use longshore_api::instances::{self, Instance, InstanceState, Rollout, RolloutState};
use longshore_api::tasks::{Task, TaskState};
use longshore_api::{Client, Error};
use std::time::{Duration, Instant};

/// Time between two questions, and more for each task in the answer.
const POLL: Duration = Duration::from_millis(200);
const POLL_PER_TASK: Duration = Duration::from_micros(300);
/// A task that is not ready after so many restarts has failed, although its worker goes on trying.
const RESTARTS: u32 = 3;

/// The instance a moment later. While the control nodes elect a leader, it asks again.
pub(super) async fn next(client: &Client, instance: &Instance) -> anyhow::Result<Instance> {
    let start = Instant::now();
    loop {
        tokio::time::sleep(POLL + POLL_PER_TASK * u32::try_from(instance.tasks.len())?).await;
        let answer = client.call(instances::SHOW, [&instance.instance]).await;
        if !answer.as_ref().is_err_and(Error::is_temporary) || start.elapsed() > client.timeout() {
            return Ok(answer?);
        }
    }
}

/// Waits until all tasks are as the instance wants them, or have ended. Fails when one has failed.
pub(super) async fn settled(client: &Client, mut instance: Instance) -> anyhow::Result<Instance> {
    let (name, wanted, start) = (text(&instance.instance), instance.wanted, Instant::now());
    while let Some(missing) = missing(&instance) {
        if start.elapsed() > client.timeout() {
            check_failed(&instance)?;
            let why = format!("{name} is not {} yet: {missing}; see `longshore flow show {name}`", text(&wanted));
            return Err(Failed::new(Exit::TimedOut, why).into());
        }
        instance = next(client, &instance).await?;
        if instance.wanted != wanted {
            let why = format!("another command has changed {name}: it shall be {} now", text(&instance.wanted));
            return Err(Failed::new(Exit::Conflict, why).into());
        }
    }
    check_failed(&instance).map(|()| instance)
}

/// The first thing that is still waited for.
fn missing(instance: &Instance) -> Option<String> {
    let wanted = match instance.wanted {
        InstanceState::Paused => TaskState::Paused,
        InstanceState::Stopped => TaskState::Stopped,
        InstanceState::Running | InstanceState::Other => TaskState::Running,
    };
    let is_open = |task: &&Task| {
        let counts = task.assigned || wanted == TaskState::Stopped;
        let is_settled = if awaits_tick(task) { wanted == TaskState::Running } else { task.state.is_final() };
        counts && task.state != wanted && !is_settled && !has_failed(task)
    };
    let reason =
        instance.reason.as_deref().filter(|reason| wanted != TaskState::Paused || !reason.contains("no worker"));
    reason.map(output::plain).or_else(|| instance.tasks.iter().find(is_open).map(describe))
}

/// Also after a failed run.
fn awaits_tick(task: &Task) -> bool {
    let has_next_run = task.schedule.as_ref().is_some_and(|schedule| schedule.next_run.is_some());
    task.state == TaskState::Scheduled || (task.state == TaskState::Failed && has_next_run)
}

fn has_failed(task: &Task) -> bool {
    let keeps_failing = task.restarts >= RESTARTS && (task.exit_code != Some(0) || task.health_reason.is_some());
    task.assigned
        && !awaits_tick(task)
        && (task.state == TaskState::Failed || (task.state == TaskState::Pending && keeps_failing))
}

fn check_failed(instance: &Instance) -> anyhow::Result<()> {
    let tasks = &instance.tasks;
    let failed: Vec<&Task> = tasks.iter().filter(|task| has_failed(task)).collect();
    let Some(first) = failed.first() else { return Ok(()) };
    let (count, all, task) = (failed.len(), tasks.len(), text(&first.task));
    let why = format!("{count} of {all} tasks have failed: {}; see `longshore task logs {task}`", describe(first));
    Err(Failed::new(Exit::Failed, why).into())
}

pub(super) fn describe(task: &Task) -> String {
    let reason = task.reason.as_ref().map(|reason| format!(" ({})", output::plain(reason))).unwrap_or_default();
    format!("task {} on '{}' is {}{reason}", text(&task.task), text(&task.node_name), text(&task.state))
}

/// Shows the progress of an upgrade until it has ended. Fails when it has failed, or cannot go on.
pub(super) async fn upgraded(client: &Client, mut instance: Instance) -> anyhow::Result<Instance> {
    let (name, id) = (text(&instance.instance), instance.upgrade.as_ref().map(|upgrade| upgrade.id));
    let (mut said, mut moved) = (String::new(), Instant::now());
    while let Some(upgrade) = instance.upgrade.as_ref().filter(|upgrade| upgrade.state == RolloutState::Running) {
        let line = progress(upgrade);
        if line != said {
            output::say(&format!("{name}: {line}"));
            (said, moved) = (line, Instant::now());
        }
        if instance.wanted == InstanceState::Paused || (upgrade.waits.is_some() && moved.elapsed() > client.timeout()) {
            let why = format!("the upgrade of {name} waits, and goes on by itself; see `longshore flow show {name}`");
            return Err(Failed::new(Exit::TimedOut, why).into());
        }
        let lost = format!("the upgrade goes on without this command; see `longshore flow show {name}`");
        instance = next(client, &instance).await.inspect_err(|_| output::say(&lost))?;
        if instance.upgrade.as_ref().map(|upgrade| upgrade.id) != id {
            return Err(Failed::new(Exit::Conflict, format!("another command has ended this upgrade of {name}")).into());
        }
    }
    let version = instance.version;
    let Some(upgrade) = &instance.upgrade else {
        output::say(&format!("{name} has version {version} already"));
        return Ok(instance);
    };
    if upgrade.state == RolloutState::Failed {
        let back = match upgrade.to < version {
            true => format!("upgrade {name} --to {version}"),
            false => format!("rollback {name}"),
        };
        let advice = format!(
            "`longshore task logs {name}` shows the output; `longshore flow {back}` returns to version {version}"
        );
        return Err(Failed::new(Exit::Failed, format!("{name}: {}. {advice}", progress(upgrade))).into());
    }
    output::say(&format!("{name}: {}", progress(upgrade)));
    Ok(instance)
}

/// An upgrade in one line.
pub(super) fn progress(upgrade: &Rollout) -> String {
    let Rollout { state, to, wave, ready, complete, tasks, away, failures, .. } = *upgrade;
    let mut line = match state {
        RolloutState::Running if upgrade.waits.is_some() => {
            format!("version {to} waits because {}", text(&upgrade.waits))
        }
        RolloutState::Running => format!("version {to}, wave {wave}"),
        RolloutState::Failed => format!("version {to} stopped in wave {wave}"),
        _ => format!("version {to} is rolled out"),
    };
    // The API counts complete tasks as ready.
    line += &format!(": {} of {tasks} tasks ready", ready.saturating_sub(complete));
    if complete != 0 {
        line += &format!(", {complete} complete");
    }
    if away != 0 && state != RolloutState::Failed {
        line += &format!(", {away} follow when their workers connect");
    }
    if failures != 0 {
        line += &format!(", {failures} failed ({})", text(&upgrade.reason));
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;
    use TaskState::{Complete, Failed, Running, Starting, Stopping};

    #[test]
    fn waiting_ends_when_tasks_are_ready_complete_or_failed() {
        let instance = |wanted, states: &[TaskState]| {
            let task = |state| Task { state, assigned: wanted != InstanceState::Stopped, ..Task::default() };
            Instance { wanted, tasks: states.iter().copied().map(task).collect(), ..Instance::default() }
        };
        let ends = |instance: Instance| missing(&instance).is_none().then(|| check_failed(&instance).is_ok());
        assert_eq!(ends(instance(InstanceState::Running, &[Running, Complete])), Some(true));
        assert_eq!(ends(instance(InstanceState::Running, &[Running, Failed])), Some(false));
        assert_eq!(ends(instance(InstanceState::Running, &[Running, Starting])), None);
        assert_eq!(ends(instance(InstanceState::Stopped, &[Stopping])), None);
        assert_eq!(ends(instance(InstanceState::Stopped, &[Failed])), Some(true));
        let reason = Some("no worker fits".to_owned());
        assert_eq!(ends(Instance { reason, ..instance(InstanceState::Running, &[]) }), None);
    }
}
