//! Fits the default quotas to the memory and the disk of the smallest voter.

use super::LeaderContext;
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::peer::NodeHealth;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The delay before the voters are asked again, if one did not answer.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How often the voters are asked, unless one is new or has restarted.
const FIT_INTERVAL: Duration = Duration::from_secs(60);

/// Runs the leader loop.
pub(super) async fn run(mut leader: LeaderContext) {
    let (mut last_fitted, mut fitted_at) = (None, Instant::now());
    loop {
        let tenure = leader.next_pass().await;
        let group = &leader.group;
        let generation = |voter| group.state().nodes().node(voter).map(|node| node.generation);
        let voters = Vec::from_iter(group.status().voters.into_iter().map(|voter| (voter, generation(voter))));
        let inputs = Some((tenure.term, voters.clone()));
        if group.state().level() < SAFE_DEFAULTS || (last_fitted == inputs && fitted_at.elapsed() < FIT_INTERVAL) {
            continue;
        }
        let health = group.health_of_all().await;
        // `None` is the least, so a silent voter cannot raise the quotas.
        let least =
            |of: fn(&NodeHealth) -> Option<u64>| voters.iter().map(|(voter, _)| of(health.get(voter)?)).min()?;
        let Some((memory, free_disk)) = least(NodeHealth::memory_capacity).zip(least(|health| health.disk_free)) else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        let update = group.state().default_quotas_update(memory, free_disk);
        match update {
            None => (last_fitted, fitted_at) = (inputs, Instant::now()),
            Some(command) => {
                if let Err(failure) = tenure.propose_one(group, command).await {
                    tracing::debug!(%failure, "failed to fit the default quotas; retrying");
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}
