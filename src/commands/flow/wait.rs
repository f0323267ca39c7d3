//! Waits for an instance: until its tasks are as wanted, or until its upgrade has ended. The cluster does the work; this only
//! watches.

use super::{state, text};
use crate::client::{Call, Client, path};
use crate::commands::items;
use crate::error::{Exit, Failed};
use crate::output;
use longshore_wire::task::TaskState;
use serde_json::Value;
use std::time::{Duration, Instant};

/// Time between two questions, and more for each task in the answer.
const POLL: Duration = Duration::from_millis(200);
const POLL_PER_TASK: Duration = Duration::from_micros(300);
/// A task that is not ready after so many restarts has failed, although its worker goes on trying.
const RESTARTS: u64 = 3;

/// The instance a moment later. While the control nodes elect a leader, it asks again.
async fn next(client: &Client, instance: &Value) -> anyhow::Result<Value> {
    let start = Instant::now();
    loop {
        tokio::time::sleep(POLL + POLL_PER_TASK * u32::try_from(items(&instance["tasks"]).len())?).await;
        let answer = client.json(Call::get(path("/v1/instances/{}", &[&text(&instance["instance"])]))).await;
        let passes = |error: &anyhow::Error| error.downcast_ref::<Failed>().is_some_and(Failed::is_temporary);
        if !answer.as_ref().is_err_and(passes) || start.elapsed() > client.timeout() {
            return answer;
        }
    }
}

/// Waits until all tasks are as the instance wants them, or have ended. Fails when one has failed.
pub(super) async fn settled(client: &Client, mut instance: Value) -> anyhow::Result<Value> {
    let (name, wanted, start) = (text(&instance["instance"]), instance["wanted"].clone(), Instant::now());
    while let Some(missing) = missing(&instance) {
        if start.elapsed() > client.timeout() {
            check_failed(&instance)?;
            let why = format!("{name} is not {} yet: {missing}; see `longshore flow show {name}`", text(&wanted));
            return Err(Failed::new(Exit::TimedOut, why).into());
        }
        instance = next(client, &instance).await?;
        if instance["wanted"] != wanted {
            let why = format!("another command has changed {name}: it shall be {} now", text(&instance["wanted"]));
            return Err(Failed::new(Exit::Conflict, why).into());
        }
    }
    check_failed(&instance).map(|()| instance)
}

/// The first thing that is still waited for.
fn missing(instance: &Value) -> Option<String> {
    let is_open = |task: &&Value| {
        let counts = task["assigned"] == true || instance["wanted"] == "stopped";
        counts
            && task["state"] != instance["wanted"]
            && !state(task).is_some_and(TaskState::is_final)
            && !has_failed(task)
    };
    instance["reason"]
        .as_str()
        .filter(|reason| instance["wanted"] != "paused" || !reason.contains("no worker"))
        .map(output::plain)
        .or_else(|| items(&instance["tasks"]).iter().find(is_open).map(describe))
}

fn has_failed(task: &Value) -> bool {
    let keeps_failing = task["restarts"].as_u64() >= Some(RESTARTS) && task["exit_code"] != 0;
    task["assigned"] == true && (task["state"] == "failed" || (task["state"] == "pending" && keeps_failing))
}

fn check_failed(instance: &Value) -> anyhow::Result<()> {
    let tasks = items(&instance["tasks"]);
    let failed: Vec<&Value> = tasks.iter().filter(|task| has_failed(task)).collect();
    let Some(first) = failed.first() else { return Ok(()) };
    let (count, all, task) = (failed.len(), tasks.len(), text(&first["task"]));
    let why = format!("{count} of {all} tasks have failed: {}; see `longshore task logs {task}`", describe(first));
    Err(Failed::new(Exit::Failed, why).into())
}

fn describe(task: &Value) -> String {
    let reason = task["reason"].as_str().map(|reason| format!(" ({})", output::plain(reason))).unwrap_or_default();
    format!("task {} on '{}' is {}{reason}", text(&task["task"]), text(&task["node_name"]), text(&task["state"]))
}

/// Shows the progress of an upgrade until it has ended. Fails when it has failed, or cannot go on.
pub(super) async fn upgraded(client: &Client, mut instance: Value) -> anyhow::Result<Value> {
    let (name, id) = (text(&instance["instance"]), instance["upgrade"]["id"].clone());
    let (mut said, mut moved) = (String::new(), Instant::now());
    while instance["upgrade"]["state"] == "running" {
        let line = progress(&instance["upgrade"]);
        if line != said {
            output::say(&format!("{name}: {line}"));
            (said, moved) = (line, Instant::now());
        }
        if instance["wanted"] == "paused"
            || (instance["upgrade"]["waits"].is_string() && moved.elapsed() > client.timeout())
        {
            let why = format!("the upgrade of {name} waits, and goes on by itself; see `longshore flow show {name}`");
            return Err(Failed::new(Exit::TimedOut, why).into());
        }
        let lost = format!("the upgrade goes on without this command; see `longshore flow show {name}`");
        instance = next(client, &instance).await.inspect_err(|_| output::say(&lost))?;
        if instance["upgrade"]["id"] != id {
            return Err(Failed::new(Exit::Conflict, format!("another command has ended this upgrade of {name}")).into());
        }
    }
    let (upgrade, version) = (&instance["upgrade"], &instance["version"]);
    if upgrade["state"] == "failed" {
        let back = match upgrade["to"].as_u64() < version.as_u64() {
            true => format!("upgrade {name} --to {version}"),
            false => format!("rollback {name}"),
        };
        let advice = format!(
            "`longshore task logs {name}` shows the output; `longshore flow {back}` returns to version {version}"
        );
        return Err(Failed::new(Exit::Failed, format!("{name}: {}. {advice}", progress(upgrade))).into());
    }
    match upgrade.is_null() {
        true => output::say(&format!("{name} has version {version} already")),
        false => output::say(&format!("{name}: {}", progress(upgrade))),
    }
    Ok(instance)
}

/// An upgrade in one line.
pub(super) fn progress(upgrade: &Value) -> String {
    let state = upgrade["state"].as_str().unwrap_or_default();
    let [to, wave, ready, tasks, away, failures] =
        ["to", "wave", "ready", "tasks", "away", "failures"].map(|name| &upgrade[name]);
    let mut line = match state {
        "running" if upgrade["waits"].is_string() => format!("version {to} waits because {}", text(&upgrade["waits"])),
        "running" => format!("version {to}, wave {wave}"),
        "failed" => format!("version {to} stopped in wave {wave}"),
        _ => format!("version {to} is rolled out"),
    };
    // The API counts complete tasks as ready.
    let complete = upgrade["complete"].as_u64().unwrap_or_default();
    line += &format!(": {} of {tasks} tasks ready", ready.as_u64().unwrap_or_default().saturating_sub(complete));
    if complete != 0 {
        line += &format!(", {complete} complete");
    }
    if away != 0 && state != "failed" {
        line += &format!(", {away} follow when their workers connect");
    }
    if failures != 0 {
        line += &format!(", {failures} failed ({})", text(&upgrade["reason"]));
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn waiting_ends_when_tasks_are_ready_complete_or_failed() {
        let instance = |wanted: &str, states: &[&str]| {
            let tasks: Vec<Value> =
                states.iter().map(|state| json!({"state": state, "assigned": wanted != "stopped"})).collect();
            json!({"wanted": wanted, "tasks": tasks})
        };
        let ends = |instance: Value| missing(&instance).is_none().then(|| check_failed(&instance).is_ok());
        assert_eq!(ends(instance("running", &["running", "complete"])), Some(true));
        assert_eq!(ends(instance("running", &["running", "failed"])), Some(false));
        assert_eq!(ends(instance("running", &["running", "starting"])), None);
        assert_eq!(ends(instance("stopped", &["stopping"])), None);
        assert_eq!(ends(instance("stopped", &["failed"])), Some(true));
        assert_eq!(ends(json!({"wanted": "running", "tasks": [], "reason": "no worker fits"})), None);
    }
}
