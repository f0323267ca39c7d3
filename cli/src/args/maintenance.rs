//! Arguments of `longshore node configure` and `longshore node reboot`.

use super::{parse_duration, parse_selector};
use clap::{ArgGroup, Args};
use std::time::Duration;

/// The workers of a queued change, and its waves.
#[derive(Debug, Args)]
pub struct Waves {
    /// Names, node ids or short ids of workers
    #[arg(value_name = "NODE", required_unless_present_any = ["selector", "all"], conflicts_with_all = ["selector", "all"])]
    pub nodes: Vec<String>,
    /// Select the workers that match this selector, for example `dc=eu && !gpu`
    #[arg(long = "where", value_parser = parse_selector, value_name = "SELECTOR", conflicts_with = "all")]
    pub selector: Option<String>,
    /// Select all workers
    #[arg(long)]
    pub all: bool,
    /// Workers per wave, for example 10 or 10% [default: 10%]
    #[arg(long, value_name = "N")]
    pub batch: Option<String>,
    /// Do not start on further workers when more than this many have failed [default: 0]
    #[arg(long, value_name = "N")]
    pub max_failures: Option<usize>,
    /// How long it waits in the queue, at most 365d [default: 7d]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub expires: Option<Duration>,
    /// Wait for all workers, also for those that are off. There is no time limit unless --timeout is given
    #[arg(long)]
    pub wait: bool,
}

/// `longshore node configure`
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("changes").args(["set", "unset"]).required(true).multiple(true)))]
#[command(
    after_help = "Each worker restarts with the new settings while its tasks keep running, and reverts them unless \
the cluster reaches it again within 50 seconds. They override its files; `node show` lists them."
)]
pub struct Configure {
    #[command(flatten)]
    pub waves: Waves,
    /// Set a key, for example worker.shell=true; can be repeated. A list is replaced as a whole, an empty value selects
    /// the default, and @FILE reads the value or the certificates from a local file
    #[arg(long, value_name = "KEY=VALUE")]
    pub set: Vec<String>,
    /// Let the worker's own files decide a key again; can be repeated
    #[arg(long, value_name = "KEY")]
    pub unset: Vec<String>,
}

/// `longshore node reboot`
#[derive(Debug, Args)]
#[command(
    after_help = "One machine of each site is rebooted at a time. It has succeeded when it is back, and the tasks \
that were healthy are healthy again."
)]
pub struct Reboot {
    #[command(flatten)]
    pub waves: Waves,
    /// Reboot only the machines whose installed updates need it
    #[arg(long)]
    pub if_required: bool,
    /// Do not wait for changes, scheduled runs or a site's broken tasks. A site still reboots one machine at a time
    #[arg(long)]
    pub force: bool,
    /// Begin each reboot in a window: daily hours such as 02:00-05:00, or a cron expression such as '0 2 * * SUN' with
    /// --window-length
    #[arg(long, value_name = "HOURS|CRON")]
    pub window: Option<String>,
    /// How long the window stays open, for example 2h
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, requires = "window")]
    pub window_length: Option<Duration>,
    /// Time zone of the window: a name such as Europe/Berlin, or `local` for each worker's own [default: UTC]
    #[arg(long, value_name = "ZONE", requires = "window")]
    pub time_zone: Option<String>,
    /// How long a machine may take to return with healthy tasks [default: 15m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub deadline: Option<Duration>,
}
