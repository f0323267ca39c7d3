//! Arguments of `longshore secret`.

use super::ReadOptions;
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// The subcommands of `longshore secret`.
#[derive(Debug, Subcommand)]
pub enum Secret {
    /// Set a secret from standard input and roll it out to the tasks that declare it
    Put(Put),
    /// List secrets, and how many tasks lack their newest value; values are never shown
    List {
        /// List only the secrets of this app
        app: Option<String>,
        #[command(flatten)]
        read_options: ReadOptions,
    },
    /// Remove a secret's value
    Remove(Remove),
    /// Back up, restore or rotate the key that encrypts secrets and webhooks
    #[command(subcommand)]
    Key(Key),
}

/// The command-line arguments of `longshore secret put`.
#[derive(Debug, Args)]
pub struct Put {
    #[command(flatten)]
    pub target: Target,
    /// Captures a value passed as an argument, so that it can be rejected without being echoed in the error.
    #[arg(hide = true)]
    pub value: Vec<String>,
    /// After a leak: erase all earlier values, continue despite failures, and list the workers that were not reached
    #[arg(long)]
    pub revoke: bool,
    /// Follow the rollouts; exit with code 1 if one fails
    #[arg(long)]
    pub wait: bool,
    /// Show which tasks would restart, without storing the value
    #[arg(long, conflicts_with = "wait")]
    pub dry_run: bool,
}

/// The command-line arguments of `longshore secret remove`.
#[derive(Debug, Args)]
pub struct Remove {
    #[command(flatten)]
    pub target: Target,
    /// Show which tasks would restart, without removing the value
    #[arg(long)]
    pub dry_run: bool,
}

/// The command-line arguments that identify one value of a secret: its name and an optional worker selector.
#[derive(Debug, Args)]
pub struct Target {
    /// Name of the app, and of the secret as its flows declare it
    #[arg(value_name = "APP/NAME")]
    pub secret: String,
    /// Scope the value to workers with these labels, for example site=a. Only labels set by `node label` or a join
    /// token are matched
    #[arg(long = "where", value_parser = super::parse_selector, value_name = "SELECTOR")]
    pub selector: Option<String>,
}

/// The subcommands of `longshore secret key`.
#[derive(Debug, Subcommand)]
pub enum Key {
    /// Add the current and earlier keys to a file; store it separately from your snapshots
    Save {
        /// Output file, or - for standard output
        file: PathBuf,
    },
    /// Load a saved key into a cluster whose snapshot lacked it
    Load {
        /// Key file, or - for standard input
        file: PathBuf,
    },
    /// Replace the key, and encrypt all secrets and webhooks with the new one; no task restarts
    Rotate {
        /// Finish an incomplete rotation, without generating another key
        #[arg(long)]
        resume: bool,
    },
}
