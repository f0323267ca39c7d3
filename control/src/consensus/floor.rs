//! Raises a cluster of an older release to the [floor](FLOOR), below which this node serves nobody.

use super::Group;
use longshore_wire::level::{FLOOR, FLOOR_RELEASE};
use longshore_wire::{Code, Failure};
use std::time::Duration;
use tokio::time::timeout;

/// How long a request waits for the floor. That covers an election after the control nodes have started together.
const REQUEST_WAIT: Duration = Duration::from_secs(5);

impl Group {
    /// Waits briefly while the cluster is below the floor.
    ///
    /// # Errors
    /// `Unavailable` if it stays there.
    pub(crate) async fn wait_for_floor(&self) -> Result<(), Failure> {
        let _ = timeout(REQUEST_WAIT, self.changed().wait_for(|()| !self.is_below_floor())).await;
        if !self.is_below_floor() {
            return Ok(());
        }
        let message = format!(
            "the cluster has feature level {}, and this control node serves only from level {FLOOR}. The level rises as \
             soon as a majority of the control nodes runs {FLOOR_RELEASE} or later, so install this release on the others too",
            self.state().level()
        );
        Err(Failure::new(Code::Unavailable, message))
    }

    /// A node that has yet to join a cluster has no level.
    pub(crate) fn is_below_floor(&self) -> bool {
        let state = self.state();
        state.cluster().is_some() && state.level() < FLOOR
    }
}

/// Any control node does this, because the leader may still run the release of the floor, which would not.
pub(super) async fn raise(group: &Group) -> Result<(), Failure> {
    // A node that is catching up passes through the levels that the cluster once had.
    group.read_index().await?;
    let commands = group.state().floor_commands();
    if !commands.is_empty() {
        group.propose(commands).await?.into_iter().try_for_each(|outcome| outcome.map(drop))?;
        tracing::info!(level = FLOOR, "raised the cluster to the lowest feature level that this release serves");
    }
    Ok(())
}
