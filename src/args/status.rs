//! Arguments of `longshore status`.

#[derive(Debug, clap::Args)]
pub(crate) struct Status {
    /// Check only the workers that match this selector, such as site=berlin, and the cluster itself
    #[arg(long = "where", value_parser = super::parse_selector, value_name = "SELECTOR")]
    pub(crate) selector: Option<String>,
    /// List at most this many problems [default: 100]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) limit: Option<u32>,
}
