//! Arguments of `longshore topic`.

use super::Reading;
use clap::{Args, Subcommand};
use std::ffi::OsString;

/// `longshore topic`
#[derive(Debug, Subcommand)]
pub(crate) enum Topic {
    /// Create a topic; not an error if it exists with these settings
    Create {
        /// The topic
        #[arg(value_parser = name)]
        topic: String,
        /// Number of partitions, which cannot change later [default: 1]
        #[arg(long, value_name = "N")]
        partitions: Option<u32>,
        /// What to retain: an age (7d), a size (1GiB), a number of records, `consumed` or `all` [default: all]
        #[arg(long)]
        keep: Option<String>,
    },
    /// List the topics
    List {
        #[command(flatten)]
        reading: Reading,
    },
    /// Show a topic's offsets, its size and the lag of each consumer group
    Show {
        /// The topic
        #[arg(value_parser = name)]
        topic: String,
        #[command(flatten)]
        reading: Reading,
    },
    /// Change a topic's retention; records beyond it are dropped
    Update {
        /// The topic
        #[arg(value_parser = name)]
        topic: String,
        /// What to retain: an age (7d), a size (1GiB), a number of records, `consumed` or `all`
        #[arg(long)]
        keep: String,
    },
    /// Delete a topic with its records and groups
    Delete {
        /// The topic
        #[arg(value_parser = name)]
        topic: String,
    },
    /// Append a record, or one for each line of standard input
    Append(Append),
    /// Print records, one value per line
    Read(Read),
    /// Set the offsets of a consumer group, and create it if it is new
    Commit(Commit),
    /// Delete a consumer group
    DeleteGroup {
        /// The topic
        #[arg(value_parser = name)]
        topic: String,
        /// The group
        group: String,
    },
    /// Show or set how much all topics together may hold
    Quota {
        /// The new quota, such as 2GiB
        #[arg(value_parser = longshore_input::size)]
        size: Option<u64>,
    },
}

/// `longshore topic append`
#[derive(Debug, Args)]
pub(crate) struct Append {
    /// The topic
    #[arg(value_parser = name)]
    pub(crate) topic: String,
    /// The value; `-` appends each line of standard input
    #[arg(allow_negative_numbers = true)]
    pub(crate) text: OsString,
    /// The key; records with the same key go to the same partition
    #[arg(long)]
    pub(crate) key: Option<String>,
}

/// `longshore topic read`
#[derive(Debug, Args)]
pub(crate) struct Read {
    /// The topic
    #[arg(value_parser = name)]
    pub(crate) topic: String,
    /// Only these partitions, separated by commas [default: all]
    #[arg(long, value_name = "P")]
    pub(crate) partition: Option<String>,
    /// An offset, `start`, `end`, or a position such as 0:17,1:9 [default: start]
    #[arg(long, value_name = "OFFSET")]
    pub(crate) from: Option<String>,
    /// Start at this consumer group's offsets; commits nothing
    #[arg(long, conflicts_with = "from")]
    pub(crate) group: Option<String>,
    /// Stop after N records
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) limit: Option<u64>,
    /// Wait for new records until Ctrl-C
    #[arg(short, long)]
    pub(crate) follow: bool,
    #[command(flatten)]
    pub(crate) reading: Reading,
}

/// `longshore topic commit`
#[derive(Debug, Args)]
pub(crate) struct Commit {
    /// The topic
    #[arg(value_parser = name)]
    pub(crate) topic: String,
    /// The group
    pub(crate) group: String,
    /// The next offset that the group reads, `start` or `end`
    pub(crate) offset: String,
    /// Only this partition [default: all]
    #[arg(long, value_name = "P")]
    pub(crate) partition: Option<u32>,
}

fn name(text: &str) -> Result<String, String> {
    longshore_wire::topic::check_name(text).map(|()| text.to_owned())
}
