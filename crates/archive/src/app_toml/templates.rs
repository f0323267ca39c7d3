//! Parses a flow's `env` and `files` tables. The templates in them are checked later, after the app's build command.

use super::Source;
use crate::ArchiveError;
use crate::settings_error::SettingsError;
use crate::template::{check_file_name, check_variable_name};
use std::collections::BTreeMap;
use toml::{Spanned, Value};

/// A flow's `env` or `files` table, before validation.
pub(super) type RawTable = BTreeMap<Spanned<String>, Value>;
/// A flow's validated `env` or `files` table.
type Table = BTreeMap<String, String>;

impl Source<'_> {
    /// Validates a flow's `env` table, and converts its values to strings.
    pub(super) fn env(&self, raw: RawTable) -> Result<Table, ArchiveError> {
        self.table(raw, check_variable_name, |value| match value {
            Value::String(text) => Ok(text),
            Value::Integer(number) => Ok(number.to_string()),
            Value::Boolean(flag) => Ok(flag.to_string()),
            _ => Err("invalid environment variable value: expected a quoted string"),
        })
    }

    /// Validates a flow's `files` table, which maps file names to template paths.
    pub(super) fn files(&self, raw: RawTable) -> Result<Table, ArchiveError> {
        self.table(raw, check_file_name, |value| match value {
            Value::String(path) => Ok(path.strip_prefix("./").unwrap_or(&path).to_owned()),
            _ => Err("the file name and the template path must both be in quotes, for example files.\"site.conf\" = \"site.conf.j2\""),
        })
    }

    /// Validates each key with `check_name`, and converts each value with `convert`.
    fn table(
        &self,
        raw: RawTable,
        check_name: fn(&str) -> Result<(), SettingsError>,
        convert: fn(Value) -> Result<String, &'static str>,
    ) -> Result<Table, ArchiveError> {
        let entry = |(name, value): (Spanned<String>, Value)| {
            let offset = name.span().start;
            check_name(name.get_ref()).map_err(|reason| self.error_at(offset, reason))?;
            Ok((name.into_inner(), convert(value).map_err(|reason| self.error_at(offset, reason))?))
        };
        raw.into_iter().map(entry).collect()
    }
}
