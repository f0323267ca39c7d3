//! Arguments of `longshore cluster`.

use clap::{Args, Subcommand, ValueEnum};

/// The subcommands of `longshore cluster`.
#[derive(Debug, Subcommand)]
pub enum Cluster {
    /// Show the leader and all control nodes
    Status,
    /// List only the control nodes
    Members,
    /// Print all nodes, then stream node joins, departures and changes
    Events(Events),
    /// Show or set the number of voting control nodes
    Voters {
        /// An odd number up to 9. Additional control nodes are non-voters and can replace a lost voter
        count: Option<u32>,
    },
    /// Show the feature level, or pin it so that an upgrade can be rolled back
    Level(Level),
    /// Show or set strict mode, in which workers cannot choose their names and labels
    Strict(Strict),
    /// Permanently remove this control node from the cluster and stop it
    Leave,
    /// Show or set the size quota of the key-value store
    Quota {
        /// The new quota, for example 512MiB or 2GiB; `default` is up to 1GiB, as the control nodes' memory allows
        #[arg(value_parser = parse_quota)]
        size: Option<LimitArg<u64>>,
    },
    /// Show or set the maximum write rate of the key-value store
    WriteLimit {
        /// Total writes per second across all operators and apps; `off` disables the limit
        #[arg(value_parser = parse_write_limit)]
        writes: Option<LimitArg<u32>>,
    },
    /// Show or set the maximum number of workers per credential
    WorkerLimit {
        /// Maximum number of workers; `default` is 16384
        #[arg(value_parser = parse_worker_limit)]
        workers: Option<LimitArg<u32>>,
    },
}

/// The command-line arguments of `longshore cluster level`.
#[derive(Debug, Args)]
pub struct Level {
    /// Pin the feature level at its current value. Run this before upgrading the last control node
    #[arg(long, conflicts_with = "release")]
    pub hold: bool,
    /// Allow the feature level to rise. Afterwards, older releases can no longer run as control nodes
    #[arg(long)]
    pub release: bool,
}

/// The command-line arguments of `longshore cluster strict`.
#[derive(Debug, Args)]
pub struct Strict {
    /// `on` adopts the workers' current names and configured labels
    pub mode: Option<Switch>,
    /// Show what would be adopted, without changing anything
    #[arg(long, requires = "mode")]
    pub dry_run: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    On,
    Off,
}

/// The command-line arguments of `longshore cluster events`.
#[derive(Debug, Args)]
pub struct Events {
    /// Resume after the event with this id
    #[arg(long, value_name = "ID")]
    pub after: Option<String>,
    /// Print the current state and exit
    #[arg(long)]
    pub no_follow: bool,
}

/// A limit given on the command line. `None` stands for `default` or `off`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LimitArg<T>(pub Option<T>);

fn parse_quota(text: &str) -> Result<LimitArg<u64>, String> {
    if text == "default" {
        return Ok(LimitArg(None));
    }
    super::bytes(text).map(|bytes| LimitArg(Some(bytes))).map_err(|error| format!("{error}, or default"))
}

fn parse_write_limit(text: &str) -> Result<LimitArg<u32>, String> {
    match text {
        "off" => Ok(LimitArg(None)),
        number => number
            .parse()
            .map(|writes| LimitArg(Some(writes)))
            .map_err(|_| "expected a whole number, or off".to_owned()),
    }
}

fn parse_worker_limit(text: &str) -> Result<LimitArg<u32>, String> {
    match text {
        "default" => Ok(LimitArg(None)),
        number => {
            let parsed = number.parse().map(|workers| LimitArg(Some(workers)));
            parsed.map_err(|_| "expected a whole number, or default".to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_quota_and_write_limit() {
        assert_eq!(parse_quota("512MiB"), Ok(LimitArg(Some(512 << 20))));
        assert_eq!(parse_quota("1.5 GB"), Ok(LimitArg(Some(1_500_000_000))));
        assert_eq!(parse_quota("default"), Ok(LimitArg(None)));
        for invalid in ["", "7", "MiB", "1Mb", "-1MiB", "99999999999GiB"] {
            assert!(parse_quota(invalid).is_err(), "{invalid}");
        }
        assert_eq!((parse_write_limit("50"), parse_write_limit("off")), (Ok(LimitArg(Some(50))), Ok(LimitArg(None))));
        assert!(parse_write_limit("fast").is_err());
    }
}
