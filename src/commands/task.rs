//! `longshore task`: what runs on the workers.

pub(crate) mod logs;

use super::{Remote, items, node};
use crate::args::task::Task;
use crate::client::{Call, path};
use crate::output::{self, Table, cell};
use serde_json::{Value, json};
use std::collections::BTreeMap;

pub(crate) async fn task(remote: &Remote, args: Task) -> anyhow::Result<()> {
    match args {
        Task::List { instance, node, reading } => {
            let parameters = [("instance", instance.as_deref()), ("node", node.as_deref())];
            let tasks = remote.read("/v1/tasks", &parameters, reading).await?;
            remote.print(&tasks, |tasks| table(remote, items(tasks)))
        }
        Task::Show { task, reading } => {
            let task = remote.read(&path("/v1/tasks/{}", &[&task]), &[], reading).await?;
            remote.print(&task, node::details)
        }
        Task::Restart { task } => change(remote, &task, "restart", "restarting").await,
        Task::Stop { task } => change(remote, &task, "stop", "stopping").await,
        Task::Logs(args) => logs::logs(remote, &args).await,
    }
}

async fn change(remote: &Remote, task: &str, verb: &str, doing: &str) -> anyhow::Result<()> {
    let changed = remote.client.json(Call::post(path("/v1/tasks/{}/{}", &[task, verb]), &json!({}))).await?;
    remote.print(&changed, |_| {
        output::say(&format!("{doing} task {}", output::plain(task)));
        Ok(())
    })
}

/// The partitions of a task: `5 (0-3,9)`.
pub(super) fn partitions(task: &Value) -> String {
    let numbers: Vec<u64> = items(&task["partitions"]).iter().filter_map(Value::as_u64).collect();
    let ranges = numbers.chunk_by(|a, b| a + 1 == *b).map(|range| match range {
        [first, .., last] => format!("{first}-{last}"),
        single => single[0].to_string(),
    });
    if numbers.is_empty() {
        "-".to_owned()
    } else {
        format!("{} ({} in all)", ranges.collect::<Vec<_>>().join(","), numbers.len())
    }
}

/// The table of tasks. A reason is shown if there is one, because it explains why a task is not running.
pub(super) fn table(remote: &Remote, tasks: &[Value]) -> anyhow::Result<()> {
    let reason = if tasks.iter().any(|task| !reasons(task).is_empty()) { "REASON" } else { "(REASON)" };
    let held =
        if tasks.iter().all(|task| items(&task["partitions"]).is_empty()) { "(PARTITIONS)" } else { "PARTITIONS" };
    let names = ["TASK", "NODE", "STATE", "RESTARTS", "EXIT", "AGE", "VERSION", held, reason];
    let mut table = Table::new(&names, remote.wide());
    for task in tasks {
        let text = |name: &str| cell(&task[name]);
        let node = if task["node_name"].is_null() { text("node") } else { text("node_name") };
        let age = task["since"].as_u64().map_or_else(|| text("since"), output::age);
        table.row(vec![
            text("task"),
            node,
            state(task),
            text("restarts"),
            text("exit_code"),
            age,
            text("version"),
            partitions(task),
            cell(&reasons(task).join("; ")),
        ]);
    }
    table.print()
}

fn reasons(task: &Value) -> Vec<&str> {
    ["reason", "data_note"].iter().filter_map(|field| task[field].as_str()).collect()
}

/// The state. For a task that nobody can see now, also since when.
fn state(task: &Value) -> String {
    match task["since"].as_u64() {
        Some(since) if task["state"] == "unknown" => format!("unknown since {}", output::clock(since)),
        _ => cell(&task["state"]),
    }
}

/// How many tasks of an instance run, and what the others do: `3/5 running, 1 lost, 1 pending`.
pub(super) fn summary(instance: &Value) -> String {
    let tasks = items(&instance["tasks"]);
    let mut others: BTreeMap<String, usize> = BTreeMap::new();
    for task in tasks.iter().filter(|task| task["state"] != "running") {
        *others.entry(cell(&task["state"])).or_default() += 1;
    }
    let (running, mut all) = (tasks.len() - others.values().sum::<usize>(), tasks.len());
    let count = |name: &str| instance[name].as_u64().and_then(|count| usize::try_from(count).ok()).unwrap_or(0);
    *others.entry("complete".to_owned()).or_default() += count("completed");
    all += count("completed");
    if cell(&instance["on"]).starts_with("partitions") {
        others.insert("partitions without a worker".to_owned(), count("pending"));
    } else {
        others.insert("without a worker".to_owned(), count("pending"));
        all += count("pending");
    }
    others.retain(|_, count| *count > 0);
    let others: String = others.iter().map(|(state, count)| format!(", {count} {state}")).collect();
    format!("{running}/{all} running{others}")
}
