//! Arguments of `longshore exec` and `longshore request`.

use super::queue::QueueOptions;
use clap::Args;

/// Options that select the target workers of a command.
#[derive(Debug, Args)]
pub struct WorkerSelection {
    /// Select the workers that match this selector, for example `dc=eu && !gpu`
    #[arg(long = "where", value_parser = super::parse_selector, value_name = "SELECTOR", conflicts_with = "all")]
    pub selector: Option<String>,
    /// Select all workers
    #[arg(long)]
    pub all: bool,
    /// Maximum number of workers at a time, for example 10 or 10%
    #[arg(long, value_name = "N")]
    pub batch: Option<String>,
}

impl WorkerSelection {
    /// Returns the selector, if any. `--all` yields the empty selector, which matches all workers.
    pub fn selector(&self) -> Option<&str> {
        if self.all { Some("") } else { self.selector.as_deref() }
    }
}

/// `longshore exec`
#[derive(Debug, Args)]
#[command(override_usage = "longshore exec [OPTIONS] <NODE...|--where SELECTOR|--all> -- COMMAND...")]
#[command(
    after_help = "Each line of output is prefixed with the worker's name. The exit code is the highest across all workers. \
--timeout applies to each worker separately.\n\nWorkers reject commands unless they are allowed: \
longshore node configure NODE --set worker.exec=any, or a list of executables."
)]
pub struct Exec {
    /// Names, node ids or short ids of workers
    #[arg(value_name = "NODE")]
    pub nodes: Vec<String>,
    #[command(flatten)]
    pub selection: WorkerSelection,
    #[command(flatten)]
    pub queueing: QueueOptions,
    /// Read standard input until EOF and pass it to the command on each worker
    #[arg(short = 'i', long)]
    pub stdin: bool,
    /// Command to run, followed by its arguments
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}

impl Exec {
    /// Checks that a command is given and that the workers are selected in exactly one way.
    pub fn validate(&self) -> Result<(), &'static str> {
        if self.command.is_empty() {
            return Err("put `--` before the command, for example: longshore exec --all -- uptime");
        }
        if self.nodes.is_empty() == self.selection.selector().is_none() {
            return Err("select workers in exactly one way: by name, with --where SELECTOR, or with --all");
        }
        Ok(())
    }
}

/// `longshore request`
#[derive(Debug, Args)]
#[command(
    override_usage = "longshore request NODE APP[/NAME] [BODY]\n       longshore request --where SELECTOR APP[/NAME] [BODY]\n       \
longshore request --task TASK APP[/NAME] [BODY]\n       longshore request --any [--where SELECTOR] APP[/NAME] [BODY]\n       \
longshore request --key KEY APP[/NAME] [BODY]"
)]
#[command(after_help = "The built-in handlers `node` (machine information) and `echo` can be used in place of an app.")]
pub struct Request {
    /// Target worker; omit it with --where, --all, --task, --any or --key
    #[arg(value_name = "NODE")]
    pub first: String,
    /// Name of the app, and of the request if it is not `main`
    #[arg(value_name = "APP[/NAME]", allow_hyphen_values = true)]
    pub second: Option<String>,
    /// Request body; `-` reads standard input
    #[arg(value_name = "BODY", allow_hyphen_values = true)]
    pub third: Option<String>,
    #[command(flatten)]
    pub selection: WorkerSelection,
    /// Send the request to this running task, for example counter-2
    #[arg(long, conflicts_with_all = ["selector", "all"])]
    pub task: Option<String>,
    /// Send the request to one worker that has a free slot, and print only its reply
    #[arg(long, conflicts_with_all = ["all", "task", "batch"])]
    pub any: bool,
    /// Send the request to the task that holds this key's partition, and print only its reply
    #[arg(long, conflicts_with_all = ["selector", "all", "task", "batch", "any"], allow_hyphen_values = true)]
    pub key: Option<String>,
}

/// The positional arguments of `longshore request`, assigned to their meanings.
#[derive(Debug, PartialEq, Eq)]
pub struct ParsedRequest<'a> {
    /// The target worker; `None` if an option selects the target.
    pub node: Option<&'a str>,
    /// The `APP[/NAME]` argument.
    pub app: &'a str,
    pub body: Option<&'a str>,
}

impl Request {
    /// Interprets the positional arguments. When the node is omitted, the others shift one position to the left.
    ///
    /// # Errors
    /// Returns a usage message if an argument is missing or superfluous.
    pub fn parse_positionals(&self) -> Result<ParsedRequest<'_>, String> {
        let first = self.first.as_str();
        let second = self.second.as_deref();
        let third = self.third.as_deref();
        if self.selection.selector().is_none() && self.task.is_none() && !self.any && self.key.is_none() {
            let app = second.ok_or("missing app name; usage: longshore request NODE APP[/NAME] [BODY]")?;
            return Ok(ParsedRequest { node: Some(first), app, body: third });
        }
        match third {
            None => Ok(ParsedRequest { node: None, app: first, body: second }),
            Some(_) => Err("a node cannot be combined with --where, --all, --task, --any or --key".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::args::{Args, Command};
    use clap::Parser as _;

    #[test]
    fn exec_needs_a_target_and_a_command_after_two_dashes() {
        let Command::Exec(exec) =
            Args::parse_from(["longshore", "exec", "a", "b", "--batch", "10%", "--", "ls", "-l", "--all"]).command
        else {
            panic!("exec")
        };
        assert_eq!(
            (exec.nodes, exec.command),
            (vec!["a".into(), "b".into()], vec!["ls".into(), "-l".into(), "--all".into()])
        );
        for invalid in
            [&["exec", "--", "ls"][..], &["exec", "a"], &["exec", "a", "--all", "--", "ls"], &["exec", "--all"]]
        {
            let command = Args::parse_from([&["longshore"][..], invalid].concat()).command;
            assert!(matches!(command, Command::Exec(exec) if exec.validate().is_err()), "{invalid:?}");
        }
    }

    #[test]
    fn request_takes_either_a_node_or_a_selector() {
        let parse = |args: &[&str]| {
            let Command::Request(request) = Args::parse_from([&["longshore", "request"][..], args].concat()).command
            else {
                panic!("request")
            };
            let parsed = request.parse_positionals().ok()?;
            Some([parsed.node, Some(parsed.app), parsed.body].map(|arg| arg.map(str::to_owned)))
        };
        let expected = |args: [Option<&str>; 3]| Some(args.map(|arg| arg.map(str::to_owned)));
        assert_eq!(parse(&["w1", "app/a", "-5", "-o", "json"]), expected([Some("w1"), Some("app/a"), Some("-5")]));
        assert_eq!(parse(&["w1", "node", "-o", "json"]), expected([Some("w1"), Some("node"), None]));
        assert_eq!(parse(&["--where", "dc=eu", "app", "x"]), expected([None, Some("app"), Some("x")]));
        assert_eq!(parse(&["--task", "a-1", "app"]), expected([None, Some("app"), None]));
        assert_eq!(parse(&["w1"]), None);
        assert_eq!(parse(&["--all", "w1", "app", "x"]), None);
    }
}
