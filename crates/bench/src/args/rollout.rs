//! Arguments of `longshore-bench rollout`.

use clap::{ValueEnum, value_parser};

#[derive(Debug, clap::Args)]
pub(crate) struct Rollout {
    /// Numbers of workers
    #[arg(long, value_delimiter = ',', default_value = "1000,10000", default_value_if("real", "true", "20,200"))]
    #[arg(value_parser = value_parser!(u32).range(2..=50_000))]
    pub(crate) counts: Vec<u32>,
    /// Start real workers instead of simulated ones
    #[arg(long)]
    pub(crate) real: bool,
    /// Number of control nodes [default: 3, or 1 with --real]
    #[arg(long, value_parser = value_parser!(u8).range(1..=16))]
    pub(crate) nodes: Option<u8>,
    /// Number of other apps that the cluster stores, without running them
    #[arg(long, default_value_t = 0)]
    pub(crate) other_apps: u32,
    /// What to change
    #[arg(long, value_delimiter = ',', default_value = "apply")]
    pub(crate) changes: Vec<FleetChange>,
    /// The scheduler to compare with; needs root, and `nomad` 1.11 or later on the PATH
    #[arg(long, value_parser = ["nomad"], requires = "real", conflicts_with = "nodes")]
    pub(crate) peer: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum FleetChange {
    /// A new version of a small script
    Apply,
    /// A new value of its secret
    Secret,
    /// A new value of a label that it reads, for all workers
    Label,
    /// A restore of the snapshot from before a new version, which must restart no task. Needs --nodes 1
    Restore,
    /// A reboot of every simulated machine
    Reboot,
}
