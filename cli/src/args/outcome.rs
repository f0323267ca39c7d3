//! Arguments of `longshore outcome`.

use clap::Args;

/// The command-line arguments of `longshore outcome`.
#[derive(Debug, Args)]
pub struct Outcome {
    /// Name, node id or short id of the worker
    pub node: String,
    /// Request id, from the error message or JSON reply
    pub id: String,
    /// The worker's boot id, from the same message. Without it, a request that never arrived is reported as `unknown`
    #[arg(long, value_name = "ID")]
    pub boot: Option<String>,
}
