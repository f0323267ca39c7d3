//! Expires key leases that are not renewed in time.
//!
//! The state machine has no clock. It counts the renewals of each lease, and this loop measures how long the count has
//! been unchanged. A new leader adds the time that has certainly passed before it took over, so a lease may expire late
//! but never early.

use super::{LeaderContext, Tenure};
use longshore_state::{Command, Lease};
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of leases that one log entry revokes.
const MAX_LEASES_PER_ENTRY: usize = 256;

/// Runs the leader loop that revokes expired key leases.
pub(super) async fn run(mut leader: LeaderContext) {
    let mut timers = LeaseTimers::default();
    loop {
        let tenure = leader.next_pass().await;
        if timers.tenure != Some(tenure) {
            let state = leader.group.state();
            let spent = |lease: &Lease| Some(leader.spent_before_tenure(lease.renewed_ms?, lifetime(lease)));
            timers = LeaseTimers::resume(state.leases().map(|(lease, _)| (lease, spent(&lease).unwrap_or_default())));
            timers.tenure = Some(tenure);
        }
        revoke_expired(&leader, tenure, &mut timers).await;
    }
}

/// Commits the revocation of the leases that were not renewed in time.
async fn revoke_expired(LeaderContext { group, .. }: &LeaderContext, tenure: Tenure, timers: &mut LeaseTimers) {
    let state = group.state();
    let mut expired = timers.expired(state.leases().map(|(lease, _)| lease), Instant::now());
    drop(state);
    expired.truncate(MAX_LEASES_PER_ENTRY);
    if expired.is_empty() {
        return;
    }
    tracing::info!(leases = expired.len(), "key leases expired because they were not renewed in time");
    let revoke = |lease: Lease| Command::RevokeLease { lease: lease.id, renewals: Some(lease.renewals) };
    // A rejected command means that the lease was renewed in the meantime, or is already gone.
    if let Err(failure) = tenure.propose(group, expired.into_iter().map(revoke).collect()).await {
        tracing::warn!(%failure, "failed to commit lease expiry; retrying");
    }
}

/// Tracks the time since each lease was last renewed.
#[derive(Debug, Default)]
struct LeaseTimers {
    /// The tenure in which these times were measured.
    tenure: Option<Tenure>,
    /// For each lease id: its renewal count, and when it expires with that count.
    renewals: HashMap<u64, (u64, Instant)>,
}

const fn lifetime(lease: &Lease) -> Duration {
    Duration::from_millis(lease.ttl_ms)
}

impl LeaseTimers {
    /// Starts the timers of these leases, each with the part of its lifetime that has passed.
    fn resume(leases: impl Iterator<Item = (Lease, Duration)>) -> Self {
        let now = Instant::now();
        let timer =
            |(lease, spent): (Lease, _)| (lease.id, (lease.renewals, now + lifetime(&lease).saturating_sub(spent)));
        Self { tenure: None, renewals: leases.map(timer).collect() }
    }

    /// Updates the timers, and returns the expired leases, the most overdue first.
    fn expired(&mut self, leases: impl Iterator<Item = Lease>, now: Instant) -> Vec<Lease> {
        let mut seen = HashMap::with_capacity(self.renewals.len());
        let mut due = Vec::new();
        for lease in leases {
            let deadline = match self.renewals.get(&lease.id) {
                Some((renewals, deadline)) if *renewals == lease.renewals => *deadline,
                _ => now + lifetime(&lease),
            };
            seen.insert(lease.id, (lease.renewals, deadline));
            if now >= deadline {
                due.push((deadline, lease));
            }
        }
        self.renewals = seen;
        due.sort_by_key(|(deadline, lease)| (*deadline, lease.id));
        due.into_iter().map(|(_, lease)| lease).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a key-value lease that has been renewed `renewals` times.
    fn lease(id: u64, ttl_ms: u64, renewals: u64) -> Lease {
        Lease { id, ttl_ms, renewals, renewed_ms: None, worker: None }
    }

    #[test]
    fn lease_expires_unless_renewed_in_time() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut timers = LeaseTimers::default();
        let mut due = |leases: &[Lease], millis| timers.expired(leases.iter().copied(), at(millis));
        assert_eq!(due(&[lease(1, 1000, 0), lease(2, 2000, 0)], 0), []);
        assert_eq!(due(&[lease(1, 1000, 0), lease(2, 2000, 0)], 999), []);
        assert_eq!(due(&[lease(1, 1000, 1), lease(2, 2000, 0)], 1000), [], "renewed");
        assert_eq!(due(&[lease(1, 1000, 1), lease(2, 2000, 0)], 2000), [lease(1, 1000, 1), lease(2, 2000, 0)]);
        assert_eq!(
            due(&[lease(2, 2000, 0)], 2100),
            [lease(2, 2000, 0)],
            "an expired lease is returned until it is revoked"
        );
        assert_eq!(due(&[], 2200), []);
        assert_eq!(due(&[lease(2, 2000, 0)], 9000), [], "a newly observed lease gets its full TTL");
    }
}
