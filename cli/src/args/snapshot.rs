//! Arguments of `longshore snapshot` and `longshore recover`.

use clap::{Args, Subcommand};
use std::path::PathBuf;

/// The subcommands of `longshore snapshot`.
#[derive(Debug, Subcommand)]
pub enum Snapshot {
    /// Save the cluster state to FILE and the app archives to FILE.archives
    Save {
        /// Output file, replaced if it exists. Protect it: it contains all keys and values
        file: PathBuf,
        /// Save only the state, without the app archives
        #[arg(long)]
        no_archives: bool,
    },
    /// Verify that a snapshot and its archives are complete, and show a summary
    Verify {
        /// Path of the snapshot file
        file: PathBuf,
    },
    /// Restore a snapshot and its archives into the data directory of a new cluster's first control node
    Restore(Restore),
}

/// The command-line arguments of `longshore snapshot restore`.
#[derive(Debug, Args)]
pub struct Restore {
    /// Path of the snapshot file
    pub file: PathBuf,
    #[command(flatten)]
    pub node: StoppedNode,
    /// Restore even if the node's secret cannot decrypt the snapshot's secrets and webhooks, or files of its topics are missing
    #[arg(long)]
    pub force: bool,
}

/// The command-line arguments of `longshore recover`.
#[derive(Debug, Args)]
pub struct Recover {
    #[command(flatten)]
    pub node: StoppedNode,
    /// Perform the recovery, discarding writes that only the lost nodes had stored. Without this flag, nothing is
    /// changed
    #[arg(long)]
    pub accept_lost_writes: bool,
}

/// The options that select the stopped control node whose data a command works on.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct StoppedNode {
    /// The control node's configuration file, which names its data directory
    #[arg(short = 'c', long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The control node's data directory, instead of --config (`node.data_dir`; on a node with both roles, its
    /// subdirectory `control`)
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
}
