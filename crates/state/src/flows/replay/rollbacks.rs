//! Below feature level 12 a specification does not record its failure, so the rollouts remember an automatic rollback.

use crate::flows::record::Instance;
use crate::flows::replay::ReplayRules;
use crate::flows::rollout::{Rollout, RolloutState};
use longshore_wire::level::{CATCH_UP_WAVES, GATE};

impl Rollout {
    pub(crate) fn shows_auto_rollback(&self) -> bool {
        self.follows_auto_rollback || (self.state == RolloutState::Complete && self.undoes.is_some())
    }
}

impl ReplayRules<'_> {
    /// Passes that knowledge on to a rollout that only retries tasks.
    pub(crate) fn inherit_rollback(self, instance: &Instance, next: &mut Rollout) {
        next.follows_auto_rollback =
            next.is_retry && (CATCH_UP_WAVES..GATE).contains(&self.flows.level()) && instance.is_rolled_back();
    }
}
