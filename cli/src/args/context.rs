//! Arguments of `longshore context`.

use clap::{Args, Subcommand};
use std::path::PathBuf;

/// The subcommands of `longshore context`.
#[derive(Debug, Subcommand)]
pub enum Context {
    /// Save a context in ~/.longshore/contexts
    Add(Add),
    /// Set the current context, which commands use unless --api or --context is given
    Use {
        /// Name of the context
        #[arg(required_unless_present = "none")]
        name: Option<String>,
        /// Unset the current context, so that commands use the control node on this machine
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// List all contexts
    List,
    /// Delete a context and its copy of the token; the token itself remains valid
    Remove {
        /// Name of the context
        name: String,
    },
}

/// `longshore context add`. `api` and `token_file` override the global options, so they must have the same ids and
/// types.
#[derive(Debug, Args)]
pub struct Add {
    /// Name of the context
    pub name: String,
    /// API addresses of the control nodes; commands use one that is ready
    #[arg(long, required = true, num_args = 1.., value_delimiter = ',', value_name = "URL")]
    pub api: Vec<String>,
    /// File that contains the access token; the token is copied into the context [default: none, for
    /// `longshore login`]
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// PEM file with the CA certificate or a node's self-signed tls.crt, copied into the context; can be repeated
    /// [default: the system's trust store]
    #[arg(long, value_name = "FILE")]
    pub ca_file: Vec<PathBuf>,
    /// Overwrite an existing context with the same name
    #[arg(long)]
    pub replace: bool,
}
