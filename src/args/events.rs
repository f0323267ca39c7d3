//! Arguments of `longshore events`.

use super::Reading;
use longshore_api::events::parse_since;

#[derive(Debug, clap::Args)]
pub(crate) struct Events {
    /// Only events since then: an age such as 1d, a date, or a time (UTC unless it has an offset)
    #[arg(long, value_name = "WHEN", value_parser = parse_since)]
    pub(crate) since: Option<String>,
    /// Only events after the one with this id
    #[arg(long, value_name = "ID")]
    pub(crate) after: Option<u64>,
    /// Only events about nodes that match, such as name=w1 or site=berlin
    #[arg(long = "where", value_parser = super::selector, value_name = "SELECTOR")]
    pub(crate) selector: Option<String>,
    /// Only this kind, such as node.lost, or all below it, such as task; can be repeated
    #[arg(long, value_name = "KIND")]
    pub(crate) kind: Vec<String>,
    /// Keep printing new events
    #[arg(short, long)]
    pub(crate) follow: bool,
    #[command(flatten)]
    pub(crate) reading: Reading,
}
