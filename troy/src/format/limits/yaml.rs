//! Limits for YAML. The codec scans nested brackets in quadratic time before it applies its own limit, and it expands
//! aliases by copying.

use crate::format::MAX_MESSAGE_BYTES;
use anyhow::{Context as _, Result, ensure};
use saphyr_parser::{Event, Parser};
use std::collections::HashMap;

/// The maximum nesting depth, which equals the codec's own limit.
const MAX_DEPTH: usize = 128;
/// The memory overhead of a value, in addition to its text.
const VALUE_OVERHEAD_BYTES: usize = 32;

/// Rejects YAML that is nested too deeply, or whose aliases expand beyond the message size limit.
pub(super) fn check(message: &[u8]) -> Result<()> {
    let may_have_aliases = message.contains(&b'&') && message.contains(&b'*');
    let openers = message.iter().filter(|byte| b"[{-?".contains(byte)).count();
    if !may_have_aliases && openers <= MAX_DEPTH {
        return Ok(());
    }
    let mut open = Vec::new();
    let mut anchors = HashMap::new();
    let mut size = 0;
    let mut copied = 0;
    for event in Parser::new_from_str(str::from_utf8(message)?.trim_start_matches('\u{feff}')) {
        size += VALUE_OVERHEAD_BYTES;
        match event.context("the message is not valid YAML, or is nested too deeply")?.0 {
            Event::SequenceStart(anchor, ..) | Event::MappingStart(anchor, ..) => open.push((anchor, size)),
            Event::SequenceEnd | Event::MappingEnd => {
                anchors.extend(open.pop().map(|(anchor, start)| (anchor, size - start)));
            }
            Event::Scalar(text, _, anchor, _) => {
                size += text.len();
                anchors.insert(anchor, text.len());
            }
            Event::Alias(anchor) => {
                let anchor_size = anchors.get(&anchor).context("a YAML alias is recursive")?;
                size += anchor_size;
                copied += anchor_size;
            }
            _ => {}
        }
        ensure!(open.len() <= MAX_DEPTH, "lists and records are nested more than {MAX_DEPTH} levels deep");
        ensure!(copied <= MAX_MESSAGE_BYTES, "YAML aliases expand to more than {MAX_MESSAGE_BYTES} bytes");
    }
    Ok(())
}
