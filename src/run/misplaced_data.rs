//! Stops a control node that is about to start empty although its data is one directory level away.

use longshore_cli::args::local::BootstrapMode;
use longshore_cli::error::CliError;
use longshore_config::Config;
use longshore_wire::{NodeId, Role};
use std::path::Path;

/// Fails if the control role has no data, and the parent of its directory or the subdirectory `control` holds a restored
/// snapshot that no node has started from. Before a bootstrap, any node in that subdirectory counts.
pub(super) fn check(config: &Config, bootstrap: Option<BootstrapMode>) -> Result<(), CliError> {
    let dir = config.role_data_dir(Role::Control);
    if dir.join("node-id").exists() || bootstrap == Some(BootstrapMode::Force) {
        return Ok(());
    }
    let child = dir.join(Role::Control.name());
    let restored = dir.parent().into_iter().chain([child.as_path()]).find(|other| holds_unused_restore(other));
    let message = match restored {
        Some(other) => format!(
            "a snapshot was restored into {}, but this control node uses {}, which has no data. Restore it again with \
             `longshore snapshot restore SNAPSHOT -c CONFIG`, or correct node.data_dir",
            other.display(),
            dir.display()
        ),
        None if bootstrap.is_some() && node_id(&child).is_some() => format!(
            "--bootstrap would create an empty cluster, although {} holds the data of a control node. Set node.data_dir to \
             that directory, or start once with --bootstrap=force",
            child.display()
        ),
        None => return Ok(()),
    };
    Err(CliError::usage(message))
}

fn holds_unused_restore(dir: &Path) -> bool {
    node_id(dir).is_some_and(|node| longshore_storage::is_restored(dir, node))
}

fn node_id(dir: &Path) -> Option<NodeId> {
    std::fs::read_to_string(dir.join("node-id")).ok()?.trim().parse().ok()
}
