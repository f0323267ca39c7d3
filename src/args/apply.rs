//! Arguments of `longshore apply`.

use super::flow::Waves;
use clap::Args;
use std::path::PathBuf;

/// `longshore apply`
#[derive(Debug, Default, Args)]
pub(crate) struct Apply {
    /// The file, or a directory that holds it
    #[arg(short, long, value_name = "FILE")]
    pub(crate) file: PathBuf,
    /// Print the difference, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Stop the instances that this file's name has applied and that it no longer lists. Data and topics stay
    #[arg(long)]
    pub(crate) prune: bool,
    #[command(flatten)]
    pub(crate) waves: Waves,
}
