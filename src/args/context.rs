//! Arguments of `longshore context`.

use clap::{Args, Subcommand};
use std::path::PathBuf;

/// `longshore context`
#[derive(Debug, Subcommand)]
pub(crate) enum Context {
    /// Save a context in ~/.longshore/contexts
    Add(Add),
    /// Make a context the current one, which commands use without --api or --context
    Use {
        /// Name of the context
        #[arg(required_unless_present = "none")]
        name: Option<String>,
        /// Have no current context, so that commands go to the control node of this machine
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// List the contexts
    List,
    /// Delete a context with its copy of the token; the token stays valid
    Remove {
        /// Name of the context
        name: String,
    },
}

/// `longshore context add`. Its `api` and `token_file` replace the global options, so they have the same identifiers and types.
#[derive(Debug, Args)]
pub(crate) struct Add {
    /// Name of the context
    pub(crate) name: String,
    /// Addresses of the control nodes' APIs; commands use one that is ready
    #[arg(long, required = true, num_args = 1.., value_delimiter = ',', value_name = "URL")]
    pub(crate) api: Vec<String>,
    /// File with the access token, which is copied into the context
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: PathBuf,
    /// PEM file with the CA, or a node's own tls.crt, which is copied too; can be repeated [default: the system's trust store]
    #[arg(long, value_name = "FILE")]
    pub(crate) ca_file: Vec<PathBuf>,
    /// Overwrite a context of this name
    #[arg(long)]
    pub(crate) replace: bool,
}
