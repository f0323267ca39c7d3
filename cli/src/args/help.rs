//! The layout of `longshore --help`. clap cannot group subcommands, so a template lists them.

use clap::Command;
use std::fmt::Write as _;

/// Every top-level command under its heading, in the order of the help.
pub(super) const GROUPS: &[(&str, &[&str])] = &[
    ("Common commands", &["status", "apply", "app", "flow", "task", "node", "dashboard"]),
    ("Set up", &["dev", "init", "join", "run", "doctor", "config", "discover"]),
    ("Work on machines", &["shell", "exec", "file", "forward", "queue", "local", "drain"]),
    ("Resources of apps", &["secret", "data", "service", "kv", "topic", "request", "map", "outcome"]),
    ("Operate the cluster", &["cluster", "events", "webhook", "snapshot", "recover"]),
    ("Access", &["login", "logout", "token", "credential", "context"]),
    ("Other", &["version", "completions", "man"]),
];

const CONCEPTS: &str = "An app has flows. A started flow is an instance, with one task on each worker it runs on.";

pub(super) const EXAMPLES_AND_EXIT_CODES: &str = "\
Examples:
  longshore dev ./shop              Try an app on this machine
  longshore apply -f fleet.toml     Deploy, start and update what the file lists
  longshore status                  See what needs attention
  longshore flow show shop          See an instance and its tasks
  longshore task logs -f shop-1     Follow the output of a task
  longshore help flow start         Read about a command

Exit codes: 0 ok, 1 failed, 2 incorrect usage, 3 not found, 4 conflict,
5 timeout, 6 no quorum or not reachable, 7 permission denied";

/// Makes the help of the root command list its subcommands by group.
pub(super) fn with_groups(root: Command) -> Command {
    let (header, literal) = (*root.get_styles().get_header(), *root.get_styles().get_literal());
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().cloned().unwrap_or_default();
            let _ = writeln!(template, "  {literal}{:width$}{literal:#}  {about}", command.get_name());
        }
    }
    let _ = write!(template, "\n{header}Global options:{header:#}\n{{options}}{{after-help}}");
    let about = format!("{}\n\n{CONCEPTS}", root.get_about().cloned().unwrap_or_default());
    root.about(about).help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Args;
    use clap::CommandFactory as _;

    fn help(line: &str) -> String {
        Args::try_parse_checked(line.split(' ')).unwrap_err().to_string()
    }

    fn headings(help: &str) -> Vec<&str> {
        help.lines().filter(|line| !line.starts_with(' ')).filter_map(|line| line.strip_suffix(':')).collect()
    }

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let root = Args::command();
        let mut commands: Vec<_> =
            root.get_subcommands().filter(|it| !it.is_hide_set()).map(Command::get_name).collect();
        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands, "add each new command to GROUPS");
    }

    #[test]
    fn help_starts_with_the_common_commands_and_their_lines_fit_80_columns() {
        for line in ["longshore", "longshore -h", "longshore --help", "longshore help"] {
            let help = help(line);
            let groups = GROUPS.iter().map(|(heading, _)| *heading);
            assert_eq!(headings(&help), groups.chain(["Global options", "Examples"]).collect::<Vec<_>>(), "{line}");
            let (_, commands) = help.split_once("Common commands:\n").unwrap();
            let (commands, options) = commands.split_once("Global options:").unwrap();
            assert!(commands.starts_with("  status ") && options.contains("--api <URL>"), "{help}");
            // clap does not wrap the text of a template.
            assert_eq!(commands.lines().find(|line| line.len() > 80), None);
        }
    }

    #[test]
    fn flow_start_and_update_group_their_flags() {
        let expected =
            ["Arguments", "Options", "Placement", "Maintenance window", "Rollouts", "Global options", "Examples"];
        assert_eq!(headings(&help("longshore flow start --help")), expected);
        assert_eq!(headings(&help("longshore flow update --help")), expected);
    }

    #[test]
    fn examples_are_valid_command_lines() {
        for command in ["longshore --help", "longshore flow start --help", "longshore flow update --help"] {
            let help = help(command);
            let examples: Vec<_> = help.lines().filter(|line| line.starts_with("  longshore ")).collect();
            assert!(!examples.is_empty(), "{help}");
            for example in examples {
                let words = example.trim().split("  ").next().unwrap().split(' ');
                if let Err(error) = Args::try_parse_checked(words) {
                    assert_eq!(error.kind(), clap::error::ErrorKind::DisplayHelp, "{example}: {error}");
                }
            }
        }
    }
}
