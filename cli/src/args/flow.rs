//! Arguments of `longshore flow`.

use super::ReadOptions;
use super::rollout::{ConsentFlags, ROLLOUTS, RolloutFlags, StorableFlags, WindowOptions};
use clap::{Args, Subcommand};
use longshore_wire::lease::LeaseLength;

/// The subcommands of `longshore flow`.
#[derive(Debug, Subcommand)]
pub enum Flow {
    /// Start a flow of an app on workers
    #[command(
        after_help = "--batch, --max-failures, --deadline, --min-ready, --auto-rollback, --canary and --freeze are \
stored with the instance, and apply to its later upgrades and updates. A new secret value uses only the first four, \
and is never rolled back automatically.

Examples:
  longshore flow start shop --where site=berlin --wait
  longshore flow start shop/db --on 1 --per site
  longshore flow start shop --window 02:00-05:00 --canary 1 --auto-rollback"
    )]
    Start(Start),
    /// List all instances (started flows)
    List(ReadOptions),
    /// Show an instance and its tasks
    Show {
        #[command(flatten)]
        instance: InstanceArg,
        #[command(flatten)]
        read_options: ReadOptions,
    },
    /// Stop an instance and all its tasks
    Stop(StateChange),
    /// Pause all tasks of an instance; their memory is preserved
    Pause(StateChange),
    /// Resume a paused instance
    Resume(StateChange),
    /// Run a scheduled instance now, outside its schedule
    Run(Run),
    /// Start the tasks that wait for a worker: for its data, or for its report after a restore. After a restore, first
    /// make sure that they are not running anywhere
    Release(Release),
    /// Upgrade an instance to another version of its app, in waves. The rollout continues in the cluster after Ctrl-C
    #[command(after_help = STORED_OPTIONS_HELP)]
    Upgrade(Upgrade),
    /// Change the arguments, count or selector of an instance in waves, or its window and stored options
    #[command(after_help = format!("{STORED_OPTIONS_HELP}

Examples:
  longshore flow update shop --arg banner=Sale --canary site=berlin
  longshore flow update shop --where region=north --dry-run
  longshore flow update shop --store-options --batch 25% --auto-rollback"))]
    Update(Update),
    /// Restart the tasks of an instance in waves. The rollout continues in the cluster after Ctrl-C
    #[command(after_help = STORED_OPTIONS_HELP)]
    Restart(Restart),
    /// Continue a rollout that waits for promotion after its canary
    #[command(mut_arg("force", |arg| arg.help("Continue even if a canary is failing")))]
    Promote(Promote),
    /// Roll back the last upgrade or update, or a `secret put`, in waves
    #[command(mut_args(hide_if_unused_by_rollback))]
    Rollback(Rollback),
}

impl Flow {
    /// The flags with which a command that changes an instance accepts its dangers.
    pub(crate) fn consents(&self) -> ConsentFlags {
        match self {
            Self::Start(Start { consents, .. }) | Self::Promote(Promote { consents, .. }) => *consents,
            Self::Upgrade(Upgrade { waves, .. })
            | Self::Update(Update { waves, .. })
            | Self::Restart(Restart { waves, .. })
            | Self::Rollback(Rollback { waves, .. }) => waves.consents,
            _ => ConsentFlags::default(),
        }
    }
}

/// The heading, in the help, of the options that decide where tasks run.
const PLACEMENT: &str = "Placement";
/// The note in the help of commands whose rollout options can be stored.
const STORED_OPTIONS_HELP: &str = "The instance's stored options take precedence over the defaults; see `flow show`.";

/// Hides the options that a rollback has no use for: it ignores the window, has no canary, and is never rolled
/// back itself.
fn hide_if_unused_by_rollback(arg: clap::Arg) -> clap::Arg {
    let is_unused =
        ["auto_rollback", "no_auto_rollback", "canary", "no_canary", "now"].contains(&arg.get_id().as_str());
    if is_unused { arg.hide(true) } else { arg }
}

/// The command-line arguments of `longshore flow start`.
#[derive(Debug, Default, Args)]
pub struct Start {
    /// Name of the app, and of the flow if it is not `main`
    #[arg(value_name = "APP[/FLOW]")]
    pub flow: String,
    /// Name of the instance [default: the app's name, or APP-FLOW for a flow other than `main`]
    #[arg(long, value_name = "INSTANCE")]
    pub name: Option<String>,
    /// App version to run [default: the newest]
    #[arg(long, value_name = "N")]
    pub app_version: Option<u32>,
    /// Number of workers to run on: all, one, a number, or partitions:N or partitions:TOPIC to spread partitions
    /// across workers [default: all]
    #[arg(long, help_heading = PLACEMENT)]
    pub on: Option<String>,
    /// Run the number of tasks in --on for each value of this label, for example `--on 1 --per site`. Only labels from
    /// `node label` or a join token count
    #[arg(long, value_name = "LABEL", value_parser = parse_per, help_heading = PLACEMENT)]
    pub per: Option<String>,
    /// Run only on workers that match this selector, for example `dc=eu && !gpu`
    #[arg(long = "where", value_parser = super::parse_selector, value_name = "SELECTOR", help_heading = PLACEMENT)]
    pub selector: Option<String>,
    /// Set a flow argument; can be repeated. The value is a string if the argument's default is a string. Otherwise
    /// it is parsed as JSON (5, true, "5"), falling back to a string
    #[arg(long = "arg", value_name = "KEY=VALUE", value_parser = super::parse_key_value)]
    pub args: Vec<(String, String)>,
    /// What to do when a worker is lost: `replace` stops its task and restarts it elsewhere without its data, and
    /// `wait` leaves it running. `auto` replaces only a task without data, and means `wait` for `--on all`, `--per`
    /// and Compose [default: auto]
    #[arg(long, value_parser = ["auto", "replace", "wait"], value_name = "WHAT", help_heading = PLACEMENT)]
    pub when_lost: Option<String>,
    /// How long an exclusive task keeps running without contact to the control nodes, from 5s to 30s. A shorter lease
    /// means faster failover from a lost worker [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = parse_lease, help_heading = PLACEMENT)]
    pub lease: Option<LeaseLength>,
    /// Place the tasks, but do not start them until `flow resume`
    #[arg(long)]
    pub paused: bool,
    /// Show where the tasks would run, without starting them
    #[arg(long, conflicts_with = "wait")]
    pub dry_run: bool,
    /// Wait until all tasks are ready or complete (up to --timeout); exit with code 1 if any task fails
    #[arg(long)]
    pub wait: bool,
    #[command(flatten)]
    pub consents: ConsentFlags,
    #[command(flatten)]
    pub window: WindowOptions,
    #[command(flatten)]
    pub stored: StorableFlags,
}

/// Parses the value of `--per`.
pub fn parse_per(text: &str) -> Result<String, String> {
    if !longshore_wire::Labels::is_name(text) {
        return Err("expected the name of one label, such as `site`".to_owned());
    }
    Ok(text.to_owned())
}

/// Parses the value of `--lease`.
pub fn parse_lease(text: &str) -> Result<LeaseLength, String> {
    // Text that is not a duration gets the same error as a duration that is out of range.
    let millis = longshore_input::parse_duration(text).map_or(0, |length| length.as_millis());
    LeaseLength::try_from(u64::try_from(millis).unwrap_or(u64::MAX)).map_err(|error| error + "; for example, use 6s")
}

/// The command-line arguments of `longshore flow release`.
#[derive(Debug, Args)]
pub struct Release {
    #[command(flatten)]
    pub change: StateChange,
    /// Start only the task that waits for its data on this worker (name or id)
    #[arg(long)]
    pub node: Option<String>,
    /// Start the tasks without their data, which stays on its worker
    #[arg(long)]
    pub empty: bool,
}

/// The command-line arguments of `longshore flow run`.
#[derive(Debug, Args)]
pub struct Run {
    #[command(flatten)]
    pub instance: InstanceArg,
    /// Run only the task on this worker (name or id)
    #[arg(long)]
    pub node: Option<String>,
    /// Wait until the runs finish (up to --timeout); exit with code 1 if any run fails
    #[arg(long)]
    pub wait: bool,
}

/// The command-line arguments of `longshore flow update`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("change").args(["window", "no_window"]).required(true).multiple(true))]
#[command(override_usage = "longshore flow update [OPTIONS] <INSTANCE>")]
pub struct Update {
    #[command(flatten)]
    pub instance: InstanceArg,
    /// Set an argument; can be repeated. Other arguments keep their values
    #[arg(long = "arg", value_name = "KEY=VALUE", value_parser = super::parse_key_value, group = "change")]
    pub args: Vec<(String, String)>,
    /// Reset an argument to its default; can be repeated
    #[arg(long = "unset-arg", value_name = "KEY", group = "change")]
    pub unset_args: Vec<String>,
    /// Number of workers to run on: all, one or a number
    #[arg(long, group = "change", help_heading = PLACEMENT)]
    pub on: Option<String>,
    /// Run the number of tasks in --on for each value of this label
    #[arg(long, value_name = "LABEL", value_parser = parse_per, group = "change", help_heading = PLACEMENT)]
    pub per: Option<String>,
    /// Apply --on to the whole cluster again
    #[arg(long, conflicts_with = "per", group = "change", help_heading = PLACEMENT)]
    pub no_per: bool,
    /// Run only on workers that match this selector, and end the other tasks; `role=worker` matches all workers
    #[arg(long = "where", value_parser = super::parse_selector, value_name = "SELECTOR", group = "change")]
    #[arg(help_heading = PLACEMENT)]
    pub selector: Option<String>,
    /// What to do when a worker is lost: `replace` stops its task and restarts it elsewhere without its data, `wait`
    /// leaves it running, and `auto` is the default of `flow start`
    #[arg(long, value_parser = ["auto", "replace", "wait"], value_name = "WHAT", group = "change", help_heading = PLACEMENT)]
    pub when_lost: Option<String>,
    /// Also change the app version in the same rollout
    #[arg(long, value_name = "N", group = "change")]
    pub app_version: Option<u32>,
    #[command(flatten)]
    pub window: WindowOptions,
    /// Replace the instance's stored options by the given --batch, --max-failures, --deadline, --min-ready,
    /// --auto-rollback, --canary and --freeze. They apply to all later rollouts. If you omit --freeze, a stored freeze
    /// ends, and its tasks catch up
    #[arg(long, group = "change", help_heading = ROLLOUTS)]
    pub store_options: bool,
    /// Show the new specification and which tasks would restart, end and start, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub waves: RolloutFlags,
}

/// The command-line arguments of `longshore flow upgrade`.
#[derive(Debug, Args)]
pub struct Upgrade {
    #[command(flatten)]
    pub instance: InstanceArg,
    /// App version to upgrade to [default: the newest]
    #[arg(long, value_name = "VERSION")]
    pub to: Option<u32>,
    /// Show which tasks would restart, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub waves: RolloutFlags,
}

/// The command-line arguments of `longshore flow restart`.
#[derive(Debug, Args)]
pub struct Restart {
    #[command(flatten)]
    pub instance: InstanceArg,
    /// Show which tasks would restart, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub waves: RolloutFlags,
}

/// The command-line arguments of `longshore flow rollback`.
#[derive(Debug, Args)]
pub struct Rollback {
    #[command(flatten)]
    pub instance: InstanceArg,
    /// What to undo if a secret has changed last: `version` keeps the new value and undoes the last upgrade or update,
    /// and `secret` returns to the older value
    #[arg(long, value_parser = ["version", "secret"], value_name = "WHAT")]
    pub undo: Option<String>,
    /// Show which settings, secrets and tasks would change, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub waves: RolloutFlags,
}

/// The command-line arguments of `longshore flow promote`.
#[derive(Debug, Args)]
pub struct Promote {
    #[command(flatten)]
    pub instance: InstanceArg,
    #[command(flatten)]
    pub consents: ConsentFlags,
    /// Ignore the instance's maintenance window
    #[arg(long)]
    pub now: bool,
    /// Show which tasks would restart, end and start, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Show progress until the rollout has finished or waits for its window (the default)
    #[arg(long, overrides_with = "detach")]
    wait: bool,
    /// Return immediately; use `flow show` to check the progress
    #[arg(long)]
    pub detach: bool,
}

/// The command-line arguments of `longshore flow stop`, `pause`, `resume` and `release`.
#[derive(Debug, Args)]
pub struct StateChange {
    #[command(flatten)]
    pub instance: InstanceArg,
    /// Wait until all tasks have reached the new state (up to --timeout)
    #[arg(long)]
    pub wait: bool,
}

/// The positional command-line argument that names an instance (a started flow).
#[derive(Debug, Args)]
pub struct InstanceArg {
    /// Name of the instance
    pub instance: String,
}
