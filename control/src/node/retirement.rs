//! Stops a control node for good that is a clone of a member, or whose cluster was restored without it. Otherwise two
//! Raft groups could share the workers, and run an exclusive task twice.

use crate::lifecycle::Lifecycle;
use crate::peers::Peers;
use longshore_storage::{DataDir, RETIRED_FILE};
use std::path::{Path, PathBuf};

/// Fails with the reason and the remedy if the directory's node is retired.
pub(super) fn check(dir: &DataDir) -> Result<(), String> {
    longshore_storage::retirement_reason(dir).map_or(Ok(()), |reason| Err(explain(dir.path(), &reason)))
}

/// Waits until the node must retire, and then stops it.
pub(super) async fn watch(dir: PathBuf, peers: Peers, lifecycle: Lifecycle) {
    let reason = peers.retired().await;
    if let Err(error) = longshore_storage::retire(&dir, peers.me().node, &reason) {
        tracing::error!(%error, "failed to mark the data directory; do not start this node again");
    }
    lifecycle.fail("Raft group", explain(&dir, &reason));
}

fn explain(dir: &Path, reason: &str) -> String {
    format!(
        "{reason}. Move {} aside, and start this node again, so that it joins as a new one. If this node has the right \
         data, stop the other one instead, and delete the file {}",
        dir.display(),
        dir.join(RETIRED_FILE).display()
    )
}
