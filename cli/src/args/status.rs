//! Arguments of `longshore status`.

use longshore_api::status::ProblemKind;

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Status {
    #[command(subcommand)]
    pub command: Option<StatusCommand>,
    /// Check only the workers that match this selector, such as site=berlin, and the cluster itself
    #[arg(long = "where", value_parser = super::parse_selector, value_name = "SELECTOR")]
    pub selector: Option<String>,
    /// List at most this many problems [default: 100]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub limit: Option<u32>,
}

/// The subcommands of `longshore status`.
#[derive(Debug, clap::Subcommand)]
pub enum StatusCommand {
    /// Dismiss past incidents, such as lost records, or accept that a site has no task; exits with 4 for a fault that is still present
    Ack {
        /// The kind of problem, as the advice of `longshore status` names it
        #[arg(value_parser = parse_kind)]
        kind: ProblemKind,
        /// Only those of this instance, topic, webhook or queue entry, or the missing tasks of this worker
        name: Option<String>,
    },
}

fn parse_kind(text: &str) -> Result<ProblemKind, &'static str> {
    match serde_json::from_value(text.into()) {
        Ok(ProblemKind::Other) | Err(_) => Err("unknown kind of problem; the advice in `longshore status` names it"),
        Ok(kind) => Ok(kind),
    }
}
