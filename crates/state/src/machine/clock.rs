//! What the state records about the cluster's time.

use crate::incidents::{IncidentKey, IncidentKind};
use crate::machine::State;
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::time::format_time;
use longshore_wire::topic::EVENTS;
use std::sync::Arc;

/// A cluster that seems to have been off for longer than this may have started with a wrong clock.
pub const MAX_DOWNTIME_MS: u64 = 3 * 24 * 3600 * 1000;
/// For how long nothing is deleted by its age after a jump of the clock, so that an operator can correct it.
const DELETION_HOLD_MS: u64 = 24 * 3600 * 1000;

impl State {
    /// See [`Nodes::holds_deletions`](crate::nodes::Nodes::holds_deletions).
    pub(super) fn hold_deletions(&mut self, time_ms: u64, jump_ms: u64) -> Outcome {
        if let Some(cluster) = self.nodes_mut().cluster.as_mut().map(Arc::make_mut) {
            let earlier = cluster.deletion_hold.as_ref().map_or(u64::MAX, |hold| hold.start);
            let start = time_ms.saturating_sub(jump_ms / 2).min(earlier);
            cluster.deletion_hold = Some(start..time_ms.saturating_add(DELETION_HOLD_MS));
        }
        let detail = format!("From {} to {}", format_time(time_ms.saturating_sub(jump_ms)), format_time(time_ms));
        self.incidents.record(IncidentKey::new(IncidentKind::ClockJumped, "clock", None), Some(detail), time_ms);
        Ok(Reply::Done)
    }

    pub(super) fn release_deletions(&mut self) -> Outcome {
        if let Some(cluster) = &mut self.nodes_mut().cluster {
            Arc::make_mut(cluster).deletion_hold = None;
        }
        Ok(Reply::Done)
    }

    /// Holds deletions back if a snapshot seems so old that the machine which restores it may have a wrong clock.
    pub(super) fn check_clock_of_restore(&mut self, now_ms: u64) {
        let age_ms = self.topics.get(EVENTS).map_or(0, |events| now_ms.saturating_sub(events.last_append_ms()));
        if self.level() >= SAFE_DEFAULTS && age_ms > MAX_DOWNTIME_MS {
            // This cannot fail.
            let _ = self.hold_deletions(now_ms, age_ms);
        }
    }

    /// The value of `Lease::renewed_ms` for a grant or a renewal.
    pub(super) fn renewal_time(&self, ctx: ApplyContext) -> Option<u64> {
        (self.level() >= SAFE_DEFAULTS).then_some(ctx.now_ms)
    }
}
