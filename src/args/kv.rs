//! Arguments of `longshore kv`.

use super::Reading;
use clap::{Args, Subcommand};
use std::path::PathBuf;
use std::time::Duration;

/// `longshore kv`
#[derive(Debug, Subcommand)]
pub(crate) enum Kv {
    /// Print the value of a key; exit code 3 if the key does not exist
    Get {
        /// The key
        key: String,
        #[command(flatten)]
        reading: Reading,
    },
    /// Set a key
    Put(Put),
    /// Delete a key; not an error if it does not exist
    Delete(Delete),
    /// Set a key only if it has the expected revision or value; else exit code 4
    Cas(Cas),
    /// List keys
    List(List),
    /// Print every change of keys, in order, until Ctrl-C
    Watch(Watch),
    /// Run a transaction: all of its operations or none; exit code 4 if a condition is false
    Txn {
        /// A file with JSON such as {"if": [{"key": K, "revision": N}], "then": [{"put": K, "value": V}], "else":
        /// [{"get": K}]}; `-` reads standard input
        file: PathBuf,
    },
    /// Manage leases: keys that are deleted unless the lease is renewed in time
    #[command(subcommand)]
    Lease(Lease),
}

/// `longshore kv delete`
#[derive(Debug, Args)]
pub(crate) struct Delete {
    /// The key
    pub(crate) key: String,
    /// Delete only if the key has this revision; else exit code 4
    #[arg(long)]
    pub(crate) revision: Option<u64>,
}

/// `longshore kv watch`
#[derive(Debug, Args)]
pub(crate) struct Watch {
    /// Only keys that begin with this [default: all keys]
    #[arg(default_value = "", hide_default_value = true)]
    pub(crate) prefix: String,
    /// First revision to print [default: the next change]
    #[arg(long, value_name = "REVISION")]
    pub(crate) from: Option<u64>,
    /// Stop after N changes
    #[arg(long, value_name = "N")]
    pub(crate) count: Option<u64>,
}

/// `longshore kv lease`
#[derive(Debug, Subcommand)]
pub(crate) enum Lease {
    /// Create a lease and print its id
    Grant {
        /// How long it lives without renewal: 1s to 24h
        #[arg(value_parser = super::duration)]
        ttl: Duration,
    },
    /// Renew a lease: its time starts again
    Keep {
        /// Id of the lease
        lease: u64,
    },
    /// End a lease and delete its keys
    Revoke {
        /// Id of the lease
        lease: u64,
    },
    /// List all leases
    List,
    /// Show a lease and its keys
    Show {
        /// Id of the lease
        lease: u64,
    },
}

/// `longshore kv put`
#[derive(Debug, Args)]
pub(crate) struct Put {
    /// The key
    pub(crate) key: String,
    /// The new value; `-` reads standard input
    #[arg(allow_hyphen_values = true)]
    pub(crate) value: String,
    /// Delete the key after this time (30s), or when the lease with this id ends
    #[arg(long, value_name = "TIME|ID")]
    pub(crate) lease: Option<String>,
}

/// `longshore kv cas`
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("condition").args(["revision", "expect"]).required(true))]
pub(crate) struct Cas {
    /// The key
    pub(crate) key: String,
    /// The new value; `-` reads standard input
    #[arg(allow_hyphen_values = true)]
    pub(crate) value: String,
    /// The revision that the key must have; 0: the key must not exist
    #[arg(long)]
    pub(crate) revision: Option<u64>,
    /// The value that the key must have
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    pub(crate) expect: Option<String>,
}

/// `longshore kv list`
#[derive(Debug, Args)]
pub(crate) struct List {
    /// Only keys that begin with this [default: all keys]
    #[arg(default_value = "", hide_default_value = true)]
    pub(crate) prefix: String,
    /// At most N keys
    #[arg(long, value_name = "N")]
    pub(crate) limit: Option<u32>,
    /// Start after this key
    #[arg(long, value_name = "KEY")]
    pub(crate) after: Option<String>,
    #[command(flatten)]
    pub(crate) reading: Reading,
}
