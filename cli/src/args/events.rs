//! Arguments of `longshore events`.

use super::ReadOptions;
use longshore_api::events::parse_since;

#[derive(Debug, clap::Args)]
pub struct Events {
    /// Show only events since this point: an age such as 1d, a date, or a time (UTC unless it has an offset)
    #[arg(long, value_name = "WHEN", value_parser = parse_since)]
    pub since: Option<String>,
    /// Show only events after the event with this id
    #[arg(long, value_name = "ID")]
    pub after: Option<u64>,
    /// Show only events about nodes that match this selector, such as name=w1 or site=berlin
    #[arg(long = "where", value_parser = super::parse_selector, value_name = "SELECTOR")]
    pub selector: Option<String>,
    /// Show only events of this kind, such as node.lost, or of this group of kinds, such as task; can be repeated
    #[arg(long, value_name = "KIND")]
    pub kind: Vec<String>,
    /// Stream new events as they occur
    #[arg(short, long)]
    pub follow: bool,
    #[command(flatten)]
    pub read_options: ReadOptions,
}
