//! Generates docs/reference/commands.md from the clap definitions. Run `just generate` to update the file.

use super::Args;
use super::help::GROUPS;
use crate::error::Exit;
use clap::builder::StyledStr;
use clap::{Arg, Command, CommandFactory as _};

/// The non-zero exit codes and their descriptions in the command reference.
const EXIT_CODES: [(Exit, &str); 7] = [
    (Exit::Failed, "any other failure"),
    (Exit::Usage, "incorrect usage or invalid input"),
    (Exit::NotFound, "not found, or a selector matches no node"),
    (Exit::Conflict, "conflict: the name is taken, a condition failed, or the state does not allow it"),
    (Exit::TimedOut, "timeout"),
    (Exit::Unreachable, "no quorum, or a control node or worker cannot be reached"),
    (Exit::Unauthenticated, "no valid token, or permission denied"),
];

#[test]
fn command_reference_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/commands.md");
    let expected = render_page();
    if std::env::var_os("WRITE_COMMANDS").is_some() {
        return std::fs::write(path, expected).unwrap();
    }
    let committed = std::fs::read_to_string(path).unwrap_or_default();
    let first = committed.lines().zip(expected.lines()).find(|(old, new)| old != new);
    assert!(
        committed == expected,
        "docs/reference/commands.md is outdated; run `just generate`. First difference: {first:?}"
    );
}

/// Renders the full Markdown text of docs/reference/commands.md.
fn render_page() -> String {
    let mut root = Args::command();
    root.build();
    let mut page = "# Commands\n\n<!-- Generated from the help texts by `just generate`. -->\n\n\
        Results go to standard output, messages to standard error. See also the [global options](#global-options) and \
        [exit codes](#exit-codes).\n"
        .to_owned();
    let find = |name: &&str| root.find_subcommand(name).unwrap();
    for (heading, names) in GROUPS {
        page += &format!("\n| {heading} | |\n|---|---|\n");
        for command in names.iter().map(find) {
            let about = to_markdown(command.get_about());
            page += &format!("| [`{0}`](#longshore-{0}) | {about} |\n", command.get_name());
        }
    }
    page += "\n## Global options\n";
    page += &render_table(root.get_arguments().filter(|argument| argument.is_global_set()));
    page += "\n## Exit codes\n\n| code | meaning |\n|---|---|\n| 0 | success |\n";
    page.extend(EXIT_CODES.map(|(exit, meaning)| format!("| {} | {meaning} |\n", exit as u8)));
    page += "\n[`exec`](../topics/remote-access.md#running-a-command-on-many-machines) exits with the highest exit code of its commands. A write that failed with 5 or 6 may have taken \
        effect; if so, the error message mentions it.\n";
    for command in GROUPS.iter().flat_map(|(_, names)| *names).map(find) {
        write_section(command, 2, &mut page);
    }
    page
}

fn visible_subcommands(parent: &Command) -> impl Iterator<Item = &Command> {
    parent.get_subcommands().filter(|command| !command.is_hide_set() && command.get_name() != "help")
}

/// Appends the Markdown section of a command and its subcommands to `page`. `depth` is the heading level.
fn write_section(command: &Command, depth: usize, page: &mut String) {
    let name = command.get_bin_name().unwrap();
    *page += &format!("\n{} `{name}`\n", "#".repeat(depth));
    for paragraph in command.get_long_about().or(command.get_about()).unwrap().to_string().split("\n\n") {
        *page += &format!("\n{}.\n", to_markdown(Some(&paragraph.to_owned().into())).trim_end_matches('.'));
    }
    let aliases: Vec<&str> = command.get_visible_aliases().collect();
    if !aliases.is_empty() {
        *page += &format!("Alias: `{}`.\n", aliases.join("`, `"));
    }
    let is_own = |argument: &&Arg| !argument.is_global_set() && !argument.is_hide_set() && argument.get_id() != "help";
    if command.get_arguments().any(|argument| is_own(&argument)) {
        let usage = command.clone().render_usage().to_string();
        let lines: Vec<&str> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
        *page +=
            &format!("\n```text\n{}\n```\n{}", lines.join("\n"), render_table(command.get_arguments().filter(is_own)));
    }
    if let Some(after_help) = command.get_after_help() {
        *page += &format!("\n```text\n{after_help}\n```\n");
    }
    for subcommand in visible_subcommands(command) {
        write_section(subcommand, depth + 1, page);
    }
}

/// Renders command-line arguments as a Markdown table.
fn render_table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    format!("\n| argument | |\n|---|---|\n{}", arguments.map(render_row).collect::<String>())
}

/// Renders one command-line argument as a Markdown table row.
fn render_row(argument: &Arg) -> String {
    let mut parts =
        vec![to_markdown(argument.get_long_help().or(argument.get_help())).trim_end_matches('.').to_owned()];
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values().into_iter().filter(|value| !value.is_hide_set());
        let values = values.map(|value| match value.get_help() {
            Some(help) => format!("`{}` ({})", value.get_name(), to_markdown(Some(help))),
            None => format!("`{}`", value.get_name()),
        });
        let values = values.collect::<Vec<_>>().join(", ");
        if !values.is_empty() {
            parts.push(format!("Values: {values}"));
        }
        let defaults = argument.get_default_values().iter().filter(|value| !value.is_empty());
        parts.extend(defaults.map(|value| format!("Default: `{}`", value.display())));
    }
    parts.extend(argument.get_env().map(|name| format!("Variable: `{}`", name.display())));
    let short = match (argument.get_short(), argument.get_long()) {
        (Some(short), Some(_)) => format!("-{short}, "),
        _ => String::new(),
    };
    format!("| `{short}{}` | {} |\n", argument.to_string().replace('|', "\\|"), parts.join(". "))
}

/// Converts a help text to a single line of Markdown.
fn to_markdown(help: Option<&StyledStr>) -> String {
    let mut out = String::new();
    let mut is_code = false;
    for character in help.map(ToString::to_string).unwrap_or_default().chars() {
        is_code ^= character == '`';
        if character == '|' || (!is_code && "<*".contains(character)) {
            out.push('\\');
        }
        out.push(if character == '\n' { ' ' } else { character });
    }
    out
}
