//! Log output to standard error: `LONGSHORE_LOG` sets the level, `LONGSHORE_LOG_FORMAT` the format (`text` or `json`).

use crate::error::Failed;
use std::io::IsTerminal as _;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};

const LEVELS: &str = "LONGSHORE_LOG";
const FORMAT: &str = "LONGSHORE_LOG_FORMAT";
/// Libraries whose messages do not help an operator; openraft logs an error for each message to a dead node, hundreds per
/// second. `LONGSHORE_LOG=openraft=debug` still shows them.
const QUIET: &str = "openraft=off,hickory_net=error,hickory_proto=error,hickory_resolver=error,tungstenite=error";

/// Starts the log output; `default` counts when `LONGSHORE_LOG` is not set.
pub(crate) fn start(default: &str) -> anyhow::Result<()> {
    let levels = std::env::var(LEVELS).ok().filter(|text| !text.is_empty());
    let levels = levels.as_deref().unwrap_or(default);
    let filter = EnvFilter::try_new(format!("{QUIET},{levels}"))
        .map_err(|error| Failed::usage(format!("{LEVELS}='{levels}': {error}; write for example info or warn")))?;
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    match std::env::var(FORMAT).as_deref() {
        Ok("json") => builder.json().flatten_event(true).init(),
        Ok("text" | "") | Err(_) => builder.fmt_fields(EscapedFields).with_ansi(colours()).with_target(false).init(),
        Ok(other) => return Err(Failed::usage(format!("{FORMAT}='{other}': write text or json")).into()),
    }
    Ok(())
}

/// Escapes control characters in fields, which often hold text from other nodes.
struct EscapedFields;

impl<'a> FormatFields<'a> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'a>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        text.chars().try_for_each(|letter| match letter.is_control() {
            true => write!(writer, "{}", letter.escape_debug()),
            false => writer.write_char(letter),
        })
    }
}

/// Whether to use colours: on a terminal, unless `NO_COLOR` is set (<https://no-color.org>).
fn colours() -> bool {
    std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}
