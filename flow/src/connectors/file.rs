//! `file`: reads one file to its end, or writes one.

use super::shared::{local_origin, read_size};
use super::{Connector, Inputs, Settings};
use crate::format::Format;
use crate::hub::{Context, Outlet};
use crate::prelude::*;
use anyhow::{Context as _, Result};
use serde::Deserialize;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;
use tokio::fs;

pub(super) struct File {
    config: Config,
    format: Format,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    path: String,
    mode: Mode,
    chunk_size: Option<NonZeroUsize>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Mode {
    Read,
    Append,
    #[serde(alias = "write")]
    Truncate,
    Overwrite,
}

impl Connector for File {
    fn new(settings: &Settings) -> Result<Self> {
        Ok(Self { config: settings.config()?, format: settings.format()? })
    }

    fn inputs(&self) -> Inputs {
        if self.config.mode == Mode::Read { &[] } else { &[&["in"]] }
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let result = if self.config.mode == Mode::Read { self.read(context).await } else { self.write(context).await };
        result.context(self.config.path)
    }
}

impl File {
    async fn read(&self, context: Context<'_>) -> Result<()> {
        let Config { path, chunk_size, .. } = &self.config;
        let file = fs::File::open(path).await?;
        context.ready();
        let mut outlet = Outlet::new(context, local_origin("tremor-file", Some(path.clone())));
        outlet.meta = literal!({"file": {"path": path.clone()}});
        outlet.read(file, &self.format, read_size(*chunk_size)).await
    }

    async fn write(&self, context: Context<'_>) -> Result<()> {
        // A task's working directory is the archive, which is read-only.
        let path = PathBuf::from(std::env::var_os("LONGSHORE_DATA").unwrap_or_default()).join(&self.config.path);
        let (mode, mut options) = (self.config.mode, fs::OpenOptions::new());
        options.write(true).create(true).append(mode == Mode::Append).truncate(mode == Mode::Truncate);
        let mut file = options.open(path).await?;
        context.ready();
        context.input().write(context, &mut file, &self.format, Duration::MAX).await?;
        if file.metadata().await?.is_file() {
            file.sync_all().await?;
        }
        Ok(())
    }
}
