//! Arguments of `longshore apply`.

use super::rollout::RolloutOptions;
use clap::Args;
use std::path::PathBuf;

/// The command-line arguments of `longshore apply`.
#[derive(Debug, Default, Args)]
pub(crate) struct Apply {
    /// File to apply, or the directory that contains it
    #[arg(short, long, value_name = "FILE")]
    pub(crate) file: PathBuf,
    /// Print the changes, and which tasks would restart, end and start, without applying them
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Stop instances that were applied under this file's name and are no longer listed. Data and topics are retained
    #[arg(long)]
    pub(crate) prune: bool,
    #[command(flatten)]
    pub(crate) waves: RolloutOptions,
}
