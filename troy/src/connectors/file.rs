//! `file`: reads a file to its end, follows a log, or writes a file.

mod missed;
mod reader;
mod rotation;
mod sink;
mod source;

use super::{Connector, ConnectorSettings, InputPorts};
use crate::format::Format;
use crate::hub::Context;
use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use std::num::NonZeroUsize;

/// The `file` connector: a source or a sink, depending on its mode.
pub(super) struct File {
    config: Config,
    format: Format,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    path: String,
    mode: Mode,
    /// The size of one read in bytes.
    chunk_size: Option<NonZeroUsize>,
    /// Whether a restarted task resumes at the acknowledged position. Defaults to true.
    resume: Option<bool>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Mode {
    Read,
    /// Reads a log continuously and across rotations, like `tail -F`.
    Follow,
    Append,
    #[serde(alias = "write")]
    Truncate,
    /// Writes from the start of the file without truncating it.
    Overwrite,
}

impl Connector for File {
    const SUPPORTS_RECONNECT: bool = true;

    fn new(settings: &ConnectorSettings) -> Result<Self> {
        let file = Self { config: settings.config()?, format: settings.format()? };
        ensure!(file.is_source() || file.config.resume.is_none(), "`resume` requires mode `read` or `follow`");
        if !file.is_source() && file.config.chunk_size.is_some() {
            crate::log::reject_unused_setting("`chunk_size` on a file sink")?;
        }
        Ok(file)
    }

    fn inputs(&self) -> InputPorts {
        if self.is_source() { &[] } else { &[&["in"]] }
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let result = if self.is_source() { self.read(context).await } else { self.write(context).await };
        result.context(self.config.path)
    }
}

impl File {
    fn is_source(&self) -> bool {
        matches!(self.config.mode, Mode::Read | Mode::Follow)
    }
}
