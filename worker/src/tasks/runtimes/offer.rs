//! Decides which runtimes a worker offers to the cluster, which takes away the tasks of any other.

use longshore_wire::Runtime;
use longshore_wire::task::TaskSpec;
use std::collections::BTreeMap;
use std::time::Duration;

/// For this long after its start, a worker keeps even its leased tasks without their runtime. Otherwise each reboot
/// would move them away from their data.
pub(crate) const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(120);
/// The default configuration allows these, so a machine that needs them for no task is not expected to have them.
const OPTIONAL_RUNTIMES: [Runtime; 2] = [Runtime::Troy, Runtime::Docker];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Offer {
    pub(crate) runtimes: Vec<Runtime>,
    /// The allowed runtimes that the machine lacks. One that is in `runtimes` too keeps its tasks without a lease.
    pub(crate) missing: Vec<Runtime>,
}

/// The runtimes of a worker's tasks, each with whether all of those tasks have a lease.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RuntimeUse(BTreeMap<Runtime, bool>);

impl RuntimeUse {
    pub(crate) fn new<'a>(specs: impl Iterator<Item = &'a TaskSpec>) -> Self {
        let mut runtimes = BTreeMap::new();
        for spec in specs {
            *runtimes.entry(spec.runtime.clone()).or_insert(true) &= spec.exclusive;
        }
        Self(runtimes)
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &Runtime> {
        self.0.keys()
    }
}

impl Offer {
    /// `allowed` has each runtime of `worker.runtimes`, with whether the machine has it.
    pub(crate) fn new<'a>(
        allowed: impl Iterator<Item = (&'a Runtime, bool)>,
        in_use: &RuntimeUse,
        uptime: Duration,
    ) -> Self {
        let mut offer = Self::default();
        for (name, is_present) in allowed {
            let are_all_leased = in_use.0.get(name).copied();
            if is_present || (are_all_leased.is_some() && uptime < STARTUP_GRACE_PERIOD) {
                offer.runtimes.push(name.clone());
                continue;
            }
            if are_all_leased == Some(false) {
                offer.runtimes.push(name.clone());
            }
            if are_all_leased.is_some() || !OPTIONAL_RUNTIMES.contains(name) {
                offer.missing.push(name.clone());
            }
        }
        offer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_runtime_is_offered_only_to_keep_its_tasks() {
        let in_use = RuntimeUse([("unleased".into(), false), ("leased".into(), true)].into());
        let allowed = [("present", true), ("unleased", false), ("leased", false), ("unused", false), ("docker", false)];
        let allowed = allowed.map(|(name, is_present)| (Runtime::from(name), is_present));
        let offer = |uptime| {
            let offer = Offer::new(allowed.iter().map(|(name, is_present)| (name, *is_present)), &in_use, uptime);
            [offer.runtimes, offer.missing].map(|list| Runtime::join(&list, " "))
        };
        assert_eq!(offer(Duration::ZERO), ["present unleased leased", "unused"]);
        assert_eq!(offer(STARTUP_GRACE_PERIOD), ["present unleased", "unleased leased unused"]);
    }
}
