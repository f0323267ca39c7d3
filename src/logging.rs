//! Logging to standard error. `LONGSHORE_LOG` sets the level and `LONGSHORE_LOG_FORMAT` the format (`text` or `json`).

use crate::error::CliError;
use std::io::IsTerminal as _;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{LevelFilter, ParseError, Targets};
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

const LOG_LEVEL_ENV: &str = "LONGSHORE_LOG";
const LOG_FORMAT_ENV: &str = "LONGSHORE_LOG_FORMAT";
/// Silences libraries whose messages do not help an operator. For example, openraft logs an error for each message to
/// an unreachable node, hundreds per second. `LONGSHORE_LOG=openraft=debug` overrides this.
const NOISY_CRATES_FILTER: &str =
    "openraft=off,hickory_net=error,hickory_proto=error,hickory_resolver=error,tungstenite=error";

/// Initializes logging. The default level applies when `LONGSHORE_LOG` is unset or empty.
pub(crate) fn init(default_level: &str) -> anyhow::Result<()> {
    let levels = std::env::var(LOG_LEVEL_ENV).ok().filter(|text| !text.is_empty());
    let levels = levels.as_deref().unwrap_or(default_level);
    let filter = parse_filter(levels).map_err(|error| {
        CliError::usage(format!("{LOG_LEVEL_ENV}='{levels}': {error}; expected a level such as info or warn"))
    })?;
    // The formatter's level becomes the global one, which lets libraries skip their messages cheaply.
    let max_level = filter.iter().map(|(_, level)| level).chain(filter.default_level()).max();
    let builder =
        tracing_subscriber::fmt().with_max_level(max_level.unwrap_or(LevelFilter::OFF)).with_writer(std::io::stderr);
    match std::env::var(LOG_FORMAT_ENV).as_deref() {
        Ok("json") => builder.json().flatten_event(true).finish().with(filter).init(),
        Ok("text" | "") | Err(_) => {
            builder.fmt_fields(EscapedFields).with_ansi(use_color()).with_target(false).finish().with(filter).init()
        }
        Ok(other) => return Err(CliError::usage(format!("{LOG_FORMAT_ENV}='{other}': expected text or json")).into()),
    }
    Ok(())
}

/// Parses a list of `LEVEL` and `MODULE=LEVEL`.
fn parse_filter(levels: &str) -> Result<Targets, ParseError> {
    // `Targets` would read an empty level as `error`.
    let entries = levels.split(',').map(|entry| entry.trim().trim_end_matches('=')).filter(|entry| !entry.is_empty());
    [NOISY_CRATES_FILTER].into_iter().chain(entries).collect::<Vec<_>>().join(",").parse()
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
        let filter = parse_filter("INFO, openraft=debug,").unwrap();
        assert!(filter.would_enable("openraft::core", &Level::DEBUG));
        assert!(filter.would_enable("longshore", &Level::INFO));
        assert!(!filter.would_enable("longshore", &Level::DEBUG));
        assert!(!filter.would_enable("tungstenite", &Level::INFO));
        assert!(parse_filter("longshore=").unwrap().would_enable("longshore", &Level::DEBUG));
        assert!(parse_filter("openraft=loud").is_err());
    }
}
