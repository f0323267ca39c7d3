//! The command line as typed, with its help. `main` decides what runs.

pub(crate) mod app;
pub(crate) mod apply;
pub(crate) mod cluster;
pub(crate) mod context;
pub(crate) mod credential;
pub(crate) mod data;
pub(crate) mod events;
pub(crate) mod file;
pub(crate) mod fleet;
pub(crate) mod flow;
pub(crate) mod kv;
pub(crate) mod local;
pub(crate) mod node;
pub(crate) mod outcome;
pub(crate) mod secret;
pub(crate) mod snapshot;
pub(crate) mod task;
pub(crate) mod token;
pub(crate) mod topic;
pub(crate) mod webhook;

pub(crate) use longshore_input::size as bytes;

use crate::output::Format;
use clap::{Args as ClapArgs, Parser, Subcommand};
use longshore_control::Selector;
use std::path::PathBuf;
use std::time::Duration;

/// Run programs on a large fleet of machines from a few control nodes.
#[derive(Debug, Parser)]
#[command(name = "longshore", version, arg_required_else_help = true)]
#[command(after_help = "Exit codes: 0 ok, 1 failed, 2 wrong usage, 3 not found, 4 conflict, 5 timeout, \
6 no quorum or not reachable, 7 not allowed")]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) globals: Globals,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// Options of every command.
#[derive(Debug, ClapArgs)]
pub(crate) struct Globals {
    /// Output format; `wide` is a table with more columns [default: table]
    // `app pack -o FILE` replaces it there, so both have the same identifier and type.
    #[arg(id = "output", short = 'o', long = "output", global = true, value_name = "FORMAT")]
    #[arg(value_parser = ["table", "json", "wide"], help_heading = "Global options")]
    output: Option<String>,
    /// Address of a control node's API: unix:///PATH, http://HOST:PORT or https://HOST:PORT
    /// [default: the current context, or the control node of this machine]
    #[arg(long, global = true, env = "LONGSHORE_API", value_name = "URL", help_heading = "Global options")]
    pub(crate) api: Option<String>,
    /// File with the access token for the API. LONGSHORE_TOKEN can contain the token itself
    #[arg(long, global = true, env = "LONGSHORE_TOKEN_FILE", value_name = "FILE", help_heading = "Global options")]
    pub(crate) token_file: Option<PathBuf>,
    /// Saved context to use instead of the current one (see `longshore context`)
    #[arg(long, global = true, value_name = "NAME", help_heading = "Global options")]
    pub(crate) context: Option<String>,
    /// How long to wait for an answer
    #[arg(long, global = true, value_parser = duration, default_value = "30s", value_name = "DURATION")]
    #[arg(help_heading = "Global options")]
    pub(crate) timeout: Duration,
}

impl Globals {
    /// How results are printed.
    pub(crate) fn format(&self) -> Format {
        match self.output.as_deref() {
            Some("json") => Format::Json,
            Some("wide") => Format::Wide,
            _ => Format::Table,
        }
    }
}

/// How fresh an answer must be.
#[derive(Debug, Clone, Copy, ClapArgs)]
pub(crate) struct Reading {
    /// Show what this control node knows: works without a majority too, but may be old
    #[arg(long)]
    pub(crate) local: bool,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a whole cluster in this process, to try things out
    Dev(local::Dev),
    /// Write the configuration and secrets of a new cluster
    Init(local::Init),
    /// Make this machine a worker of a cluster, with a join token
    Join(token::Join),
    /// Run a node in the foreground
    Run(local::Run),
    /// Check or print a configuration file
    #[command(subcommand)]
    Config(local::Config),
    /// Show which addresses a cluster URI leads to, and why
    Discover(local::Discover),
    /// Check that a node can reach and join its cluster; changes nothing
    Doctor(local::ConfigFile),
    /// Show and change the control nodes and limits of the cluster
    #[command(subcommand)]
    Cluster(cluster::Cluster),
    /// Print a one-time link to the dashboard in your browser
    Dashboard {
        /// Allow no changes from that browser, for example for a wall display
        #[arg(long)]
        read_only: bool,
    },
    /// Show what happened in the cluster, and who did it
    Events(events::Events),
    /// List nodes, label them, drain them, remove them
    #[command(subcommand)]
    Node(node::Node),
    /// Drain the worker on this machine, before the machine goes away
    Drain(node::DrainHere),
    /// Manage the credentials of nodes: create, rotate, revoke
    #[command(subcommand)]
    Credential(credential::Credential),
    /// Manage access tokens for the API: create, list, revoke
    #[command(subcommand)]
    Token(token::Token),
    /// Save the addresses, token and certificate of a cluster under a name
    #[command(subcommand)]
    Context(context::Context),
    /// Post events to chat tools and other HTTP receivers
    #[command(subcommand)]
    Webhook(webhook::Webhook),
    /// Store passwords and keys that only tasks can read
    #[command(subcommand)]
    Secret(secret::Secret),
    /// Pack, deploy and remove apps
    #[command(subcommand)]
    App(app::App),
    /// Start and stop the flows of apps
    #[command(subcommand)]
    Flow(flow::Flow),
    /// Make flows and topics match a file: deploy, start and update what differs
    Apply(apply::Apply),
    /// List tasks and read their output
    #[command(subcommand)]
    Task(task::Task),
    /// List, delete and restore the data of apps on workers
    #[command(subcommand)]
    Data(data::Data),
    /// Run a program on workers
    Exec(fleet::Exec),
    /// Ask an app on workers, and print the replies
    Request(fleet::Request),
    /// Ask a worker what became of a request whose reply was lost
    Outcome(outcome::Outcome),
    /// Send files to workers, and get files from them
    #[command(subcommand)]
    File(file::File),
    /// Connect to a TCP port of a worker, for example with ssh
    Forward(file::Forward),
    /// Read, write and watch keys
    #[command(subcommand)]
    Kv(kv::Kv),
    /// Append, read and follow records in topics
    #[command(subcommand)]
    Topic(topic::Topic),
    /// Save, verify and restore the whole state of the cluster
    #[command(subcommand)]
    Snapshot(snapshot::Snapshot),
    /// Start over with one control node after a majority is lost for good
    Recover(snapshot::Recover),
    /// Measure this binary with longshore-bench, which must be beside it or on the PATH
    Bench {
        /// rpc, push, workers, fanout, kv, apply or edge, and its options
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<std::ffi::OsString>,
    },
    /// Print the version
    Version,
    /// Print a completion script for your shell
    Completions(local::Completions),
    /// Write the man pages of all commands
    Man(local::Man),
}

impl Command {
    /// The log level without `LONGSHORE_LOG`: a node logs what it does, a tool only what goes wrong.
    pub(crate) const fn log_level(&self) -> &'static str {
        match self {
            Self::Run(_) => "info",
            // Nodes that start and stop together always warn about each other.
            Self::Dev(_) => "error",
            _ => "warn",
        }
    }
}

/// Longest duration: no sum of such times overflows.
const LONGEST: Duration = Duration::from_secs(100 * 366 * 24 * 3600);

/// A duration with a unit, such as `500ms` or `1m 30s`.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    match longshore_input::duration(text) {
        Ok(duration) if duration.is_zero() => Err("it must be more than 0".to_owned()),
        Ok(duration) if duration > LONGEST => Err("it can be 100 years at most".to_owned()),
        other => other,
    }
}

/// The value of `--where`. It is parsed here too, because an older control node would misread `ram<16` instead of refusing it.
pub(crate) fn selector(text: &str) -> Result<String, String> {
    if text.trim().is_empty() {
        return Err("the selector is empty (an unset shell variable?); for all workers write role=worker".to_owned());
    }
    Selector::parse(&longshore_migrate::selector::accept_list(text))
        .map(|selector| selector.to_string())
        .map_err(|failure| failure.message)
}

/// `key=value`.
pub(crate) fn pair(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("write key=value".to_owned()),
    }
}

#[cfg(test)]
mod reference;

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory as _;

    #[test]
    fn definitions_are_sound() {
        Args::command().debug_assert();
    }

    #[test]
    fn every_where_refuses_an_empty_selector() {
        let (mut commands, mut checked) = (vec![Args::command()], 0);
        while let Some(command) = commands.pop() {
            commands.extend(command.get_subcommands().cloned());
            if command.get_arguments().any(|argument| argument.get_long() == Some("where")) {
                let refusal = command.clone().try_get_matches_from(["command", "--where", " "]);
                assert!(refusal.is_err_and(|error| error.to_string().contains("selector is empty")), "{command}");
                checked += 1;
            }
        }
        assert!(checked >= 10, "{checked}");
    }

    #[test]
    fn pack_has_its_own_output() {
        let args = Args::parse_from(["longshore", "app", "pack", "dir", "-o", "file.tar"]);
        let Command::App(app::App::Pack(pack)) = args.command else { panic!("app pack") };
        assert_eq!(pack.file.as_deref(), Some("file.tar"));
        let args = Args::parse_from(["longshore", "app", "list", "-o", "json"]);
        assert_eq!(args.globals.format(), Format::Json);
        assert!(Args::try_parse_from(["longshore", "app", "list", "-o", "yaml"]).is_err());
    }

    #[test]
    fn durations_have_units() {
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert!(["30", "0s", "20M", "101years"].into_iter().all(|wrong| duration(wrong).is_err()));
    }
}
