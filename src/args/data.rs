//! Arguments of `longshore data`.

use super::fleet::Picked;
use clap::{Args, Subcommand};

/// `longshore data`
#[derive(Debug, Subcommand)]
pub(crate) enum Data {
    /// List the data directories on workers: size, last use, and whether a task uses them
    List {
        /// Only on the workers that this picks, for example `dc=eu`
        #[arg(long = "where", value_name = "SELECTOR", value_parser = crate::args::selector)]
        selector: Option<String>,
    },
    /// Delete an instance's data on workers at once, with its set-aside copies, and release its pins there
    Remove(Change),
    /// Bring back an instance's data that `app remove` has set aside
    Restore(Change),
}

/// Which data, on which workers.
#[derive(Debug, Args)]
pub(crate) struct Change {
    /// The instance, as `longshore data list` shows it
    pub(crate) instance: String,
    /// Names, node ids or short ids of workers
    #[arg(value_name = "NODE", required_unless_present_any = ["selector", "all"], conflicts_with_all = ["selector", "all"])]
    pub(crate) nodes: Vec<String>,
    #[command(flatten)]
    pub(crate) picked: Picked,
    /// The app, if several have had an instance of this name
    #[arg(long)]
    pub(crate) app: Option<String>,
    /// Only this set-aside copy
    #[arg(long, value_name = "ID")]
    pub(crate) copy: Option<u64>,
}
