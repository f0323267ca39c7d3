//! Prepares the topics of the app that `longshore dev` runs.

use longshore_api::topics::{self, NewTopic};
use longshore_api::{Client, apps, cluster};
use longshore_cli::output;
use longshore_wire::level;
use longshore_wire::topic::EVENTS;
use std::collections::BTreeSet;
use std::time::Instant;

/// Waits for a cluster of an earlier release to raise its feature level, which happens shortly after startup. A timeout is not an
/// error here, because the deploy then fails with the reason.
pub(super) async fn wait_for_level(client: &Client) -> anyhow::Result<()> {
    let start = Instant::now();
    loop {
        let status = client.call(cluster::STATUS, []).await?;
        if status.feature_level >= level::CURRENT || status.level_held || start.elapsed() > client.timeout() {
            return Ok(());
        }
        tokio::time::sleep(super::POLL_INTERVAL).await;
    }
}

/// Creates the missing topics that the app's flows declare, with the default settings.
pub(super) async fn create_declared(client: &Client, app: &str) -> anyhow::Result<()> {
    let flows = client.call(apps::SHOW, [app]).await?.flows;
    let declared: BTreeSet<String> = flows.into_values().flat_map(|flow| flow.topics).collect();
    for topic in declared.iter().filter(|topic| *topic != EVENTS) {
        client.call(topics::CREATE, [topic]).body(&NewTopic::default()).await?;
        output::message(&format!("Topic {topic} is ready."));
    }
    Ok(())
}
