//! Applies the plans of rollouts, all or none.

use super::State;
use crate::command::Command;
use crate::flows::rollout::RolloutPlan;
use crate::outcome::{ApplyContext, Outcome, Reply};

impl State {
    pub(super) fn apply_plans(
        &mut self,
        ctx: ApplyContext,
        request: Option<&Command>,
        plans: &[RolloutPlan],
    ) -> Outcome {
        if !plans.iter().all(|plan| self.flows.instances.is_plan_current(plan) && !self.has_rebooted_since(plan)) {
            return Ok(Reply::Stale);
        }
        let before = self.flows.clone();
        if let Some(secret @ Command::Secret(_)) = request {
            self.execute(ctx, secret)?;
        }
        for RolloutPlan { instance, steps, .. } in plans {
            if steps.iter().any(|step| self.flows.apply_step(ctx, instance, step).is_err()) {
                self.flows = before;
                return Ok(Reply::Stale);
            }
            self.flows.outdate_plans(ctx, instance);
            if self.flows.tick_rules_differ(&before, instance) {
                self.flows.reject_ticks_before(instance, ctx.now_ms);
            }
        }
        Ok(Reply::Done)
    }

    /// Whether a reboot of which a plan knows nothing has taken one of its instance's tasks down.
    fn has_rebooted_since(&self, plan: &RolloutPlan) -> bool {
        self.queue.reboots(self.nodes()).any(|(worker, target)| {
            target.clearance.as_ref().is_some_and(|clearance| clearance.revision > plan.based_on)
                && self.flows.tasks.at(&plan.instance, worker).is_some()
        })
    }
}
