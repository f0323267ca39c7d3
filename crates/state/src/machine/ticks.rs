//! Decides which commands end the validity of a scheduled instance's past ticks.

use super::State;
use crate::command::Command;
use crate::flows::Flows;
use crate::flows::record::DesiredInstanceState;
use crate::outcome::ApplyContext;
use longshore_wire::level::SAFE_CHANGES;

impl State {
    /// Invalidates an instance's past ticks if the command, which has succeeded, changes which ticks it runs. Nobody
    /// has claimed those ticks, so a new task would take the last one for a run that was missed during its move.
    pub(super) fn invalidate_past_ticks<'a>(&mut self, ctx: ApplyContext, before: &'a Flows, command: &'a Command) {
        let if_changed = |name: &'a String| self.flows.tick_rules_differ(before, name).then_some(name);
        let name = match command {
            _ if self.level() < SAFE_CHANGES => None,
            Command::SetInstance { instance, desired: DesiredInstanceState::Running } => {
                let was_paused =
                    before.instances.get(instance).is_some_and(|old| old.desired_state == DesiredInstanceState::Paused);
                was_paused.then_some(instance)
            }
            Command::RestartTask(task) => {
                before.task(task).filter(|task| task.stop.is_some()).map(|task| &task.instance)
            }
            Command::Upgrade { instance, .. } | Command::Promote { instance, .. } => if_changed(instance),
            Command::Update(update) => if_changed(&update.instance),
            Command::EndWave(result) => if_changed(&result.instance),
            _ => None,
        };
        if let Some(name) = name {
            self.flows.reject_ticks_before(name, ctx.now_ms);
        }
    }
}
