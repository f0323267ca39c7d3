//! Finds the tasks and outboxes that make no progress, and says what an operator can do about them.

use longshore_api::{tasks, topics};
use longshore_state::{State, Task};
use longshore_wire::NodeId;
use longshore_wire::outbox::OutboxBacklog;
use longshore_wire::task::{NodeState, TaskState};

/// Why a running task, or its outbox, makes no progress.
pub fn of_task(state: &State, task: &Task, worker: Option<NodeState>, now_ms: u64) -> Option<tasks::Blockage> {
    let Some(blockage) = state.flows().task_views().blockage(task, worker, now_ms) else {
        return of_outbox(state, task, now_ms);
    };
    Some(tasks::Blockage {
        cause: blockage.cause.to_string(),
        since: blockage.since_ms,
        intermittent: blockage.intermittent,
        advice: advice(state, task),
    })
}

/// Says what the operator can do about a blocked task, including how to skip the records of a topic that it reads.
fn advice(state: &State, task: &Task) -> String {
    let id = task.id.as_str();
    let mut advice =
        format!("the task resumes by itself once the cause is removed; `longshore task logs {id}` has details");
    if let Some((topic, group)) = consumed_topic(state, task) {
        advice += &format!(
            ". To skip its unread records instead, run `longshore topic commit {topic} {group} end`, or give an offset with `--partition`"
        );
    }
    advice
}

/// Finds a topic that the task's flow declares and reads, with its consumer group. A Troy source names its group after
/// the instance or the task.
fn consumed_topic<'a>(state: &'a State, task: &'a Task) -> Option<(&'a str, &'a str)> {
    let instance = state.flows().instances().get(&task.instance)?;
    let flow = state.flows().apps().get(&task.app)?.versions.get(&task.version)?.manifest.flows.get(&instance.flow)?;
    flow.topics.iter().find_map(|name| {
        let topic = state.topics().get(name)?;
        let group = [task.id.as_str(), &task.instance].into_iter().find(|group| topic.has_group(group))?;
        Some((name.as_str(), group))
    })
}

/// The backlogs on a task's worker for the topics that its flow declares. Tasks of one app share them.
pub fn outboxes<'a>(state: &'a State, task: &'a Task) -> impl Iterator<Item = &'a OutboxBacklog> {
    let backlogs = state.outboxes().on(task.node).iter();
    backlogs.filter(|backlog| backlog.app == task.app && state.flows().rights().declares_topic(task, &backlog.topic))
}

/// Why a task's outbox is blocked. As for other causes, only a running task counts as blocked.
pub(crate) fn of_outbox(state: &State, task: &Task, now_ms: u64) -> Option<tasks::Blockage> {
    let blockage = outboxes(state, task).find_map(|backlog| describe_outbox(state, task.node, backlog).blocked)?;
    let worker = state.nodes().node(task.node).map(|node| state.nodes().node_state(node));
    if state.flows().task_views().of(task, worker, now_ms).state != TaskState::Running {
        return None;
    }
    Some(tasks::Blockage { cause: format!("outbox: {}", blockage.cause), ..blockage })
}

pub fn describe_outbox(state: &State, node: NodeId, backlog: &OutboxBacklog) -> topics::OutboxBacklog {
    let blocked = backlog.blocked.as_ref().map(|blockage| tasks::Blockage {
        cause: blockage.cause.to_string(),
        since: blockage.since_ms,
        intermittent: blockage.intermittent,
        advice: format!(
            "the records stay on the worker, and are delivered once the cause is removed. To delete them instead, run `longshore data remove {} {}`",
            backlog.data_name(),
            state.nodes().node(node).map_or_else(|| node.to_string(), |node| node.short_id.to_string()),
        ),
    });
    let OutboxBacklog { records, bytes, oldest_ms: oldest, .. } = *backlog;
    topics::OutboxBacklog { topic: backlog.topic.clone(), records, bytes, oldest, blocked }
}
