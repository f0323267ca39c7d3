//! Arguments of `longshore apply`.

use super::rollout::RolloutFlags;
use clap::Args;
use std::path::PathBuf;

/// The command-line arguments of `longshore apply`.
#[derive(Debug, Default, Args)]
pub struct Apply {
    /// File to apply, or the directory that contains it
    #[arg(short, long, value_name = "FILE")]
    pub file: PathBuf,
    /// Print the changes, and which tasks would restart, end and start, without applying them
    #[arg(long)]
    pub dry_run: bool,
    /// Stop instances that were applied under this file's name and are no longer listed. Data and topics are retained
    #[arg(long)]
    pub prune: bool,
    /// Leave an instance alone if its change has already failed or was rolled back, apply the rest, and exit with 1
    #[arg(long)]
    pub no_retry: bool,
    /// Update these services, or all, to the images that their tags name now. Otherwise a new version keeps its images
    #[arg(long, value_name = "SERVICE", num_args = 0..)]
    pub pull: Option<Vec<String>>,
    /// Text to store with a new version, beside its git commit
    #[arg(long, value_name = "TEXT", value_parser = super::app::parse_note)]
    pub note: Option<String>,
    #[command(flatten)]
    pub waves: RolloutFlags,
}
