//! Expires key leases that are not renewed in time.
//!
//! The state machine has no clock. It counts the renewals of each lease, and this loop measures how long the count has
//! been unchanged. A new leader starts measuring when it takes over, so a lease may expire late but never early.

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
        // Leases cannot be renewed without a quorum or while this process is suspended, so restart all timers.
        if timers.tenure != Some(tenure) {
            timers = LeaseTimers { tenure: Some(tenure), ..LeaseTimers::default() };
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
    /// For each lease id: its renewal count, and when that count was first observed.
    renewals: HashMap<u64, (u64, Instant)>,
}

impl LeaseTimers {
    /// Updates the timers, and returns the expired leases, least recently renewed first.
    fn expired(&mut self, leases: impl Iterator<Item = Lease>, now: Instant) -> Vec<Lease> {
        let mut seen = HashMap::with_capacity(self.renewals.len());
        let mut due = Vec::new();
        for lease in leases {
            let since = match self.renewals.get(&lease.id) {
                Some((renewals, since)) if *renewals == lease.renewals => *since,
                _ => now,
            };
            seen.insert(lease.id, (lease.renewals, since));
            if now.duration_since(since) >= Duration::from_millis(lease.ttl_ms) {
                due.push((since, lease));
            }
        }
        self.renewals = seen;
        due.sort_by_key(|(since, lease)| (*since, lease.id));
        due.into_iter().map(|(_, lease)| lease).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a key-value lease that has been renewed `renewals` times.
    fn lease(id: u64, ttl_ms: u64, renewals: u64) -> Lease {
        Lease { id, ttl_ms, renewals, worker: None }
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
        assert_eq!(due(&[lease(1, 1000, 1), lease(2, 2000, 0)], 2000), [lease(2, 2000, 0), lease(1, 1000, 1)]);
        assert_eq!(
            due(&[lease(2, 2000, 0)], 2100),
            [lease(2, 2000, 0)],
            "an expired lease is returned until it is revoked"
        );
        assert_eq!(due(&[], 2200), []);
        assert_eq!(due(&[lease(2, 2000, 0)], 9000), [], "a newly observed lease gets its full TTL");
    }
}
