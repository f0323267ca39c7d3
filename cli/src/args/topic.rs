//! Arguments of `longshore topic`.

use super::ReadOptions;
use clap::{Args, Subcommand};
use std::ffi::OsString;

/// The subcommands of `longshore topic`.
#[derive(Debug, Subcommand)]
pub enum Topic {
    /// Create a topic; succeeds if it already exists with the same settings
    Create {
        /// Name of the topic
        #[arg(value_parser = parse_topic_name)]
        topic: String,
        /// Number of partitions; cannot be changed later [default: 1]
        #[arg(long, value_name = "N")]
        partitions: Option<u32>,
        /// Retention: an age (7d), a size (1GiB), a number of records, `consumed` or `all` [default: all]
        #[arg(long)]
        keep: Option<String>,
    },
    /// List all topics
    List {
        #[command(flatten)]
        read_options: ReadOptions,
    },
    /// Show a topic's offsets, its size and the lag of each consumer group
    Show {
        /// Name of the topic
        #[arg(value_parser = parse_topic_name)]
        topic: String,
        #[command(flatten)]
        read_options: ReadOptions,
    },
    /// Change a topic's retention
    Update {
        /// Name of the topic
        #[arg(value_parser = parse_topic_name)]
        topic: String,
        /// Retention: an age (7d), a size (1GiB), a number of records, `consumed` or `all`
        #[arg(long)]
        keep: String,
        /// Delete the records that are outside the new retention
        #[arg(long)]
        purge: bool,
    },
    /// Delete a topic, including its records and consumer groups
    Delete {
        /// Name of the topic
        #[arg(value_parser = parse_topic_name)]
        topic: String,
    },
    /// Append a record, or one record per line of standard input
    Append(Append),
    /// Print records, one value per line
    Read(Read),
    /// Set the offsets of a consumer group, creating the group if needed
    Commit(Commit),
    /// Give a consumer group to an app, creating the group if needed; no other app may then commit for it
    Assign {
        /// Name of the topic
        #[arg(value_parser = parse_topic_name)]
        topic: String,
        /// Name of the consumer group
        group: String,
        /// Name of the app
        app: String,
    },
    /// Delete a consumer group
    DeleteGroup {
        /// Name of the topic
        #[arg(value_parser = parse_topic_name)]
        topic: String,
        /// Name of the consumer group
        group: String,
    },
    /// Show or set the total size quota of all topics
    Quota {
        /// The new quota, such as 2GiB
        #[arg(value_parser = longshore_input::parse_size)]
        size: Option<u64>,
    },
}

/// The command-line arguments of `longshore topic append`.
#[derive(Debug, Args)]
pub struct Append {
    /// Name of the topic
    #[arg(value_parser = parse_topic_name)]
    pub topic: String,
    /// Record value; `-` appends each line of standard input
    #[arg(allow_negative_numbers = true)]
    pub text: OsString,
    /// Record key; records with the same key go to the same partition
    #[arg(long)]
    pub key: Option<String>,
}

/// The command-line arguments of `longshore topic read`.
#[derive(Debug, Args)]
pub struct Read {
    /// Name of the topic
    #[arg(value_parser = parse_topic_name)]
    pub topic: String,
    /// Comma-separated list of partitions to read [default: all]
    #[arg(long, value_name = "P")]
    pub partition: Option<String>,
    /// Where to start: an offset, `start`, `end`, or a position such as 0:17,1:9 [default: start]
    #[arg(long, value_name = "OFFSET")]
    pub from: Option<String>,
    /// Start at this consumer group's offsets, without committing
    #[arg(long, conflicts_with = "from")]
    pub group: Option<String>,
    /// Stop after N records
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: Option<u64>,
    /// Stream new records until interrupted
    #[arg(short, long)]
    pub follow: bool,
    #[command(flatten)]
    pub read_options: ReadOptions,
}

/// The command-line arguments of `longshore topic commit`.
#[derive(Debug, Args)]
pub struct Commit {
    /// Name of the topic
    #[arg(value_parser = parse_topic_name)]
    pub topic: String,
    /// Name of the consumer group
    pub group: String,
    /// Next offset for the group to read, or `start` or `end`
    pub offset: String,
    /// Commit only for this partition [default: all]
    #[arg(long, value_name = "P")]
    pub partition: Option<u32>,
}

fn parse_topic_name(text: &str) -> Result<String, String> {
    longshore_wire::topic::check_name(text).map(|()| text.to_owned())
}
