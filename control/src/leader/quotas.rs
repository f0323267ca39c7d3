//! Fits the default quotas to the memory of the smallest voter.

use super::LeaderContext;
use longshore_wire::level::SAFE_DEFAULTS;
use std::time::Duration;
use tokio::time::sleep;

/// The delay before the voters are asked again, if one did not answer.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Runs the leader loop. A node measures its memory once, so the voters are asked only when one is new or has restarted.
pub(super) async fn run(mut leader: LeaderContext) {
    let mut last_fitted = None;
    loop {
        let tenure = leader.next_pass().await;
        let group = &leader.group;
        let generation = |voter| group.state().nodes().node(voter).map(|node| node.generation);
        let voters = Vec::from_iter(group.status().voters.into_iter().map(|voter| (voter, generation(voter))));
        let inputs = Some((tenure.term, voters.clone()));
        if group.state().level() < SAFE_DEFAULTS || last_fitted == inputs {
            continue;
        }
        let health = group.health_of_all().await;
        // `None` is the least, so a silent voter cannot raise the quotas.
        let capacity = voters.iter().map(|(voter, _)| health.get(voter)?.memory_capacity()).min().flatten();
        let Some(capacity) = capacity else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        let update = group.state().default_quotas_update(capacity);
        match update {
            None => last_fitted = inputs,
            Some(command) => {
                if let Err(failure) = tenure.propose_one(group, command).await {
                    tracing::debug!(%failure, "failed to fit the default quotas; retrying");
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}
