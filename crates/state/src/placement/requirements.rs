//! What a worker must offer to get a task of an instance.

use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::nodes::record::Node;
use crate::nodes::selector::{LabelLookup, Selector};
use longshore_wire::Runtime;
use longshore_wire::resources::Resources;
use std::collections::BTreeMap;

/// The requirements that an instance places on a worker.
#[derive(Debug)]
pub(super) struct Requirements {
    pub(super) selector: Selector,
    /// The runtime that the worker must offer, such as `exec` or `docker`.
    pub(super) runtime: Runtime,
    /// The feature level that a worker needs. Under `--on all`, a worker below it gets a task that stays pending.
    /// Otherwise the worker is skipped.
    pub(super) level: u32,
    /// Under `data_from`, the app and the instance of which the worker must have a task.
    pub(super) source: Option<(String, String)>,
    /// The label of `--per`.
    pub(super) per: Option<String>,
    /// What a new task reserves.
    pub(super) reserve: Resources,
    /// The ports that no other task on the worker may serve.
    pub(super) ports: Vec<u16>,
    /// During a rollout, the selectors of other specifications that tasks may still have, by specification number.
    other_selectors: BTreeMap<u32, Selector>,
}

impl Requirements {
    pub(super) fn for_instance(state: &State, instance: &Instance) -> Option<Self> {
        if instance.desired_state == DesiredInstanceState::Stopped {
            return None;
        }
        let (app, flow) = state.flows.apps.flow_of(instance, instance.version)?;
        Some(Self {
            selector: Selector::parse_for_flow(&instance.selector).ok()?,
            runtime: app.manifest.runtime_of(flow).clone(),
            level: app.manifest.level(),
            source: state
                .flows
                .catalog()
                .data_source(instance, instance.version)
                .map(|it| (instance.app.clone(), it.to_owned())),
            per: instance.per.clone(),
            reserve: state.flows.capacity().new_task_reservation(instance),
            ports: state.flows.capacity().new_task_ports(instance),
            other_selectors: instance
                .specifications()
                .filter(|(_, spec)| {
                    instance.unfinished_rollout().is_some()
                        && (&spec.selector, &spec.per) != (&instance.selector, &instance.per)
                })
                .filter_map(|(number, spec)| Some((number, Selector::parse_for_flow(&spec.selector).ok()?)))
                .collect(),
        })
    }

    /// Whether a worker has the runtime, matches the selector, has the source, and is not draining.
    pub(super) fn are_met_by(&self, state: &State, node: &Node) -> bool {
        self.allow(node, &|name| node.label(name)) && node.has_runtime(&self.runtime) && self.has_source_on(state, node)
    }

    /// Whether the worker's record lets a task without a lease stay. Its runtime may be missing.
    pub(super) fn allow(&self, node: &Node, labels: &LabelLookup) -> bool {
        !node.is_draining()
            && self.selector.matches_with(node, node.state, labels)
            && node.runtimes.contains(&self.runtime)
    }

    pub(super) fn has_source_on(&self, state: &State, node: &Node) -> bool {
        self.source.as_ref().is_none_or(|(app, source)| state.flows.tasks.has_source_task(app, source, node))
    }

    /// Whether a task stays until a rollout wave (a batch of task updates) removes it, even though its worker does not
    /// meet the requirements.
    pub(super) fn is_left_to_rollout(&self, task: &Task, node: &Node) -> bool {
        let mut selectors =
            [task.spec(), task.running_spec()].into_iter().filter_map(|it| self.other_selectors.get(&it));
        !node.is_draining() && selectors.any(|selector| selector.matches(node, node.state))
    }
}
