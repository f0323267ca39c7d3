//! Arguments of `longshore secret`.

use super::Reading;
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// `longshore secret`
#[derive(Debug, Subcommand)]
pub(crate) enum Secret {
    /// Store a value from standard input, and roll it out to the tasks that declare the secret
    Put {
        #[command(flatten)]
        target: Target,
        /// Only here to be refused without being repeated in the error.
        #[arg(hide = true)]
        value: Vec<String>,
    },
    /// List the secrets; values are never shown
    List {
        /// Only those of this app
        app: Option<String>,
        #[command(flatten)]
        reading: Reading,
    },
    /// Remove a value
    Remove(Target),
    /// Back up or restore the key that encrypts secrets and webhooks
    #[command(subcommand)]
    Key(Key),
}

/// One value of a secret.
#[derive(Debug, Args)]
pub(crate) struct Target {
    /// The app and the name that its flows declare
    #[arg(value_name = "APP/NAME")]
    pub(crate) secret: String,
    /// Only for workers with these labels, for example site=a. Only labels from `node label` or a join token count
    #[arg(long = "where", value_parser = super::selector, value_name = "SELECTOR")]
    pub(crate) selector: Option<String>,
}

/// `longshore secret key`
#[derive(Debug, Subcommand)]
pub(crate) enum Key {
    /// Write the key to a file; keep it apart from your snapshots
    Save {
        /// The file, or - for standard output
        file: PathBuf,
    },
    /// Give a saved key back to a restored cluster
    Load {
        /// The file, or - for standard input
        file: PathBuf,
    },
}
