//! Arguments of `longshore snapshot` and `longshore recover`.

use clap::{Args, Subcommand};
use std::path::PathBuf;

/// `longshore snapshot`
#[derive(Debug, Subcommand)]
pub(crate) enum Snapshot {
    /// Save the whole state of the cluster to FILE, and the archives of its apps to FILE.archives
    Save {
        /// The file; an existing one is replaced. Keep it safe: it contains all keys and values
        file: PathBuf,
        /// Save only the state
        #[arg(long)]
        no_archives: bool,
    },
    /// Check that a snapshot and its archives are complete, and show what is in it
    Verify {
        /// The snapshot
        file: PathBuf,
    },
    /// Create the data directory of a new cluster's first control node from a snapshot and its archives
    Restore(Restore),
}

/// `longshore snapshot restore`
#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// The snapshot
    pub(crate) file: PathBuf,
    /// The control node's new data directory (`node.data_dir`; on a node with both roles, its subfolder `control`)
    #[arg(long, value_name = "FOLDER")]
    pub(crate) data: PathBuf,
}

/// `longshore recover`
#[derive(Debug, Args)]
pub(crate) struct Recover {
    /// Data directory of the stopped control node (`node.data_dir`; on a node with both roles, its subfolder `control`)
    #[arg(long, value_name = "FOLDER")]
    pub(crate) data: PathBuf,
    /// Do it, and lose the writes that only the lost nodes had. Without this option, nothing is changed
    #[arg(long)]
    pub(crate) accept_lost_writes: bool,
}
