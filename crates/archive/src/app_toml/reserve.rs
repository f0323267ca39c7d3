//! Parses a flow's `reserve` table.

use super::{RawLimits, Source};
use crate::ArchiveError;
use longshore_wire::resources::Resources;
use serde::Deserialize;
use toml::Spanned;

/// A flow's `reserve` table, before validation.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct RawReserve {
    memory: Option<Spanned<String>>,
    cpu: Option<Spanned<f64>>,
}

impl Source<'_> {
    /// Accepts the same values as `limits`.
    pub(super) fn reserve(&self, RawReserve { memory, cpu }: RawReserve) -> Result<Resources, ArchiveError> {
        let parsed = self.limits(RawLimits { memory, cpu, open_files: None })?;
        Ok(Resources { memory: parsed.memory.unwrap_or(0), cpu: parsed.cpu.unwrap_or(0) })
    }
}
