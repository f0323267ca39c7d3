//! The output of all tasks of some instances, each line after its node's name, until they have ended.

use crate::args::local::Dev;
use crate::commands::task::logs::{Layout, print};
use crate::error::Failed;
use crate::legacy::has_no_eligible_worker;
use crate::output;
use futures_util::future::try_join_all;
use longshore_api::Client;
use longshore_api::instances::{self, Instance};
use longshore_api::logs::{self, LogFollow, LogQuery};
use longshore_api::tasks::{Task, TaskState};
use std::collections::BTreeMap;
use std::time::Duration;

/// Time between two checks of the tasks.
const POLL: Duration = Duration::from_millis(200);

/// Prints output forever, or with `--once` until all tasks have ended.
pub(super) async fn follow(client: &Client, instances: &[String], args: &Dev) -> anyhow::Result<()> {
    if instances.is_empty() && !args.once {
        return std::future::pending().await;
    }
    let layout = if instances.len() > 1 { Layout::Tasks } else { Layout::Named };
    let codes = try_join_all(instances.iter().map(|instance| follow_one(client, instance, layout, args))).await?;
    codes.into_iter().find(|code| *code != 0).map_or(Ok(()), |code| Err(Failed::with_code(code).into()))
}

async fn follow_one(client: &Client, instance: &str, layout: Layout, args: &Dev) -> anyhow::Result<u8> {
    let follow = Some(if args.once { LogFollow::ToEnd } else { LogFollow::Forever });
    let logs =
        client.call(logs::INSTANCE, [instance]).query(&LogQuery { follow, ..LogQuery::default() }).send().await?;
    let (_, code) = tokio::try_join!(print(logs, layout), watch(client, instance, layout, args))?;
    Ok(code)
}

/// Says why tasks wait or have failed. With `--once` it returns their exit code.
async fn watch(client: &Client, instance: &str, layout: Layout, args: &Dev) -> anyhow::Result<u8> {
    let mut messages = BTreeMap::new();
    loop {
        let current = client.call(instances::SHOW, [instance]).await?;
        let lacks_workers = has_no_eligible_worker(&current);
        let Instance { tasks, pending, reason, .. } = current;
        let unplaced = if lacks_workers { reason } else { None };
        if let Some(reason) = unplaced.as_ref().filter(|_| messages.insert(String::new(), String::new()).is_none()) {
            output::say(&format!("{instance} lacks workers: {}; see --workers", output::plain(reason)));
        }
        for task in &tasks {
            let has_trouble = matches!(task.state, TaskState::Pending | TaskState::Failed);
            let message = task.message.as_deref().filter(|_| has_trouble).unwrap_or_default();
            if messages.insert(node_name(task), message.to_owned()).unwrap_or_default() != message
                && !message.is_empty()
            {
                let name = if layout == Layout::Tasks { output::plain(&task.task) } else { node_name(task) };
                output::say(&format!("{name}: {}", output::plain(message)));
            }
        }
        if !args.once && output::is_closed() {
            return Ok(0);
        }
        // Work that no worker can take is not waited for, and is no success.
        if args.once
            && let Some(code) = ended(&tasks, tasks.len() + if unplaced.is_some() { 0 } else { pending })
        {
            return Ok(if code == 0 { u8::from(pending > 0 && args.workers > 0) } else { code });
        }
        tokio::time::sleep(POLL).await;
    }
}

/// The name of a task's node.
fn node_name(task: &Task) -> String {
    output::plain(task.node_name.as_ref().unwrap_or(&task.node))
}

/// Once all tasks have ended, the first exit code that is not 0.
fn ended(tasks: &[Task], wanted: usize) -> Option<u8> {
    if tasks.len() < wanted || !tasks.iter().all(|task| task.state.is_final()) {
        return None;
    }
    Some(tasks.iter().map(exit_code).find(|code| *code != 0).unwrap_or_default())
}

/// A task that could not start has no exit code, and counts as failed.
fn exit_code(task: &Task) -> u8 {
    match task.exit_code {
        Some(code) => u8::try_from(code).unwrap_or(u8::MAX),
        None => u8::from(task.state != TaskState::Stopped),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use TaskState::{Failed, Running, Stopped};

    #[test]
    fn the_common_exit_code() {
        let task = |state, exit_code| Task { state, exit_code, ..Task::default() };
        assert_eq!(ended(&[task(Stopped, Some(0))], 2), None);
        assert_eq!(ended(&[task(Stopped, Some(0)), task(Running, None)], 2), None);
        assert_eq!(ended(&[task(Stopped, Some(0)), task(Failed, Some(3))], 2), Some(3));
        assert_eq!(ended(&[task(Failed, None)], 1), Some(1));
        assert_eq!(ended(&[task(Stopped, None)], 1), Some(0));
    }
}
