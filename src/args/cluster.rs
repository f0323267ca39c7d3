//! Arguments of `longshore cluster`.

use clap::{Args, Subcommand};

/// `longshore cluster`
#[derive(Debug, Subcommand)]
pub(crate) enum Cluster {
    /// Show the leader and all control nodes
    Status,
    /// List the control nodes only
    Members,
    /// Print all nodes, then every node that joins, leaves or changes
    Events(Events),
    /// Show or set how many control nodes vote
    Voters {
        /// An odd number up to 9. Further control nodes follow without a vote, and replace a lost voter
        count: Option<u32>,
    },
    /// Show the feature level, or keep it from rising so that an upgrade can be undone
    Level(Level),
    /// Permanently remove this control node from the cluster and stop it
    Leave,
    /// Show or set how much the key-value store may hold
    Quota {
        /// For example 512MiB or 2GiB; `default` is 1GiB
        #[arg(value_parser = quota)]
        size: Option<Setting<u64>>,
    },
    /// Show or set how many writes per second the key-value store accepts
    #[command(alias = "brake")]
    WriteLimit {
        /// Writes per second of all operators and apps together; `off`: no limit
        #[arg(value_parser = write_limit)]
        writes: Option<Setting<u32>>,
    },
    /// Show or set how many workers may register with one credential
    WorkerLimit {
        /// A number of workers; `default` is 16384
        #[arg(value_parser = worker_limit)]
        workers: Option<Setting<u32>>,
    },
}

/// `longshore cluster level`
#[derive(Debug, Args)]
pub(crate) struct Level {
    /// Keep the level where it is. Run this before upgrading the last control node
    #[arg(long, conflicts_with = "release")]
    pub(crate) hold: bool,
    /// Let the level rise. Older releases cannot run a control node afterwards
    #[arg(long)]
    pub(crate) release: bool,
}

/// Which events.
#[derive(Debug, Args)]
pub(crate) struct Events {
    /// Continue after the event with this id
    #[arg(long, value_name = "ID")]
    pub(crate) after: Option<String>,
    /// Print the current state and end
    #[arg(long)]
    pub(crate) no_follow: bool,
}

/// A limit, or none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Setting<T>(pub(crate) Option<T>);

fn quota(text: &str) -> Result<Setting<u64>, String> {
    if text == "default" {
        return Ok(Setting(None));
    }
    super::bytes(text).map(|bytes| Setting(Some(bytes))).map_err(|why| format!("{why}, or default"))
}

fn write_limit(text: &str) -> Result<Setting<u32>, String> {
    match text {
        "off" => Ok(Setting(None)),
        number => {
            number.parse().map(|writes| Setting(Some(writes))).map_err(|_| "write a whole number, or off".to_owned())
        }
    }
}

fn worker_limit(text: &str) -> Result<Setting<u32>, String> {
    match text {
        "default" => Ok(Setting(None)),
        number => {
            let parsed = number.parse().map(|workers| Setting(Some(workers)));
            parsed.map_err(|_| "write a whole number, or default".to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_have_units() {
        assert_eq!(quota("512MiB"), Ok(Setting(Some(512 << 20))));
        assert_eq!(quota("1.5 GB"), Ok(Setting(Some(1_500_000_000))));
        assert_eq!(quota("default"), Ok(Setting(None)));
        for wrong in ["", "7", "MiB", "1Mb", "-1MiB", "99999999999GiB"] {
            assert!(quota(wrong).is_err(), "{wrong}");
        }
        assert_eq!((write_limit("50"), write_limit("off")), (Ok(Setting(Some(50))), Ok(Setting(None))));
        assert!(write_limit("fast").is_err());
    }
}
