//! YAML. The codec scans nested brackets in quadratic time before it applies its own limit, and copies what aliases name.

use crate::format::MAX_MESSAGE;
use anyhow::{Context as _, Result, ensure};
use saphyr_parser::{Event, Parser};
use std::collections::HashMap;

/// The codec's own limit.
const MAX_DEPTH: usize = 128;
/// What a value takes in memory besides its text.
const VALUE_SIZE: usize = 32;

pub(super) fn check(message: &[u8]) -> Result<()> {
    let may_have_aliases = message.contains(&b'&') && message.contains(&b'*');
    let openers = message.iter().filter(|byte| b"[{-?".contains(byte)).count();
    if !may_have_aliases && openers <= MAX_DEPTH {
        return Ok(());
    }
    let (mut open, mut anchors, mut size, mut copied) = (Vec::new(), HashMap::new(), 0, 0);
    for event in Parser::new_from_str(str::from_utf8(message)?.trim_start_matches('\u{feff}')) {
        size += VALUE_SIZE;
        match event.context("a message is not valid YAML, or is nested too deeply")?.0 {
            Event::SequenceStart(anchor, ..) | Event::MappingStart(anchor, ..) => open.push((anchor, size)),
            Event::SequenceEnd | Event::MappingEnd => {
                anchors.extend(open.pop().map(|(anchor, start)| (anchor, size - start)));
            }
            Event::Scalar(text, _, anchor, _) => {
                size += text.len();
                anchors.insert(anchor, text.len());
            }
            Event::Alias(anchor) => {
                let named = anchors.get(&anchor).context("a YAML value contains itself")?;
                size += named;
                copied += named;
            }
            _ => {}
        }
        ensure!(open.len() <= MAX_DEPTH, "lists and records are nested more than {MAX_DEPTH} levels deep");
        ensure!(copied <= MAX_MESSAGE, "YAML aliases expand to more than {MAX_MESSAGE} bytes");
    }
    Ok(())
}
