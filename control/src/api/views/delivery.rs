//! Describes blocked tasks, their backlog and their losses.

use longshore_api::instances::{BlockedTask, InstanceDelivery};
use longshore_api::tasks;
use longshore_problems::blockage;
use longshore_state::{Instance, LossHistory, State, Task};
use longshore_wire::data::is_default;
use longshore_wire::delivery::Backlog;

/// The delivery of all tasks of an instance. Tasks on disconnected workers count only with their losses.
#[derive(Default)]
pub(crate) struct Totals<'a> {
    /// The number of blocked tasks.
    pub(crate) blocked: usize,
    /// The task that has been blocked for the longest time, and since when in Unix milliseconds.
    longest_blocked: Option<(&'a Task, u64)>,
    pub(crate) backlog: Backlog,
    pub(crate) losses: LossHistory,
}

impl<'a> Totals<'a> {
    pub(crate) fn new(state: &'a State, instance: &Instance, now_ms: u64) -> Self {
        let mut totals = Self { losses: instance.losses_of_removed_tasks().clone(), ..Self::default() };
        for task in state.flows().tasks().of_instance(&instance.name).filter(|task| may_have_data(state, task)) {
            let worker = state.nodes().node(task.node).map(|node| state.nodes().node_state(node));
            if let Some(tasks::Blockage { since, .. }) = blockage::of_task(state, task, worker, now_ms) {
                totals.blocked += 1;
                if totals.longest_blocked.is_none_or(|(_, earliest)| since < earliest) {
                    totals.longest_blocked = Some((task, since));
                }
            }
            let Backlog { bytes, lag } = state.flows().task_views().backlog(task, worker, now_ms);
            totals.backlog.bytes = totals.backlog.bytes.saturating_add(bytes);
            totals.backlog.lag = totals.backlog.lag.saturating_add(lag);
            totals.losses.merge(&task.losses());
        }
        totals
    }

    /// Converts the totals to the API's type. Returns `None` if there is nothing to report.
    pub(crate) fn describe(self, state: &State, now_ms: u64) -> Option<InstanceDelivery> {
        let Self { blocked, longest_blocked, backlog, losses } = self;
        if blocked == 0 && is_default(&backlog) && is_default(&losses) {
            return None;
        }
        let longest_blocked = longest_blocked.and_then(|(task, _)| {
            let worker = state.nodes().node(task.node).map(|node| state.nodes().node_state(node));
            Some(BlockedTask {
                task: task.id.to_string(),
                node: state.nodes().node_name(task.node),
                blocked: blockage::of_task(state, task, worker, now_ms)?,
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
pub(crate) fn may_have_data(state: &State, task: &Task) -> bool {
    task.has_delivery_data() || !state.outboxes().on(task.node).is_empty()
}
