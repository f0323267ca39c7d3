//! The `[requests.NAME]` tables of `app.toml`.

use super::{Source, parse_duration_ms};
use crate::ArchiveError;
use longshore_wire::Runtime;
use longshore_wire::app::RequestEntry;
use serde::Deserialize;
use std::num::NonZeroU16;
use toml::Spanned;

/// Each slot may take two of the 4,096 processes that an app can have.
const MAX_SLOTS: u16 = 1024;

/// A `[requests.NAME]` table of `app.toml`, before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct RawRequest {
    /// Omitted when a running task handles the request.
    entry: Option<Spanned<Vec<String>>>,
    timeout: Option<Spanned<String>>,
    slots: Option<Spanned<i64>>,
    flow: Option<Spanned<String>>,
}

impl Source<'_> {
    /// Validates a `[requests.NAME]` table and converts it to its manifest entry.
    pub(super) fn request(&self, runtime: &Runtime, raw: RawRequest) -> Result<RequestEntry, ArchiveError> {
        if let Some(entry) = &raw.entry
            && *runtime == Runtime::Docker
        {
            let reason = "a request cannot have an entry with runtime \"docker\", where a running task handles it; remove this line";
            return Err(self.error_at(entry.span().start, reason));
        }
        let timeout_ms =
            self.parse_value(raw.timeout, "a duration such as \"10s\"", |text| match parse_duration_ms(text)? {
                0 => Err("the timeout must be at least 1ms".to_owned()),
                millis => Ok(millis),
            })?;
        let slots = raw.slots.map(|slots| {
            let count =
                u16::try_from(*slots.get_ref()).ok().filter(|count| *count <= MAX_SLOTS).and_then(NonZeroU16::new);
            count.ok_or_else(|| self.error_at(slots.span().start, format!("slots must be from 1 to {MAX_SLOTS}")))
        });
        if let (Some(flow), Some(_)) = (&raw.flow, &raw.entry) {
            let reason = "a request with an entry starts its own process, and reaches no flow; remove one of the two";
            return Err(self.error_at(flow.span().start, reason));
        }
        let flow = raw.flow.map(Spanned::into_inner);
        Ok(RequestEntry { entry: self.entry(raw.entry)?, timeout_ms, slots: slots.transpose()?, flow })
    }
}
