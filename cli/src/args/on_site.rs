//! Arguments of `longshore local`.

use clap::{Args, Subcommand};
use longshore_api::events::parse_since;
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
    /// Show only the lines of this service of a Compose project
    #[arg(long, value_name = "NAME")]
    pub service: Option<String>,
    /// Stream new output until Ctrl-C
    #[arg(short, long)]
    pub follow: bool,
    /// Show only the last N lines, after the other filters
    #[arg(long, value_name = "N")]
    pub tail: Option<u64>,
    /// Show only lines since this point: an age such as 10m, a date, or a time (UTC unless it has an offset)
    #[arg(long, value_name = "WHEN", value_parser = parse_since)]
    pub since: Option<String>,
    /// Show only lines that contain this text, which is not a pattern
    #[arg(long, value_name = "TEXT")]
    pub grep: Option<String>,
}
