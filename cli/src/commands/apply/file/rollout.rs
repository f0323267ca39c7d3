//! Parses the `rollout` and `window` tables of a flow in an apply file.

use super::ApplyFile;
use super::parse_selector;
use super::text_or_number;
use crate::args::parse_duration;
use crate::args::rollout::{StorableFlags, parse_canary, parse_min_ready};
use crate::common::options::build_window;
use crate::common::options::to_stored;
use crate::common::options::warn_about_cron;
use crate::error::CliError;
use longshore_api::instances::{RolloutOptions, Window};
use longshore_state::Batch;
use serde::Deserialize;
use std::time::Duration;
use toml::{Spanned, Value};

/// The shortest rollout deadline that the API accepts.
pub(in crate::commands::apply) const MIN_DEADLINE: Duration = Duration::from_secs(1);

/// A `rollout` table as deserialized, before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table such as { batch = \"10%\", auto_rollback = true }")]
pub(super) struct RawRollout {
    /// The size of each rollout wave: a number of tasks, or a percentage.
    batch: Option<Spanned<Value>>,
    /// The number of failed tasks that the rollout tolerates.
    max_failures: Option<Spanned<i64>>,
    deadline: Option<Spanned<String>>,
    min_ready: Option<Spanned<String>>,
    auto_rollback: Option<bool>,
    /// The canary, which gets a change before all other tasks: a number of tasks, or a worker selector.
    canary: Option<Spanned<Value>>,
    /// The selector of the workers whose tasks keep their version and arguments.
    freeze: Option<Spanned<String>>,
}

/// A `window` table as deserialized, before validation. It sets the maintenance window in which tasks may switch
/// versions.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table such as { cron = \"0 2 * * *\", length = \"3h\" }")]
pub(super) struct RawWindow {
    cron: Option<Spanned<String>>,
    length: Option<Spanned<String>>,
    time_zone: Option<Spanned<String>>,
}

impl ApplyFile {
    /// Validates a `rollout` table, and returns its options as the API reports them. Returns `None` if it sets none.
    pub(super) fn parse_rollout(&self, raw: RawRollout) -> Result<Option<RolloutOptions>, CliError> {
        let batch = |value| match text_or_number(value)?.trim().parse()? {
            Batch::Count(count) => Ok(count.to_string()),
            Batch::Percent(percent) => Ok(format!("{percent}%")),
        };
        let max_failures = |count| u32::try_from(count).map_err(|_| "expected a number of tasks, 0 or more".to_owned());
        let deadline = |text: String| match parse_duration(&text)? {
            deadline if deadline < MIN_DEADLINE => Err("the deadline must be at least 1 s".to_owned()),
            deadline => Ok(deadline),
        };
        Ok(to_stored(&StorableFlags {
            batch: self.parse_optional(raw.batch, batch)?,
            max_failures: self.parse_optional(raw.max_failures, max_failures)?,
            deadline: self.parse_optional(raw.deadline, deadline)?,
            min_ready: self.parse_optional(raw.min_ready, |text| parse_min_ready(&text))?,
            auto_rollback: raw.auto_rollback.unwrap_or_default(),
            canary: self.parse_optional(raw.canary, |value| parse_canary(&text_or_number(value)?))?,
            freeze: self.parse_optional(raw.freeze, |text| parse_selector(&text, "freeze no worker"))?,
        }))
    }

    /// Validates a maintenance `window` table. The result has the span of its `cron` value. `offset` is the byte offset
    /// of the flow's table in the file.
    pub(super) fn parse_window(&self, offset: usize, raw: RawWindow) -> Result<Spanned<Window>, CliError> {
        let missing = |offset, key: &str, example: &str| {
            self.error_at(offset, &format!("the window has no {key}; add, for example, {key} = \"{example}\""))
        };
        let cron = raw.cron.ok_or_else(|| missing(offset, "cron", "0 2 * * *"))?;
        let length = raw.length.ok_or_else(|| missing(cron.span().start, "length", "3h"))?;
        // Each value is added to a window that is valid so far, so that an error points to the key that causes it.
        let window = self.parse_value(cron, |cron| build_window(&cron, Duration::from_secs(1), None))?;
        let cron = &window.get_ref().cron;
        let length = self.parse_value(length, |text| {
            let length = parse_duration(&text)?;
            build_window(cron, length, None).map(|window| (length, window))
        })?;
        let (length, in_utc) = length.into_inner();
        warn_about_cron(&in_utc);
        let in_zone = self.parse_optional(raw.time_zone, |zone| build_window(cron, length, Some(&zone)))?;
        Ok(Spanned::new(window.span(), in_zone.unwrap_or(in_utc)))
    }

    /// Converts a value that may be absent. A conversion error is reported at the value's location in the file.
    fn parse_optional<T, U>(
        &self,
        value: Option<Spanned<T>>,
        convert: impl FnOnce(T) -> Result<U, String>,
    ) -> Result<Option<U>, CliError> {
        Ok(value.map(|value| self.parse_value(value, convert)).transpose()?.map(Spanned::into_inner))
    }
}
