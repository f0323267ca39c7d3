//! Command-line definitions. The doc comments on clap types are the `--help` text. `main` dispatches the commands.

pub mod app;
pub mod apply;
pub mod cluster;
pub mod context;
pub mod credential;
pub mod data;
mod empty;
pub mod events;
pub mod file;
pub mod fleet;
pub mod flow;
mod help;
pub mod kv;
pub mod local;
pub mod login;
pub mod maintenance;
pub mod map;
pub mod node;
pub mod on_site;
pub mod outcome;
pub mod queue;
pub mod rollout;
pub mod secret;
pub mod service;
pub mod shell;
pub mod snapshot;
pub mod status;
pub mod task;
pub mod token;
pub mod topic;
pub mod webhook;

pub use longshore_input::parse_size as bytes;

use crate::output::Format;
use clap::{Args as ClapArgs, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use longshore_state::Selector;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

/// Run programs on a large fleet of machines from a few control nodes.
#[derive(Debug, Parser)]
#[command(name = "longshore", version, arg_required_else_help = true)]
#[command(after_help = help::EXAMPLES_AND_EXIT_CODES)]
pub struct Args {
    #[command(flatten)]
    pub globals: Globals,
    #[command(subcommand)]
    pub command: Command,
}

impl Args {
    /// Parses a command line, and rejects empty values.
    pub fn try_parse_checked(
        words: impl IntoIterator<Item = impl Into<OsString> + Clone>,
    ) -> Result<Self, clap::Error> {
        let mut command = help::with_groups(Self::command());
        let words: Vec<OsString> = words.into_iter().map(Into::into).collect();
        let matches = command.try_get_matches_from_mut(&words).map_err(|error| {
            if error.kind() != clap::error::ErrorKind::MissingSubcommand {
                return error;
            }
            // clap shows the help only if there is no argument, and it counts environment variables as arguments.
            let without_env = help::with_groups(Self::command()).mut_args(|arg| arg.env(None));
            without_env.try_get_matches_from(&words).err().unwrap_or(error)
        })?;
        empty::check(&command, &matches)?;
        let mut args = Self::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;
        if matches.value_source("timeout") == Some(clap::parser::ValueSource::CommandLine) {
            args.globals.explicit_timeout = Some(args.globals.timeout);
        }
        Ok(args)
    }
}

/// Options that every command accepts.
#[derive(Debug, ClapArgs)]
pub struct Globals {
    /// Output format; `wide` is a table with more columns [default: table]
    // `app pack -o FILE` overrides this option, so both must have the same id and type.
    #[arg(id = "output", short = 'o', long = "output", global = true, value_name = "FORMAT")]
    #[arg(value_parser = ["table", "json", "wide"], help_heading = "Global options")]
    output: Option<String>,
    /// Address of a control node's API: unix:///PATH, http://HOST:PORT or https://HOST:PORT
    /// [default: the current context, or the control node of this machine]
    #[arg(long, global = true, env = "LONGSHORE_API", value_name = "URL", help_heading = "Global options")]
    pub api: Option<String>,
    /// File that contains the API access token. Alternatively, set LONGSHORE_TOKEN to the token itself
    #[arg(long, global = true, env = "LONGSHORE_TOKEN_FILE", value_name = "FILE", help_heading = "Global options")]
    pub token_file: Option<PathBuf>,
    /// Saved context to use instead of the current one (see `longshore context`)
    #[arg(long, global = true, value_name = "NAME", help_heading = "Global options")]
    pub context: Option<String>,
    /// How long to wait for a response
    #[arg(long, global = true, value_parser = parse_duration, default_value = "30s", value_name = "DURATION")]
    #[arg(help_heading = "Global options")]
    pub timeout: Duration,
    /// `--timeout` unless it is the default, for waits that otherwise have no limit.
    #[arg(skip)]
    pub explicit_timeout: Option<Duration>,
}

impl Globals {
    /// Returns the output format selected with `-o`.
    pub fn format(&self) -> Format {
        match self.output.as_deref() {
            Some("json") => Format::Json,
            Some("wide") => Format::Wide,
            _ => Format::Table,
        }
    }
}

/// The consistency option of read commands.
#[derive(Debug, Clone, Copy, ClapArgs)]
pub struct ReadOptions {
    /// Read this control node's local state. Works without quorum, but the result may be stale
    #[arg(long)]
    pub local: bool,
}

/// The top-level subcommands. Each also needs a place in `help::GROUPS`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Start a development cluster in a single process
    Dev(local::Dev),
    /// Generate the configuration and secrets for a new cluster
    Init(local::Init),
    /// Join this machine to a cluster as a worker, using a join token
    Join(token::Join),
    /// Run a node in the foreground
    Run(local::Run),
    /// Validate or print a configuration file
    #[command(subcommand)]
    Config(local::Config),
    /// Resolve a cluster URI and show each DNS lookup
    Discover(local::Discover),
    /// Check that a node can reach and join its cluster
    ///
    /// Changes nothing.
    Doctor(local::ConfigFile),
    /// Show what needs attention, and what to do about it
    ///
    /// Exits with 1 if anything does.
    Status(status::Status),
    /// Manage the cluster's control nodes and limits
    #[command(subcommand)]
    Cluster(cluster::Cluster),
    /// Print a one-time login link for the web dashboard
    Dashboard {
        /// Make the browser session read-only, for example for a wall display
        #[arg(long)]
        read_only: bool,
    },
    /// Show the cluster's event log, including who made each change
    Events(events::Events),
    /// List, label, drain, upgrade and remove nodes
    #[command(subcommand)]
    Node(node::Node),
    /// Look at this machine's tasks or restart them, without the cluster
    Local(on_site::Local),
    /// Drain the worker on this machine, for example before a shutdown
    Drain(node::DrainLocal),
    /// Manage node credentials: create, rotate, revoke
    #[command(subcommand)]
    Credential(credential::Credential),
    /// Sign in with the company's account, or as a CI job
    ///
    /// Opens the browser, and saves the token in the context. Over ssh, open the printed address on any machine, and
    /// paste the address at which the browser ends. In GitHub Actions, it uses the job's ID token.
    Login(login::Login),
    /// End your login, and remove its token from the context
    Logout,
    /// Manage API access tokens: create, list, revoke
    #[command(subcommand)]
    Token(token::Token),
    /// Manage contexts: saved addresses and credentials of clusters
    #[command(subcommand)]
    Context(context::Context),
    /// Manage webhooks, which send events to chat tools and other URLs
    #[command(subcommand)]
    Webhook(webhook::Webhook),
    /// Manage secrets: passwords and keys that only tasks can read
    #[command(subcommand)]
    Secret(secret::Secret),
    /// Pack, deploy and remove apps
    #[command(subcommand)]
    App(app::App),
    /// Start, stop and update the flows of apps
    #[command(subcommand)]
    Flow(flow::Flow),
    /// Deploy, start and update what a file declares
    ///
    /// The file declares flows and topics. Only what differs from it is changed.
    Apply(apply::Apply),
    /// Manage tasks and read their logs
    #[command(subcommand)]
    Task(task::Task),
    /// Show the services of tasks, and the paths of their connections
    #[command(subcommand)]
    Service(service::Service),
    /// List, save, load, delete and restore app data on workers
    #[command(subcommand)]
    Data(data::Data),
    /// Run a command on workers
    Exec(fleet::Exec),
    /// Open a shell on a worker
    ///
    /// Needs `node configure NODE --set worker.shell=true`. To disconnect, type Enter, then ~ and a period. If standard input is
    /// not a terminal, the shell reads a script from it.
    Shell(shell::Shell),
    /// Show and cancel the commands and files that wait for workers
    #[command(subcommand)]
    Queue(queue::Queue),
    /// Send a request to an app on workers and print the replies
    Request(fleet::Request),
    /// Run a job for each file or line on the workers with free slots
    Map(map::Map),
    /// Look up the outcome of a request whose reply was lost
    Outcome(outcome::Outcome),
    /// Copy files to and from workers
    #[command(subcommand)]
    File(file::File),
    /// Forward a local port to a service, or to a TCP port on a worker
    Forward(file::Forward),
    /// Read, write and watch keys
    #[command(subcommand)]
    Kv(kv::Kv),
    /// Append, read and follow records in topics
    #[command(subcommand)]
    Topic(topic::Topic),
    /// Save, verify and restore snapshots of the cluster state
    #[command(subcommand)]
    Snapshot(snapshot::Snapshot),
    /// Recover from one control node after a permanent loss of quorum
    Recover(snapshot::Recover),
    /// Print the version
    Version,
    /// Print a completion script for your shell
    Completions(local::Completions),
    /// Generate man pages for all commands
    Man(local::Man),
}

impl Command {
    /// The log level used when `LONGSHORE_LOG` is unset: a node logs its activity, other commands only problems.
    pub const fn default_log_level(&self) -> &'static str {
        match self {
            Self::Run(_) => "info",
            // Nodes that start and stop at the same time always log harmless warnings about each other.
            Self::Dev(_) => "error",
            _ => "warn",
        }
    }
}

/// Upper limit for duration arguments, low enough that adding durations cannot overflow.
const MAX_DURATION: Duration = Duration::from_secs(100 * 366 * 24 * 3600);

/// Parses a positive duration with a unit, such as `500ms` or `1m 30s`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    match longshore_input::parse_duration(text) {
        Ok(duration) if duration.is_zero() => Err("the duration must be greater than 0".to_owned()),
        Ok(duration) if duration > MAX_DURATION => Err("the duration must be at most 100 years".to_owned()),
        other => other,
    }
}

/// Parses the value of `--where`. The CLI validates it too, because an older control node would misinterpret
/// `ram<16` instead of rejecting it.
pub fn parse_selector(text: &str) -> Result<String, String> {
    if text.trim().is_empty() {
        return Err(
            "the selector is empty (is a shell variable unset?); use role=worker to select all workers".to_owned()
        );
    }
    Selector::parse(text).map(|selector| selector.to_string()).map_err(|failure| failure.message)
}

/// Parses `key=value`.
pub fn parse_key_value(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("expected key=value".to_owned()),
    }
}

#[cfg(test)]
mod reference;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definitions_are_valid() {
        Args::command().debug_assert();
    }

    #[test]
    fn every_where_option_rejects_an_empty_selector() {
        let mut commands = vec![Args::command()];
        let mut checked = 0;
        while let Some(command) = commands.pop() {
            commands.extend(command.get_subcommands().cloned());
            if command.get_arguments().any(|argument| argument.get_long() == Some("where")) {
                let result = command.clone().try_get_matches_from(["command", "--where", " "]);
                assert!(result.is_err_and(|error| error.to_string().contains("selector is empty")), "{command}");
                checked += 1;
            }
        }
        assert!(checked >= 10, "{checked}");
    }

    /// An option that the help omits is dropped by a user who stores the others again.
    #[test]
    fn help_names_every_stored_option() {
        let root = Args::command();
        let command = |name| root.find_subcommand("flow").unwrap().find_subcommand(name).unwrap();
        let flag = command("update").get_arguments().find(|argument| argument.get_id() == "store_options").unwrap();
        let stored = <rollout::StorableFlags as clap::Args>::augment_args(clap::Command::new("stored"));
        for help in [command("start").get_after_help(), flag.get_help()].map(|help| help.unwrap().to_string()) {
            for name in stored.get_arguments().map(|argument| argument.get_long().unwrap()) {
                assert!(help.contains(&format!("--{name}")), "--{name} is missing from: {help}");
            }
        }
    }

    #[test]
    fn app_pack_overrides_the_global_output_option() {
        let args = Args::parse_from(["longshore", "app", "pack", "dir", "-o", "file.tar"]);
        let Command::App(app::App::Pack(pack)) = args.command else { panic!("app pack") };
        assert_eq!(pack.file.as_deref(), Some("file.tar"));
        let args = Args::parse_from(["longshore", "app", "list", "-o", "json"]);
        assert_eq!(args.globals.format(), Format::Json);
        assert!(Args::try_parse_from(["longshore", "app", "list", "-o", "yaml"]).is_err());
    }

    #[test]
    fn durations_need_a_unit_and_must_be_in_range() {
        assert_eq!(parse_duration("500ms"), Ok(Duration::from_millis(500)));
        assert!(["30", "0s", "20M", "101years"].into_iter().all(|invalid| parse_duration(invalid).is_err()));
    }
}
