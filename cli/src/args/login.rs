//! Arguments of `longshore login`.

use clap::Args;
use std::path::PathBuf;

/// `longshore login`.
#[derive(Debug, Args)]
pub struct Login {
    /// Name of the identity provider, if the cluster has several [default: that of the last login]
    #[arg(long, value_name = "NAME")]
    pub provider: Option<String>,
    /// File that contains a job's ID token, or - for standard input
    #[arg(long, value_name = "FILE")]
    pub id_token_file: Option<PathBuf>,
}
