//! Describes blocked tasks, their backlog and their losses.

use super::outbox;
use longshore_api::instances::{BlockedTask, InstanceDelivery};
use longshore_api::tasks;
use longshore_state::{Instance, LossHistory, State, Task};
use longshore_wire::data::is_default;
use longshore_wire::delivery::Backlog;
use longshore_wire::task::NodeState;

/// The delivery of all tasks of an instance. Tasks on disconnected workers count only with their losses.
#[derive(Default)]
pub(super) struct Totals<'a> {
    /// The number of blocked tasks.
    pub(super) blocked: usize,
    /// The task that has been blocked for the longest time, and since when in Unix milliseconds.
    longest_blocked: Option<(&'a Task, u64)>,
    pub(super) backlog: Backlog,
    pub(super) losses: LossHistory,
}

impl<'a> Totals<'a> {
    pub(super) fn new(state: &'a State, instance: &Instance, now_ms: u64) -> Self {
        let mut totals = Self { losses: instance.losses_of_removed_tasks().clone(), ..Self::default() };
        for task in state.flows().tasks_of_instance(&instance.name).filter(|task| may_have_data(state, task)) {
            let worker = state.nodes().node(task.node).map(|node| state.nodes().node_state(node));
            if let Some(tasks::Blockage { since, .. }) = blockage(state, task, worker, now_ms) {
                totals.blocked += 1;
                if totals.longest_blocked.is_none_or(|(_, earliest)| since < earliest) {
                    totals.longest_blocked = Some((task, since));
                }
            }
            let Backlog { bytes, lag } = state.flows().backlog(task, worker, now_ms);
            totals.backlog.bytes = totals.backlog.bytes.saturating_add(bytes);
            totals.backlog.lag = totals.backlog.lag.saturating_add(lag);
            totals.losses.merge(&task.losses());
        }
        totals
    }

    /// Converts the totals to the API's type. Returns `None` if there is nothing to report.
    pub(super) fn describe(self, state: &State, now_ms: u64) -> Option<InstanceDelivery> {
        let Self { blocked, longest_blocked, backlog, losses } = self;
        if blocked == 0 && is_default(&backlog) && is_default(&losses) {
            return None;
        }
        let longest_blocked = longest_blocked.and_then(|(task, _)| {
            let worker = state.nodes().node(task.node).map(|node| state.nodes().node_state(node));
            Some(BlockedTask {
                task: task.id.to_string(),
                node: state.nodes().node_name(task.node),
                blocked: blockage(state, task, worker, now_ms)?,
            })
        });
        Some(InstanceDelivery {
            blocked,
            longest_blocked,
            backlog_bytes: backlog.bytes,
            lag: backlog.lag,
            dropped: losses.counts.dropped,
            invalid: losses.counts.invalid,
            last_dropped: losses.last_dropped_ms,
            drop_cause: losses.cause.map(|cause| cause.to_string()),
        })
    }
}

/// A cheap test that rules out most tasks.
pub(super) fn may_have_data(state: &State, task: &Task) -> bool {
    task.has_delivery_data() || !state.outboxes().on(task.node).is_empty()
}

/// Why a running task, or its outbox, makes no progress.
pub(super) fn blockage(state: &State, task: &Task, worker: Option<NodeState>, now_ms: u64) -> Option<tasks::Blockage> {
    let Some(blockage) = state.flows().blockage(task, worker, now_ms) else {
        return outbox::blockage(state, task, now_ms);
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
    let instance = state.flows().instance(&task.instance)?;
    let flow = state.flows().app(&task.app)?.versions.get(&task.version)?.manifest.flows.get(&instance.flow)?;
    flow.topics.iter().find_map(|name| {
        let topic = state.topics().get(name)?;
        let group = [task.id.as_str(), &task.instance].into_iter().find(|group| topic.has_group(group))?;
        Some((name.as_str(), group))
    })
}
