//! Arguments of `longshore secret`.

use super::ReadOptions;
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// The subcommands of `longshore secret`.
#[derive(Debug, Subcommand)]
pub(crate) enum Secret {
    /// Set a secret from standard input and roll it out to the tasks that declare it
    Put {
        #[command(flatten)]
        target: Target,
        /// Captures a value passed as an argument, so that it can be rejected without being echoed in the error.
        #[arg(hide = true)]
        value: Vec<String>,
    },
    /// List secrets; values are never shown
    List {
        /// List only the secrets of this app
        app: Option<String>,
        #[command(flatten)]
        read_options: ReadOptions,
    },
    /// Remove a secret's value
    Remove(Target),
    /// Back up or restore the key that encrypts secrets and webhooks
    #[command(subcommand)]
    Key(Key),
}

/// The command-line arguments that identify one value of a secret: its name and an optional worker selector.
#[derive(Debug, Args)]
pub(crate) struct Target {
    /// Name of the app, and of the secret as its flows declare it
    #[arg(value_name = "APP/NAME")]
    pub(crate) secret: String,
    /// Scope the value to workers with these labels, for example site=a. Only labels set by `node label` or a join
    /// token are matched
    #[arg(long = "where", value_parser = super::parse_selector, value_name = "SELECTOR")]
    pub(crate) selector: Option<String>,
}

/// The subcommands of `longshore secret key`.
#[derive(Debug, Subcommand)]
pub(crate) enum Key {
    /// Write the key to a file; store it separately from your snapshots
    Save {
        /// Output file, or - for standard output
        file: PathBuf,
    },
    /// Load a saved key into a restored cluster
    Load {
        /// Key file, or - for standard input
        file: PathBuf,
    },
}
