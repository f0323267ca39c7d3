//! Follows each service of a Compose project within its case, so that an open alert for one hides no other.

use super::{RESOLVE_DELAY_MS, Timers};
use longshore_state::{CaseId, MAX_CASES_PER_COMMAND, OpenProblems, ProblemCommand};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// The services that are down, or were within [`RESOLVE_DELAY_MS`], each with the time at which it was last seen.
#[derive(Debug, Default)]
pub(super) struct DownServices(HashMap<(CaseId, String), (Timers, u64)>);

impl DownServices {
    /// Returns for how long the service has been down.
    pub(super) fn record(&mut self, case: &CaseId, service: &str, now_ms: u64) -> u64 {
        let (timers, seen_ms) = self.0.entry((case.clone(), service.to_owned())).or_insert((Timers::new(now_ms), 0));
        *seen_ms = now_ms;
        timers.record_presence(now_ms)
    }

    /// Forgets the services that have recovered in a case that is still present, so that their next failure is announced.
    pub(super) fn forget_recovered(
        &mut self,
        open: &OpenProblems,
        is_present: impl Fn(&CaseId) -> bool,
        now_ms: u64,
    ) -> Vec<ProblemCommand> {
        self.0.retain(|(case, _), (timers, seen_ms)| {
            timers.record_absence_unless_seen(now_ms);
            now_ms - *seen_ms < RESOLVE_DELAY_MS || (open.contains(case) && !is_present(case))
        });
        let mut recovered = BTreeMap::<_, Vec<_>>::new();
        for (case, stored) in open.iter().filter(|(case, it)| !it.facts.services.is_empty() && is_present(case)) {
            let gone = stored.facts.services.iter().filter(|it| !self.0.contains_key(&(case.clone(), (*it).clone())));
            recovered.entry(&case.0).or_default().extend(gone.map(|service| (case.1, service.clone())));
        }
        recovered.retain(|_, services| !services.is_empty());
        let commands = recovered.into_iter().map(|(problem, mut services)| {
            // The next scan takes the rest.
            services.truncate(MAX_CASES_PER_COMMAND);
            ProblemCommand::ForgetServices { problem: Arc::clone(problem), services }
        });
        commands.collect()
    }
}
