//! Rejects empty values on the command line. They usually come from an unset shell variable, and treating one as absent
//! would aim the command at another cluster or at more nodes than intended.

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, Command};

/// The ids of the arguments that hold data, a prefix, a position to resume from or a relative path, for which empty is a
/// valid value.
const MAY_BE_EMPTY: [&str; 11] =
    ["value", "expect", "prefix", "after", "text", "second", "third", "command", "arguments", "labels", "to"];

/// Fails if an argument of `command` or of its selected subcommand is empty or blank.
pub(super) fn check(command: &Command, matches: &ArgMatches) -> Result<(), clap::Error> {
    for argument in command.get_arguments() {
        let id = argument.get_id().as_str();
        let Ok(Some(mut values)) = matches.try_get_raw(id) else { continue };
        let is_record_key = argument.get_long() == Some("key");
        if MAY_BE_EMPTY.contains(&id) || is_record_key || matches.value_source(id) != Some(ValueSource::CommandLine) {
            continue;
        }
        // A key or a file may be named with a space.
        let is_empty = |value: &std::ffi::OsStr| {
            value.is_empty() || (!argument.is_positional() && value.as_encoded_bytes().trim_ascii().is_empty())
        };
        if values.any(is_empty) {
            let name = argument.get_long().map_or_else(|| argument.to_string(), |long| format!("--{long}"));
            return Err(clap::Error::raw(
                ErrorKind::InvalidValue,
                format!("the value of {name} is empty (is a shell variable unset?)\n"),
            ));
        }
    }
    match matches.subcommand().and_then(|(name, matches)| Some((command.find_subcommand(name)?, matches))) {
        Some((subcommand, matches)) => check(subcommand, matches),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use crate::args::Args;

    /// Parses a command line in which `''` stands for an empty word.
    fn parse(line: &str) -> Result<Args, clap::Error> {
        Args::try_parse_checked(["longshore"].into_iter().chain(line.split(' ').map(|word| word.trim_matches('\''))))
    }

    #[test]
    fn empty_targets_and_options_are_rejected() {
        for line in [
            "--api '' kv put a b",
            "kv put a b --api=",
            "kv put a b --context ''",
            "flow start shop --name ''",
            "flow run backup --node ''",
            "task list --instance ''",
            "exec '' -- true",
            "data remove shop w1 --app ''",
        ] {
            assert!(parse(line).is_err_and(|error| error.to_string().contains("is empty")), "{line}");
        }
    }

    #[test]
    fn empty_data_is_accepted() {
        for line in [
            "kv put a ''",
            "kv cas a b --expect ''",
            "kv list ''",
            "exec w1 -- echo ''",
            "request w1 shop ''",
            "topic append a ''",
            "file send a w1 --to ''",
        ] {
            assert!(parse(line).is_ok(), "{line}");
        }
    }
}
