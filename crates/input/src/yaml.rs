//! Limits for YAML that another parser is about to read. Such parsers expand aliases by copying, and some scan nested
//! brackets in quadratic time.

use saphyr_parser::{Event, Parser, ScanError};
use std::collections::HashMap;

pub const MAX_DEPTH: usize = 128;
/// The memory overhead of a value, in addition to its text.
const VALUE_OVERHEAD_BYTES: usize = 32;

#[derive(Debug, thiserror::Error)]
pub enum YamlError {
    #[error("the text is not valid YAML, or is nested too deeply")]
    Syntax(#[from] ScanError),
    #[error("a YAML alias is recursive")]
    RecursiveAlias,
    #[error("lists and records are nested more than {MAX_DEPTH} levels deep")]
    TooDeep,
    #[error("YAML aliases expand to more than {0} bytes")]
    TooLarge(usize),
}

/// Checks a text without expanding it.
///
/// # Errors
/// If it is invalid or nested too deeply, or if its aliases stand for more than `max_bytes`.
pub fn check_limits(text: &str, max_bytes: usize) -> Result<(), YamlError> {
    let mut open = Vec::new();
    let mut anchors = HashMap::new();
    let mut size = 0;
    let mut copied = 0;
    for event in Parser::new_from_str(text) {
        size += VALUE_OVERHEAD_BYTES;
        match event?.0 {
            Event::SequenceStart(anchor, ..) | Event::MappingStart(anchor, ..) => open.push((anchor, size)),
            Event::SequenceEnd | Event::MappingEnd => {
                anchors.extend(open.pop().map(|(anchor, start)| (anchor, size - start)));
            }
            Event::Scalar(text, _, anchor, _) => {
                size += text.len();
                anchors.insert(anchor, text.len());
            }
            Event::Alias(anchor) => {
                let anchor_size = anchors.get(&anchor).ok_or(YamlError::RecursiveAlias)?;
                size += anchor_size;
                copied += anchor_size;
            }
            _ => {}
        }
        if open.len() > MAX_DEPTH {
            return Err(YamlError::TooDeep);
        }
        if copied > max_bytes {
            return Err(YamlError::TooLarge(max_bytes));
        }
    }
    Ok(())
}

/// A text in a YAML document.
#[derive(Debug, PartialEq, Eq)]
pub struct Scalar {
    /// The keys of the mappings that lead to it.
    pub keys: Vec<String>,
    pub text: String,
    /// Without its `!`.
    pub tag: Option<String>,
}

/// Calls `visit` with each scalar that is not a key, up to the first syntax error. Aliases are not followed.
pub fn for_each_scalar(text: &str, mut visit: impl FnMut(Scalar)) {
    /// A collection that has not ended yet.
    enum Open {
        Sequence,
        /// With the key whose value comes next.
        Mapping(Option<String>),
    }
    let mut open = Vec::new();
    for (event, _) in Parser::new_from_str(text).map_while(Result::ok) {
        let scalar = match event {
            Event::SequenceStart(..) => {
                open.push(Open::Sequence);
                continue;
            }
            Event::MappingStart(..) => {
                open.push(Open::Mapping(None));
                continue;
            }
            Event::SequenceEnd | Event::MappingEnd => open.pop().and(None),
            Event::Alias(_) => None,
            Event::Scalar(text, _, _, tag) => Some((text.into_owned(), tag.map(|tag| tag.suffix.clone()))),
            _ => continue,
        };
        if let Some(Open::Mapping(key @ None)) = open.last_mut() {
            *key = Some(scalar.map(|(text, _)| text).unwrap_or_default());
            continue;
        }
        if let Some((text, tag)) = scalar {
            let keys = open.iter().filter_map(|it| if let Open::Mapping(key) = it { key.clone() } else { None });
            visit(Scalar { keys: keys.collect(), text, tag });
        }
        if let Some(Open::Mapping(key)) = open.last_mut() {
            *key = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scalars_come_with_their_keys_and_tags() {
        let mut found = Vec::new();
        for_each_scalar("a: &x {b: [1, {c: !reset null}]}\nd: *x\ne: 2\n", |Scalar { keys, text, tag }| {
            found.push(format!("{} {text} {tag:?}", keys.join(".")));
        });
        assert_eq!(found, ["a.b 1 None", "a.b.c null Some(\"reset\")", "e 2 None"]);
    }
}
