//! Arguments of `longshore task`.

use super::Reading;
use clap::{Args, Subcommand};

/// `longshore task`
#[derive(Debug, Subcommand)]
pub(crate) enum Task {
    /// List tasks
    List {
        /// Only tasks of this instance
        #[arg(long)]
        instance: Option<String>,
        /// Only tasks on this node
        #[arg(long)]
        node: Option<String>,
        #[command(flatten)]
        reading: Reading,
    },
    /// Show one task
    Show {
        /// The task, for example counter-2
        task: String,
        #[command(flatten)]
        reading: Reading,
    },
    /// Replace the process of a task, or start again a task that has ended
    Restart {
        /// The task, for example counter-2
        task: String,
    },
    /// Stop one task until `task restart`. Its partitions go to the other tasks
    Stop {
        /// The task, for example counter-2
        task: String,
    },
    /// Print the output of a task
    Logs(Logs),
}

/// `longshore task logs`
#[derive(Debug, Args)]
pub(crate) struct Logs {
    /// The task, for example counter-2
    pub(crate) task: String,
    /// Keep printing new output until the task ends
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Show only the last N lines
    #[arg(long, value_name = "N")]
    pub(crate) tail: Option<u64>,
}
