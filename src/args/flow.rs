//! Arguments of `longshore flow`.

use super::Reading;
use clap::{Args, Subcommand};
use longshore_wire::lease::LeaseLength;
use std::time::Duration;

/// `longshore flow`
#[derive(Debug, Subcommand)]
pub(crate) enum Flow {
    /// Start a flow of an app on workers
    Start(Start),
    /// List all started flows (instances)
    List(Reading),
    /// Show an instance with its tasks
    Show {
        #[command(flatten)]
        instance: Instance,
        #[command(flatten)]
        reading: Reading,
    },
    /// Stop an instance and all its tasks
    Stop(Change),
    /// Hold all tasks of an instance; they keep their memory
    Pause(Change),
    /// Let a paused instance go on
    Resume(Change),
    /// Run a scheduled instance now, outside its schedule
    Run(Run),
    /// After a restore, start the tasks that no worker has reported. Make sure first that they run nowhere
    Release(Change),
    /// Give an instance another version of its app, in waves. The cluster goes on with it after Ctrl-C
    Upgrade {
        #[command(flatten)]
        instance: Instance,
        /// The version [default: the newest]
        #[arg(long, value_name = "VERSION")]
        to: Option<u32>,
        #[command(flatten)]
        waves: Waves,
    },
    /// Change the arguments, count or selector of an instance, in waves
    Update(Update),
    /// Undo the last upgrade or update, in waves
    #[command(mut_arg("auto_rollback", |flag| flag.hide(true)))]
    Rollback {
        #[command(flatten)]
        instance: Instance,
        #[command(flatten)]
        waves: Waves,
    },
}

/// `longshore flow start`
#[derive(Debug, Default, Args)]
pub(crate) struct Start {
    /// The app, and the flow if it is not `main`
    #[arg(value_name = "APP[/FLOW]")]
    pub(crate) flow: String,
    /// Name of the instance [default: the app's name; for another flow than
    /// `main`, APP-FLOW]
    #[arg(long, value_name = "INSTANCE")]
    pub(crate) name: Option<String>,
    /// The app's version [default: the newest]
    #[arg(long, value_name = "N")]
    pub(crate) app_version: Option<u32>,
    /// How many workers run it: all, one, a number, partitions:N or partitions:TOPIC (the workers share the partitions)
    #[arg(long, default_value = "all")]
    pub(crate) on: String,
    /// Run it only on workers that this picks, for example `dc=eu && !gpu`
    #[arg(long = "where", value_parser = super::selector, value_name = "SELECTOR")]
    pub(crate) selector: Option<String>,
    /// An argument for the flow; can be repeated. Text if its default is text; otherwise JSON (5, true, "5") or else text
    #[arg(long = "arg", value_name = "KEY=VALUE", value_parser = super::pair)]
    pub(crate) args: Vec<(String, String)>,
    /// When a worker is lost: `replace` ends its task and starts it elsewhere, `wait` lets it run on there
    /// [default: replace; wait for `--on all`]
    #[arg(long, value_parser = ["replace", "wait"], value_name = "WHAT")]
    pub(crate) when_lost: Option<String>,
    /// How long an exclusive task runs on without the control nodes, from 5s to 30s. The shorter, the sooner it leaves a lost
    /// worker [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = lease)]
    pub(crate) lease: Option<LeaseLength>,
    /// Place the tasks, but start them only at `flow resume`
    #[arg(long)]
    pub(crate) paused: bool,
    /// Show where the tasks would run, and start nothing
    #[arg(long, conflicts_with = "wait")]
    pub(crate) dry_run: bool,
    /// Wait until all tasks are ready or complete (at most --timeout); exit code 1 if one has failed
    #[arg(long)]
    pub(crate) wait: bool,
}

/// The value of `--lease`.
pub(crate) fn lease(text: &str) -> Result<LeaseLength, String> {
    // What is no duration gets the same answer as one out of range.
    let millis = longshore_input::duration(text).map_or(0, |length| length.as_millis());
    LeaseLength::try_from(u64::try_from(millis).unwrap_or(u64::MAX)).map_err(|range| range + "; write for example 6s")
}

/// `longshore flow run`
#[derive(Debug, Args)]
pub(crate) struct Run {
    #[command(flatten)]
    pub(crate) instance: Instance,
    /// Only the task on this worker, by name or id
    #[arg(long)]
    pub(crate) node: Option<String>,
    /// Wait until the runs have ended (at most --timeout); exit code 1 if one has failed
    #[arg(long)]
    pub(crate) wait: bool,
}

/// `longshore flow update`
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
pub(crate) struct Update {
    #[command(flatten)]
    pub(crate) instance: Instance,
    /// Set an argument; can be repeated. The others keep their values
    #[arg(long = "arg", value_name = "KEY=VALUE", value_parser = super::pair, group = "change")]
    pub(crate) args: Vec<(String, String)>,
    /// Return an argument to its default; can be repeated
    #[arg(long = "unset-arg", value_name = "KEY", group = "change")]
    pub(crate) unset_args: Vec<String>,
    /// How many workers run it: all, one or a number
    #[arg(long, group = "change")]
    pub(crate) on: Option<String>,
    /// Run it only on workers that this picks; `role=worker` picks all
    #[arg(long = "where", value_parser = super::selector, value_name = "SELECTOR", group = "change")]
    pub(crate) selector: Option<String>,
    /// When a worker is lost: `replace` ends its task and starts it elsewhere, `wait` lets it run on there
    #[arg(long, value_parser = ["replace", "wait"], value_name = "WHAT", group = "change")]
    pub(crate) when_lost: Option<String>,
    /// Change the app's version in the same rollout
    #[arg(long, value_name = "N", group = "change")]
    pub(crate) app_version: Option<u32>,
    /// Check the change and show the new specification, but change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) waves: Waves,
}

/// How a rollout goes.
#[derive(Debug, Default, Args)]
pub(crate) struct Waves {
    /// Tasks in a wave, for example 5 or 25% [default: 10%; for a rollback, as in the last upgrade]
    #[arg(long, value_name = "N")]
    pub(crate) batch: Option<String>,
    /// Stop when more tasks than this have failed [default: 0]
    #[arg(long, value_name = "N")]
    pub(crate) max_failures: Option<u32>,
    /// A task that is not ready after this time has failed [default: 2m]
    #[arg(long, value_name = "DURATION", value_parser = super::duration)]
    pub(crate) deadline: Option<Duration>,
    /// After a failure the cluster rolls back by itself; the exit code is still 1
    #[arg(long)]
    pub(crate) auto_rollback: bool,
    /// Show the progress until the last wave has ended (the default)
    #[arg(long, overrides_with = "detach")]
    wait: bool,
    /// Return at once; `flow show` has the progress
    #[arg(long)]
    pub(crate) detach: bool,
}

/// `longshore flow stop`, `pause` and `resume`
#[derive(Debug, Args)]
pub(crate) struct Change {
    #[command(flatten)]
    pub(crate) instance: Instance,
    /// Wait until all tasks have done so (at most --timeout)
    #[arg(long)]
    pub(crate) wait: bool,
}

/// Which instance.
#[derive(Debug, Args)]
pub(crate) struct Instance {
    /// Name of the instance
    pub(crate) instance: String,
}
