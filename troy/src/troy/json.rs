//! Parses JSON text into Tremor values.

use anyhow::{Result, anyhow, ensure};
use tremor_value::Value;

/// The maximum depth of lists and records in a message. Values are parsed, cloned and printed recursively, and this
/// depth fits on the stack.
pub(crate) const MAX_NESTING: usize = 256;

pub(crate) fn parse_json(text: impl Into<Vec<u8>>) -> Result<Value<'static>> {
    let mut text = text.into();
    check_nesting(&text)?;
    tremor_value::parse_to_value(&mut text).map(Value::into_static).map_err(|error| anyhow!("{error}"))
}

/// Rejects JSON that is nested too deeply. Tremor's parser has no limit of its own.
pub(crate) fn check_nesting(text: &[u8]) -> Result<()> {
    if text.len() <= MAX_NESTING || memchr::memchr2_iter(b'[', b'{', text).nth(MAX_NESTING).is_none() {
        return Ok(());
    }
    let mut bytes = text.iter();
    let mut depth = 0_usize;
    let mut in_string = false;
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => in_string = !in_string,
            b'[' | b'{' if !in_string => depth += 1,
            b']' | b'}' if !in_string => depth = depth.saturating_sub(1),
            _ => {}
        }
        ensure!(depth <= MAX_NESTING, "lists and records are nested more than {MAX_NESTING} levels deep");
    }
    Ok(())
}
