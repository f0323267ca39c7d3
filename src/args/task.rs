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
    /// Print the output of a task, or of all tasks of an instance
    Logs(Logs),
}

/// `longshore task logs`
#[derive(Debug, Args)]
pub(crate) struct Logs {
    /// A task (counter-2) or an instance (counter); it may have ended
    #[arg(value_name = "TASK|INSTANCE")]
    pub(crate) name: String,
    /// Keep printing new output until the tasks have ended
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Show only the last N lines of each task
    #[arg(long, value_name = "N")]
    pub(crate) tail: Option<u64>,
    /// Show only run N: each start of a task's program is a run, counted from 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) run: Option<u32>,
    /// Only the instance's tasks on the workers that match this selector
    #[arg(long = "where", value_parser = super::selector, value_name = "SELECTOR")]
    pub(crate) selector: Option<String>,
    /// Show time and worker also when the output of one task goes to a pipe or a file
    #[arg(short, long)]
    pub(crate) timestamps: bool,
}
