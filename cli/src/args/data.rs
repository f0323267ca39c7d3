//! Arguments of `longshore data`.

use super::fleet::WorkerSelection;
use clap::{ArgGroup, Args, Subcommand};
use std::path::PathBuf;

/// The subcommands of `longshore data`.
#[derive(Debug, Subcommand)]
pub enum Data {
    /// List data directories and outboxes on workers, with their size, last use and whether a task is using them
    List {
        /// List only workers that match this selector, for example `dc=eu`
        #[arg(long = "where", value_name = "SELECTOR", value_parser = crate::args::parse_selector)]
        selector: Option<String>,
    },
    /// Immediately delete an instance's data on workers, including set-aside copies, and release its pins on them
    #[command(after_help = "To delete undelivered records, give APP/outbox or APP/outbox/TOPIC as the instance.")]
    Remove(DataTarget),
    /// Restore an instance's data that `app remove` set aside, or with --copy, data that `data load` replaced
    Restore(DataTarget),
    /// Download an instance's data as a tar, from one worker or from many
    Save(SaveData),
    /// Replace an instance's data on a worker with the content of a tar, and set the existing data aside
    Load(LoadData),
}

/// The command-line arguments of `longshore data remove` and `longshore data restore`.
#[derive(Debug, Args)]
pub struct DataTarget {
    /// Name of the instance, as shown by `longshore data list`
    pub instance: String,
    /// Names, node ids or short ids of workers
    #[arg(value_name = "NODE", required_unless_present_any = ["selector", "all"], conflicts_with_all = ["selector", "all"])]
    pub nodes: Vec<String>,
    #[command(flatten)]
    pub selection: WorkerSelection,
    /// Name of the app, if several apps have had an instance with this name
    #[arg(long)]
    pub app: Option<String>,
    /// Apply only to the set-aside copy with this id
    #[arg(long, value_name = "ID")]
    pub copy: Option<u64>,
}

/// The options that `longshore data save` and `longshore data load` share.
#[derive(Debug, Args)]
pub struct TransferOptions {
    /// App of an instance that is not started, if it cannot be inferred
    #[arg(long, value_name = "APP[/FLOW]")]
    pub app: Option<String>,
    /// Maximum bytes per second, for example 512KiB
    #[arg(long, value_name = "SIZE", value_parser = super::bytes)]
    pub limit_rate: Option<u64>,
}

/// The command-line arguments of `longshore data save`.
#[derive(Debug, Args)]
#[command(override_usage = "longshore data save [OPTIONS] <INSTANCE> <NODE> <FILE>\n       \
longshore data save [OPTIONS] <INSTANCE> <--where SELECTOR|--all> --dir <DIR>")]
#[command(group = ArgGroup::new("many").args(["selector", "all"]).requires("dir"))]
pub struct SaveData {
    /// Name of the instance, as shown by `longshore data list`
    pub instance: String,
    /// Name, node id or short id of the worker
    #[arg(required_unless_present_any = ["many", "dir"], conflicts_with_all = ["many", "dir", "batch"])]
    pub node: Option<String>,
    /// Uncompressed tar to write, or `-` for standard output
    #[arg(required_unless_present_any = ["many", "dir"])]
    pub file: Option<PathBuf>,
    #[command(flatten)]
    pub selection: WorkerSelection,
    /// Directory that gets a file INSTANCE-NODE.tar from each selected worker, by default 4 at a time
    #[arg(long, requires = "many")]
    pub dir: Option<PathBuf>,
    #[command(flatten)]
    pub options: TransferOptions,
    /// Save the set-aside copy with this id instead of the current data
    #[arg(long, value_name = "ID", conflicts_with = "many")]
    pub copy: Option<u64>,
    /// Pause the task while its worker packs the data. Otherwise the command fails if a file changes meanwhile
    #[arg(long)]
    pub pause: bool,
    /// Accept files that change meanwhile, although the copy of a database may then be unusable
    #[arg(long, conflicts_with = "pause")]
    pub live: bool,
    /// Save the data directory even if the task also writes elsewhere, such as to an external volume
    #[arg(long)]
    pub force: bool,
}

/// The command-line arguments of `longshore data load`.
#[derive(Debug, Args)]
pub struct LoadData {
    /// Name of the instance, as shown by `longshore data list`
    pub instance: String,
    /// Name, node id or short id of the worker
    pub node: String,
    /// Tar to read, plain or compressed with gzip, xz or zstd; `-` for standard input
    pub file: PathBuf,
    /// Refuse a tar whose newest file is older than this, such as 2d
    #[arg(long, value_name = "DURATION", value_parser = super::parse_duration)]
    pub max_age: Option<std::time::Duration>,
    #[command(flatten)]
    pub options: TransferOptions,
}
