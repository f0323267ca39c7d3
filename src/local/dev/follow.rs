//! The output of all tasks of an instance, each line after its node's name, until they have ended.

use crate::args::local::Dev;
use crate::client::{Call, Client, query};
use crate::commands::task::logs::{Layout, print};
use crate::commands::{flow, items};
use crate::error::Failed;
use crate::output;
use longshore_api::logs::{self, LogFollow, LogQuery};
use longshore_wire::task::TaskState;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

/// Time between two checks of the tasks.
const POLL: Duration = Duration::from_millis(200);

/// Prints output forever, or with `--once` until all tasks have ended.
pub(super) async fn follow(client: &Client, instance: &str, args: &Dev) -> anyhow::Result<()> {
    let follow = Some(if args.once { LogFollow::ToEnd } else { LogFollow::Forever });
    let logs =
        client.api().call(logs::INSTANCE, [instance]).query(&LogQuery { follow, ..LogQuery::default() }).send().await?;
    let (_, code) = tokio::try_join!(print(logs, Layout::Named), watch(client, instance, args))?;
    if code == 0 { Ok(()) } else { Err(Failed::with_code(code).into()) }
}

/// Says why tasks wait or have failed. With `--once` it returns their exit code.
async fn watch(client: &Client, instance: &str, args: &Dev) -> anyhow::Result<u8> {
    let mut messages = BTreeMap::new();
    loop {
        let tasks = client.json(Call::get(format!("/v1/tasks{}", query(&[("instance", Some(instance))])))).await?;
        for task in items(&tasks) {
            let has_trouble = matches!(flow::state(task), Some(TaskState::Pending | TaskState::Failed));
            let message = task["message"].as_str().filter(|_| has_trouble).unwrap_or_default();
            if messages.insert(node_name(task), message.to_owned()).unwrap_or_default() != message
                && !message.is_empty()
            {
                output::say(&format!("{}: {}", node_name(task), output::plain(message)));
            }
        }
        if !args.once && output::is_closed() {
            return Ok(0);
        }
        if args.once
            && let Some(code) = ended(items(&tasks), usize::from(args.workers))
        {
            return Ok(code);
        }
        tokio::time::sleep(POLL).await;
    }
}

/// The name of a task's node.
fn node_name(task: &Value) -> String {
    let name = if task["node_name"].is_null() { &task["node"] } else { &task["node_name"] };
    output::plain(&output::cell(name))
}

/// Once all tasks have ended, the first exit code that is not 0.
fn ended(tasks: &[Value], wanted: usize) -> Option<u8> {
    let over = |task: &Value| flow::state(task).is_some_and(TaskState::is_final);
    if tasks.len() < wanted || !tasks.iter().all(over) {
        return None;
    }
    Some(tasks.iter().map(exit_code).find(|code| *code != 0).unwrap_or_default())
}

/// A task that could not start has no exit code, and counts as failed.
fn exit_code(task: &Value) -> u8 {
    match task["exit_code"].as_u64() {
        Some(code) => u8::try_from(code).unwrap_or(u8::MAX),
        None => u8::from(flow::state(task) != Some(TaskState::Stopped)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_common_exit_code() {
        let task = |state: &str, code: Value| json!({"state": state, "exit_code": code});
        assert_eq!(ended(&[task("stopped", json!(0))], 2), None);
        assert_eq!(ended(&[task("stopped", json!(0)), task("running", Value::Null)], 2), None);
        assert_eq!(ended(&[task("stopped", json!(0)), task("failed", json!(3))], 2), Some(3));
        assert_eq!(ended(&[task("failed", Value::Null)], 1), Some(1));
        assert_eq!(ended(&[task("stopped", Value::Null)], 1), Some(0));
    }
}
