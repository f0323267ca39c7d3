//! Arguments of `longshore outcome`.

use clap::Args;

/// `longshore outcome`
#[derive(Debug, Args)]
pub(crate) struct Outcome {
    /// The worker: its name, id or short id
    pub(crate) node: String,
    /// The request's id, from its error message or JSON reply
    pub(crate) id: String,
    /// The worker's boot id from that message; without it a request that never arrived is `unknown`
    #[arg(long, value_name = "ID")]
    pub(crate) boot: Option<String>,
}
