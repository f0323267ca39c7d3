//! Arguments of `longshore exec` and `longshore request`.

use clap::Args;

/// Which workers.
#[derive(Debug, Args)]
pub(crate) struct Picked {
    /// All workers that this picks, for example `dc=eu && !gpu`
    #[arg(long = "where", value_parser = super::selector, value_name = "SELECTOR", conflicts_with = "all")]
    pub(crate) selector: Option<String>,
    /// All workers
    #[arg(long)]
    pub(crate) all: bool,
    /// At most so many at a time, for example 10 or 10%
    #[arg(long, value_name = "N")]
    pub(crate) batch: Option<String>,
}

impl Picked {
    /// The selector, if there is one: an empty one picks all.
    pub(crate) fn selector(&self) -> Option<&str> {
        if self.all { Some("") } else { self.selector.as_deref() }
    }
}

/// `longshore exec`
#[derive(Debug, Args)]
#[command(override_usage = "longshore exec [OPTIONS] <NODE...|--where SELECTOR|--all> -- COMMAND...")]
#[command(
    after_help = "Each line of output begins with the worker's name. The exit code is the highest of all workers. \
--timeout is the time for each worker.\n\nWorkers refuse this until their configuration allows it: worker.exec = \"any\", or a \
list of programs."
)]
pub(crate) struct Exec {
    /// Names, node ids or short ids of workers
    #[arg(value_name = "NODE")]
    pub(crate) nodes: Vec<String>,
    #[command(flatten)]
    pub(crate) picked: Picked,
    /// Read standard input to its end, and pass it to the program on each worker
    #[arg(short = 'i', long)]
    pub(crate) stdin: bool,
    /// The program and its arguments
    #[arg(last = true, value_name = "COMMAND")]
    pub(crate) command: Vec<String>,
}

impl Exec {
    /// What is missing, or too much.
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        if self.command.is_empty() {
            return Err("write `--` before the program, for example: longshore exec --all -- uptime");
        }
        if self.nodes.is_empty() == self.picked.selector().is_none() {
            return Err("say which workers in one of three ways: their names, --where SELECTOR, or --all");
        }
        Ok(())
    }
}

/// `longshore request`
#[derive(Debug, Args)]
#[command(
    override_usage = "longshore request NODE APP[/NAME] [BODY]\n       longshore request --where SELECTOR APP[/NAME] [BODY]\n       \
longshore request --task TASK APP[/NAME] [BODY]"
)]
#[command(after_help = "The built-in services `node` (the machine) and `echo` take the place of an app.")]
pub(crate) struct Request {
    /// The worker, unless --where, --all or --task says which
    #[arg(value_name = "NODE")]
    pub(crate) first: String,
    /// The app, and which of its requests if it is not `main`
    #[arg(value_name = "APP[/NAME]", allow_hyphen_values = true)]
    pub(crate) second: Option<String>,
    /// What to ask; `-` reads standard input
    #[arg(value_name = "BODY", allow_hyphen_values = true)]
    pub(crate) third: Option<String>,
    #[command(flatten)]
    pub(crate) picked: Picked,
    /// Ask this running task, for example counter-2
    #[arg(long, conflicts_with_all = ["selector", "all"])]
    pub(crate) task: Option<String>,
}

/// A request as it is meant.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Question<'a> {
    pub(crate) node: Option<&'a str>,
    pub(crate) app: &'a str,
    pub(crate) body: Option<&'a str>,
}

impl Request {
    /// Which word is what: without the node, all stand one place earlier.
    ///
    /// # Errors
    /// What is missing, or too much.
    pub(crate) fn question(&self) -> Result<Question<'_>, String> {
        let (first, second, third) = (self.first.as_str(), self.second.as_deref(), self.third.as_deref());
        if self.picked.selector().is_none() && self.task.is_none() {
            let app = second.ok_or("name the app too: longshore request NODE APP[/NAME] [BODY]")?;
            return Ok(Question { node: Some(first), app, body: third });
        }
        match third {
            None => Ok(Question { node: None, app: first, body: second }),
            Some(_) => Err("leave out the node: --where, --all or --task says which".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::args::{Args, Command};
    use clap::Parser as _;

    #[test]
    fn a_command_follows_two_dashes() {
        let Command::Exec(exec) =
            Args::parse_from(["longshore", "exec", "a", "b", "--batch", "10%", "--", "ls", "-l", "--all"]).command
        else {
            panic!("exec")
        };
        assert_eq!(
            (exec.nodes, exec.command),
            (vec!["a".into(), "b".into()], vec!["ls".into(), "-l".into(), "--all".into()])
        );
        for wrong in
            [&["exec", "--", "ls"][..], &["exec", "a"], &["exec", "a", "--all", "--", "ls"], &["exec", "--all"]]
        {
            let command = Args::parse_from([&["longshore"][..], wrong].concat()).command;
            assert!(matches!(command, Command::Exec(exec) if exec.check().is_err()), "{wrong:?}");
        }
    }

    #[test]
    fn a_request_names_a_node_or_picks_many() {
        let question = |words: &[&str]| {
            let Command::Request(request) = Args::parse_from([&["longshore", "request"][..], words].concat()).command
            else {
                panic!("request")
            };
            let question =
                request.question().map(|it| [it.node, Some(it.app), it.body].map(|word| word.map(str::to_owned)));
            question.ok()
        };
        let words = |words: [Option<&str>; 3]| Some(words.map(|word| word.map(str::to_owned)));
        assert_eq!(question(&["w1", "app/a", "-5", "-o", "json"]), words([Some("w1"), Some("app/a"), Some("-5")]));
        assert_eq!(question(&["w1", "node", "-o", "json"]), words([Some("w1"), Some("node"), None]));
        assert_eq!(question(&["--where", "dc=eu", "app", "x"]), words([None, Some("app"), Some("x")]));
        assert_eq!(question(&["--task", "a-1", "app"]), words([None, Some("app"), None]));
        assert_eq!(question(&["w1"]), None);
        assert_eq!(question(&["--all", "w1", "app", "x"]), None);
    }
}
