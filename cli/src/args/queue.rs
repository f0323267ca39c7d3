//! Arguments of `longshore queue`, and of the commands that add to the queue.

use super::{ReadOptions, parse_duration};
use clap::{Args, Subcommand};
use std::time::Duration;

/// The options with which `exec` and `file send` wait for workers that are not connected.
#[derive(Debug, Args)]
pub struct QueueOptions {
    /// Store it in the cluster until each worker is connected, and print its id for `longshore queue show`
    #[arg(long)]
    pub queue: bool,
    /// How long it waits in the queue, at most 365d [default: 7d]
    #[arg(long, requires = "queue", value_parser = parse_duration, value_name = "DURATION")]
    pub expires: Option<Duration>,
    /// With --queue, go in waves of --batch, and do not start on further workers when more than this many have failed
    #[arg(long, requires = "queue", value_name = "N")]
    pub max_failures: Option<usize>,
}

/// The subcommands of `longshore queue`.
#[derive(Debug, Subcommand)]
pub enum Queue {
    /// List the queue's entries, including finished ones
    List(ReadOptions),
    /// Show an entry's state and output on each worker
    Show {
        /// Id of the entry
        id: String,
        /// Wait for all workers, and print and exit as `exec` does. There is no time limit unless --timeout is given
        #[arg(long, conflicts_with = "local")]
        wait: bool,
        #[command(flatten)]
        reading: ReadOptions,
    },
    /// Cancel an entry on the workers where it has not started
    Cancel {
        /// Id of the entry
        id: String,
        /// Also stop a command or file transfer that has started
        #[arg(long)]
        force: bool,
    },
}
