//! Arguments of `longshore kv`.

use super::ReadOptions;
use clap::{Args, Subcommand};
use std::path::PathBuf;
use std::time::Duration;

/// The subcommands of `longshore kv`.
#[derive(Debug, Subcommand)]
pub enum Kv {
    /// Print the value of a key; exit with code 3 if the key does not exist
    Get {
        /// Key to read
        key: String,
        #[command(flatten)]
        read_options: ReadOptions,
    },
    /// Set the value of a key
    Put(Put),
    /// Delete a key; succeeds even if the key does not exist
    Delete(Delete),
    /// Set a key only if it has the expected revision or value; otherwise exit with code 4
    Cas(Cas),
    /// List keys
    List(List),
    /// Stream changes to keys, in order, until interrupted
    Watch(Watch),
    /// Run an atomic transaction; exit with code 4 if a condition is false
    Txn {
        /// JSON file such as {"if": [{"key": K, "revision": N}], "then": [{"put": K, "value": V}], "else":
        /// [{"get": K}]}; `-` reads standard input
        file: PathBuf,
    },
    /// Manage leases. The keys of a lease are deleted unless it is renewed in time
    #[command(subcommand)]
    Lease(Lease),
}

/// The command-line arguments of `longshore kv delete`.
#[derive(Debug, Args)]
pub struct Delete {
    /// Key to delete
    pub key: String,
    /// Delete only if the key has this revision; otherwise exit with code 4
    #[arg(long)]
    pub revision: Option<u64>,
}

/// The command-line arguments of `longshore kv watch`.
#[derive(Debug, Args)]
pub struct Watch {
    /// Watch only keys with this prefix [default: all keys]
    #[arg(default_value = "", hide_default_value = true)]
    pub prefix: String,
    /// First revision to print [default: the next change]
    #[arg(long, value_name = "REVISION")]
    pub from: Option<u64>,
    /// Stop after N changes
    #[arg(long, value_name = "N")]
    pub count: Option<u64>,
}

/// The subcommands of `longshore kv lease`.
#[derive(Debug, Subcommand)]
pub enum Lease {
    /// Create a lease and print its id
    Grant {
        /// Time to live without renewal, from 1s to 24h
        #[arg(value_parser = super::parse_duration)]
        ttl: Duration,
    },
    /// Renew a lease, resetting its time to live
    Keep {
        /// Id of the lease
        lease: u64,
    },
    /// Revoke a lease and delete its keys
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

/// The command-line arguments of `longshore kv put`.
#[derive(Debug, Args)]
pub struct Put {
    /// Key to set
    pub key: String,
    /// New value; `-` reads standard input
    #[arg(allow_hyphen_values = true)]
    pub value: String,
    /// Delete the key after this duration (such as 30s), or when the lease with this id expires or is revoked
    #[arg(long, value_name = "TIME|ID")]
    pub lease: Option<String>,
}

/// The command-line arguments of `longshore kv cas`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("condition").args(["revision", "expect"]).required(true))]
pub struct Cas {
    /// Key to set
    pub key: String,
    /// New value; `-` reads standard input
    #[arg(allow_hyphen_values = true)]
    pub value: String,
    /// Expected revision of the key; 0 means that the key must not exist
    #[arg(long)]
    pub revision: Option<u64>,
    /// Expected value of the key
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    pub expect: Option<String>,
}

/// The command-line arguments of `longshore kv list`.
#[derive(Debug, Args)]
pub struct List {
    /// List only keys with this prefix [default: all keys]
    #[arg(default_value = "", hide_default_value = true)]
    pub prefix: String,
    /// Maximum number of keys to list
    #[arg(long, value_name = "N")]
    pub limit: Option<u32>,
    /// Start after this key
    #[arg(long, value_name = "KEY")]
    pub after: Option<String>,
    #[command(flatten)]
    pub read_options: ReadOptions,
}
