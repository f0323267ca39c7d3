//! Refuses to change a cluster that is too old for this release.

use crate::error::{CliError, Exit};
use longshore_api::{Client, cluster};
use longshore_wire::level::{FLOOR, FLOOR_RELEASE};

/// Returns the cluster's feature level, or fails if it is below the floor.
pub(crate) async fn checked_level(client: &Client) -> anyhow::Result<u32> {
    let level = client.call(cluster::STATUS, []).await?.feature_level;
    if level >= FLOOR {
        return Ok(level);
    }
    let message = format!(
        "the cluster has feature level {level}, and this release needs {FLOOR}. Install its package on all control \
         nodes, or first upgrade to {FLOOR_RELEASE} with that release's command and unpin the level"
    );
    Err(CliError::new(Exit::Failed, message).into())
}
