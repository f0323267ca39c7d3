//! Arguments of `longshore local`.

use super::task::LogFilter;
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// The command-line arguments of `longshore local`.
#[derive(Debug, Args)]
pub struct Local {
    /// The worker's configuration file. By default, the running worker is found, or else /etc/longshore/worker.toml
    #[arg(short = 'c', long = "config", value_name = "FILE", env = "LONGSHORE_CONFIG", global = true)]
    pub config: Option<PathBuf>,
    #[command(subcommand)]
    pub command: LocalCommand,
}

/// The subcommands of `longshore local`.
#[derive(Debug, Subcommand)]
pub enum LocalCommand {
    /// Show the link to the cluster, the tasks and the disk. Exits with 1 if something is wrong
    Status,
    /// Print the log of an instance's task
    Logs(LocalLogs),
    /// Restart an instance's task
    Restart {
        /// Name of the instance
        instance: String,
        /// Restart only this service of a Compose project
        #[arg(long, value_name = "NAME")]
        service: Option<String>,
        /// Stop the task even if it is known to be unable to start again
        #[arg(long, conflicts_with = "service")]
        force: bool,
    },
    /// Give a Compose project back to plain Compose
    ///
    /// The worker must be stopped. This takes the project down, and writes a directory in which `docker compose up -d`
    /// runs it with its data and variables.
    Export {
        /// Name of the instance
        instance: String,
        /// A new or empty directory
        dir: PathBuf,
    },
}

/// The command-line arguments of `longshore local logs`.
#[derive(Debug, Args)]
pub struct LocalLogs {
    /// Name of the instance
    pub instance: String,
    /// Stream new output until Ctrl-C
    #[arg(short, long, conflicts_with = "until")]
    pub follow: bool,
    #[command(flatten)]
    pub filter: LogFilter,
}
