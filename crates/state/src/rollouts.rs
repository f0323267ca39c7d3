//! Plans rollouts. This runs outside apply: on the node that serves a command or a dry run, and afterwards on the
//! leader. It commits explicit steps, so a change to these rules needs no feature level.
//!
//! ```text
//! request ─▶ target ─┐
//!                    ├─▶ view: each task's stage ─▶ planner: the next wave ─▶ plan_builder: steps ─▶ apply
//! leader's clock ────┘
//! ```
//!
//! Read `stage` and `planner` first. `request` and `options` decide what a command means, and `switch_policy` what a
//! worker may do by itself.

mod options;
mod plan_builder;
mod planner;
mod request;
mod stage;
mod switch_policy;
mod view;

pub(crate) use options::unused_options;
pub use options::{ChangeKind, resolve_options, unmatched_selectors};
pub use stage::Stage;
pub(crate) use switch_policy::uses_window;

use crate::command::Command;
use crate::flows::options::Canary;
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::rollout::RolloutState;
use crate::flows::rollout::{Rollout, RolloutSubject};
use crate::flows::tasks::Task;
use crate::gate::{Gate, Wait};
use crate::machine::State;
use crate::nodes::record::Node;
use crate::secrets::SecretCommand;
use crate::timers::Timers;
use longshore_wire::{Failure, NodeId};
use plan_builder::PlanBuilder;
use std::cell::LazyCell;
use std::collections::BTreeMap;
use view::RolloutView;

/// The rollouts of a state.
#[derive(Debug, Clone, Copy)]
pub struct Rollouts<'a> {
    state: &'a State,
}

impl State {
    pub const fn rollouts(&self) -> Rollouts<'_> {
        Rollouts { state: self }
    }
}

impl<'a> Rollouts<'a> {
    /// Returns the command to commit for an operator's request: with its first steps, if it concerns a rollout. If its
    /// outcome is `Reply::Stale`, plan again from a newer state.
    ///
    /// # Errors
    /// If the request is invalid, or one of its options cannot take effect.
    pub fn plan(self, request: Command) -> Result<Command, Failure> {
        let state = self.state;
        let plans = match &request {
            Command::Upgrade { instance, to, options, overrides } => {
                vec![PlanBuilder::plan(state, instance, |builder| request::upgrade(builder, *to, *options, overrides))?]
            }
            Command::Update(update) => {
                vec![PlanBuilder::plan(state, &update.instance, |builder| request::update(builder, update))?]
            }
            Command::Promote { instance, force } => {
                vec![PlanBuilder::plan(state, instance, |builder| request::promote(builder, *force))?]
            }
            Command::Secret(SecretCommand::Put { .. } | SecretCommand::Revoke { .. } | SecretCommand::Remove(_)) => {
                request::change_secret(state, &request)?
            }
            _ => return Ok(request),
        };
        Ok(Command::Planned { request: Some(Box::new(request)), plans })
    }

    /// The commands that advance the rollouts, and the tasks that have missed one.
    pub(crate) fn due_commands(self, timers: &mut Timers) -> Vec<Command> {
        let state = self.state;
        let active =
            state.flows.instances.iter().filter(|instance| instance.desired_state != DesiredInstanceState::Stopped);
        let plans = active.filter_map(|instance| PlanBuilder::plan_progress(state, instance, timers));
        plans.map(|plan| Command::Planned { request: None, plans: vec![plan] }).collect()
    }

    /// A task's stage in its instance's unfinished rollout of a specification. Only the leader sees deadlines pass.
    pub fn stage(self, task: &Task) -> Option<Stage> {
        let instance = self.state.flows.instances.get(&task.instance)?;
        let rollout = instance.unfinished_rollout()?;
        if !task.should_run() {
            return None;
        }
        let view = RolloutView::new(self.state, instance, RolloutSubject::Spec, Some(rollout));
        Some(view.stage(task, self.state.nodes().node(task.node)?, 0, &mut Timers::default()))
    }

    /// Whether a task tries the target of a rollout that has not been promoted.
    pub fn is_canary(self, task: &Task) -> bool {
        let Some(instance) = self.state.flows.instances.get(&task.instance) else { return false };
        instance.unfinished_rollout().is_some_and(|rollout| {
            rollout.pending_canary().is_some_and(|canary| *canary != Canary::Off)
                && task.spec() == rollout.spec()
                && task.turn_since(RolloutSubject::Spec, rollout.first_revision).is_some()
        })
    }

    /// For a rollout that awaits promotion: why its canaries do not show that its target works; `None` if they do.
    pub fn canary_problem(self, instance: &Instance, rollout: &Rollout) -> Option<String> {
        request::canary_problem(&self.state.flows, instance, rollout)
    }

    /// Why tasks wait for a wave that will not come by itself: that of the running rollout, or else of the catch-up.
    pub fn stall_reason(self, instance: &Instance, now_ms: u64) -> Option<String> {
        let flows = &self.state.flows;
        let running = instance.active_rollout(RolloutSubject::Spec);
        if let Some(halted) =
            flows.catch_ups().halted_rollout(instance, RolloutSubject::Spec).filter(|_| running.is_none())
        {
            flows.catch_ups().stragglers(instance).next()?;
            let reason = flows.failure_reason(halted).unwrap_or_else(|| "no reason was reported".to_owned());
            return Some(format!(
                "version {} has failed on more workers than `max_failures` allows: {reason}",
                halted.to
            ));
        }
        // A reboot or a short outage needs no operator.
        let deadline_ms =
            running.or(flows.catch_ups().missed_rollout(instance, RolloutSubject::Spec))?.options.deadline_ms;
        let lost = self.blocking_workers(instance);
        let overdue = lost.iter().find(|node| now_ms.saturating_sub(node.since_ms) >= deadline_ms)?;
        let more = if lost.len() > 1 { format!(" and {} more", lost.len() - 1) } else { String::new() };
        Some(format!(
            "the contact to '{}'{more} was lost during the switch, which may have failed; a higher `--max-failures` continues the rollout",
            overdue.name
        ))
    }

    /// Says why the tasks that have missed the last rollout do not catch up, if they do not.
    pub fn halted_catch_up(self, instance: &Instance, now_ms: u64) -> Option<String> {
        let has_waves =
            instance.rollout.as_ref().is_some_and(|it| it.state == RolloutState::Running && !it.awaits_promotion());
        if has_waves { None } else { self.stall_reason(instance, now_ms) }
    }

    /// Says that tasks wait for the next change because they differ from the restored state, if any do.
    pub fn kept_reason(self, instance: &Instance) -> Option<String> {
        let task = self.state.flows.catch_ups().kept_tasks(instance).next()?;
        let worker = self.state.nodes().node_name(task.node);
        Some(format!("tasks that have changed since the restored snapshot keep running, as on '{worker}'"))
    }

    /// The workers whose tasks only a closed gate keeps from their wave, each with what it waits for. Those that wait
    /// for a fault come last.
    pub fn waits(self, instance: &Instance) -> Vec<(NodeId, Wait)> {
        let state = self.state;
        if instance.desired_state != DesiredInstanceState::Running {
            return Vec::new();
        }
        let mut obstacles = BTreeMap::new();
        for subject in [RolloutSubject::Secrets, RolloutSubject::Spec]
            .into_iter()
            .filter(|subject| plan_builder::has_work(state, instance, *subject))
        {
            let view = RolloutView::new(state, instance, subject, instance.active_rollout(subject));
            obstacles.extend(planner::closed_gates(&view.input(&mut Timers::default())));
        }
        let gate = LazyCell::new(|| Gate::new(state));
        let waits = obstacles.into_iter().filter_map(|(worker, it)| Some((worker, gate.wait(&instance.name, it)?)));
        let mut waits = Vec::from_iter(waits);
        waits.sort_by_key(|(_, wait)| wait.is_for_fault());
        waits
    }

    /// The lost workers that leave the next wave no room.
    fn blocking_workers(self, instance: &Instance) -> Vec<&'a Node> {
        let state = self.state;
        let is_unjudged = |(task, node): (&Task, &Node)| {
            !node.takes_changes() && task.turn_since(RolloutSubject::Spec, 0).is_some_and(|turn| turn.result.is_none())
        };
        if !state.flows.placed_tasks(instance).any(is_unjudged) {
            return Vec::new();
        }
        let view =
            RolloutView::new(state, instance, RolloutSubject::Spec, instance.active_rollout(RolloutSubject::Spec));
        let input = view.input(&mut Timers::default());
        let is_blocked = planner::waits_for_lost_workers(&input);
        planner::lost_workers(&input).filter(|_| is_blocked).filter_map(|worker| state.nodes().node(worker)).collect()
    }

    /// Whether every connected worker has staged the running rollout's target, and waits for the window to open.
    pub fn is_waiting_for_window(self, instance: &Instance) -> bool {
        let Some(rollout) = instance.running_rollout().filter(|rollout| instance.uses_window(rollout)) else {
            return false;
        };
        let view = RolloutView::new(self.state, instance, RolloutSubject::Spec, Some(rollout));
        planner::waits_for_window(&view.input(&mut Timers::default()))
    }
}
