//! Logging to standard error. `LONGSHORE_LOG` sets the level and `LONGSHORE_LOG_FORMAT` the format (`text` or `json`).

use crate::error::CliError;
use crate::output;
use std::io::IsTerminal as _;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

const LOG_LEVEL_ENV: &str = "LONGSHORE_LOG";
const LOG_FORMAT_ENV: &str = "LONGSHORE_LOG_FORMAT";
/// Silences libraries whose messages do not help an operator. For example, openraft logs an error for each message to
/// an unreachable node, hundreds per second. `LONGSHORE_LOG=openraft=debug` overrides this.
const NOISY_CRATES_FILTER: &str =
    "openraft=off,hickory_net=error,hickory_proto=error,hickory_resolver=error,tungstenite=error";

/// Initializes logging. The default level applies to the modules for which `LONGSHORE_LOG` has none.
pub(crate) fn init(default_level: &str) -> anyhow::Result<()> {
    let levels = std::env::var_os(LOG_LEVEL_ENV).unwrap_or_default();
    let (filter, invalid_entries) = parse_filter(&format!("{default_level},{}", levels.to_string_lossy()));
    // The formatter's level becomes the global one, which lets libraries skip their messages cheaply.
    let max_level = filter.iter().map(|(_, level)| level).chain(filter.default_level()).max();
    let builder =
        tracing_subscriber::fmt().with_max_level(max_level.unwrap_or(LevelFilter::OFF)).with_writer(output::stderr);
    match std::env::var(LOG_FORMAT_ENV).as_deref() {
        Ok("json") => builder.json().flatten_event(true).finish().with(filter).init(),
        Ok("text" | "") | Err(_) => {
            builder.fmt_fields(EscapedFields).with_ansi(use_color()).with_target(false).finish().with(filter).init()
        }
        Ok(other) => return Err(CliError::usage(format!("{LOG_FORMAT_ENV}='{other}': expected text or json")).into()),
    }
    for entry in invalid_entries {
        tracing::warn!(
            "ignoring '{entry}' in {LOG_LEVEL_ENV}: expected off, error, warn, info, debug, trace or MODULE=LEVEL"
        );
    }
    Ok(())
}

/// Parses a list of `LEVEL` and `MODULE=LEVEL`, in which later entries win. Also returns the invalid entries.
fn parse_filter(levels: &str) -> (Targets, Vec<String>) {
    let mut filter = Targets::new();
    let mut invalid_entries = Vec::new();
    let entries = NOISY_CRATES_FILTER.split(',').chain(levels.split(','));
    for entry in entries.map(str::trim).filter(|entry| !entry.is_empty()) {
        let (module, level) = match entry.split_once('=') {
            Some((module, "")) => (Some(module), "trace"),
            Some((module, level)) => (Some(module), level),
            // Any other lone word is more likely a misspelled level than a module.
            None if entry.starts_with("longshore") => (Some(entry), "trace"),
            None => (None, entry),
        };
        match (module, level.trim().parse::<LevelFilter>()) {
            (Some(module), Ok(level)) => filter = filter.with_target(module.trim(), level),
            (None, Ok(level)) => filter = filter.with_default(level),
            (_, Err(_)) => invalid_entries.push(entry.to_owned()),
        }
    }
    (filter, invalid_entries)
}

/// Escapes control characters in log fields, which often contain text from other nodes.
struct EscapedFields;

impl<'a> FormatFields<'a> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'a>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        for character in text.chars() {
            if character.is_control() {
                write!(writer, "{}", character.escape_debug())?;
            } else {
                writer.write_char(character)?;
            }
        }
        Ok(())
    }
}

/// Whether to color the output: only on a terminal, and not if `NO_COLOR` is set (<https://no-color.org>).
fn use_color() -> bool {
    std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing::Level;

    #[test]
    fn levels_override_the_defaults_and_tolerate_spaces_and_commas() {
        let (filter, invalid_entries) = parse_filter("warn,INFO, openraft=debug,");
        assert!(invalid_entries.is_empty());
        assert!(filter.would_enable("openraft::core", &Level::DEBUG));
        assert!(filter.would_enable("longshore", &Level::INFO));
        assert!(!filter.would_enable("longshore", &Level::DEBUG));
        assert!(!filter.would_enable("tungstenite", &Level::INFO));
        for levels in ["longshore=", "longshore"] {
            assert!(parse_filter(levels).0.would_enable("longshore", &Level::DEBUG), "{levels}");
        }
    }

    #[test]
    fn invalid_entry_is_reported_and_leaves_the_default() {
        for entry in ["verbose", "warning", "openraft=loud", "\"debug\""] {
            let (filter, invalid_entries) = parse_filter(&format!("info,{entry}"));
            assert_eq!((filter.default_level(), invalid_entries), (Some(LevelFilter::INFO), vec![entry.to_owned()]));
        }
    }
}
