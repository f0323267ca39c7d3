//! The encoding of a log entry's proposals: a format byte, followed by a MessagePack array.

use crate::command::Proposal;
use crate::machine::State;
use crate::outcome::Outcome;
use crate::snapshot::EDITS_FORMAT;

/// The first byte of a log entry of proposals.
const FORMAT: u8 = 1;
/// MessagePack's marker for an array with a 32-bit length.
const ARRAY32: u8 = 0xdd;

/// A log entry cannot be applied, because a newer binary wrote it.
#[derive(Debug, thiserror::Error)]
#[error("log entry {index} cannot be applied: {reason}")]
pub struct EntryError {
    /// The index of the log entry that cannot be applied.
    pub index: u64,
    /// What is wrong with the entry, and which release can read it.
    pub reason: String,
}

impl State {
    /// Applies one encoded log entry. `supported_level` is the highest feature level that this binary supports.
    ///
    /// # Errors
    /// If a newer binary wrote the entry. The state must not be used afterwards.
    pub fn apply_entry(&mut self, index: u64, bytes: &[u8], supported_level: u32) -> Result<Vec<Outcome>, EntryError> {
        if let [EDITS_FORMAT, body @ ..] = bytes {
            self.apply_edits(index, body).map_err(|error| EntryError { index, reason: error.to_string() })?;
            return Ok(Vec::new());
        }
        let proposals = decode_proposals(bytes)
            .map_err(|reason| EntryError { index, reason: format!("{reason}; {}", self.upgrade_advice()) })?;
        let outcomes = self.apply(index, &proposals);
        self.nodes()
            .check_binary_level(supported_level)
            .map_err(|error| EntryError { index, reason: error.to_string() })?;
        Ok(outcomes)
    }

    /// Tells the operator which release to install to read an undecodable log entry.
    fn upgrade_advice(&self) -> String {
        match self.nodes().controls().max_by_key(|node| node.level) {
            Some(newest) => format!("install release {} of longshore or a newer one", newest.release),
            None => "install the newest release of longshore that any control node runs".to_owned(),
        }
    }
}

/// Packs encoded proposals into one log entry. Each part holds one or more proposals; together they hold `count`
/// proposals in `bytes` bytes.
pub fn pack_proposals<'a>(count: u32, parts: impl Iterator<Item = &'a [u8]>, bytes: usize) -> Vec<u8> {
    let mut packed = Vec::with_capacity(6 + bytes);
    packed.push(FORMAT);
    packed.push(ARRAY32);
    packed.extend_from_slice(&count.to_be_bytes());
    for part in parts {
        packed.extend_from_slice(part);
    }
    packed
}

/// Decodes the proposals of a log entry.
///
/// # Errors
/// A description of why the bytes cannot be decoded.
pub fn decode_proposals(bytes: &[u8]) -> Result<Vec<Proposal>, String> {
    match bytes {
        [FORMAT, body @ ..] => longshore_wire::decode(body).map_err(|error| error.to_string()),
        [format, ..] => Err(format!("it has format {format}, but this release reads format {FORMAT}")),
        [] => Err("the log entry is empty".to_owned()),
    }
}
