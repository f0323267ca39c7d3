//! Arguments of `longshore outcome`.

use clap::Args;

/// The command-line arguments of `longshore outcome`.
#[derive(Debug, Args)]
pub(crate) struct Outcome {
    /// Name, node id or short id of the worker
    pub(crate) node: String,
    /// Request id, from the error message or JSON reply
    pub(crate) id: String,
    /// The worker's boot id, from the same message. Without it, a request that never arrived is reported as `unknown`
    #[arg(long, value_name = "ID")]
    pub(crate) boot: Option<String>,
}
