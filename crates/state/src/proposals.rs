//! The proposals of one log entry, as bytes: the format, then a MessagePack array.

use crate::command::Proposal;
use crate::machine::State;
use crate::outcome::Outcome;
use crate::snapshot::EDITS;

/// First byte of the encoding.
const FORMAT: u8 = 1;
/// MessagePack's mark of an array with a 32-bit length.
const ARRAY32: u8 = 0xdd;

/// A log entry that this program cannot apply: it is older than those that wrote the entry.
#[derive(Debug, thiserror::Error)]
#[error("log entry {index} cannot be applied: {why}")]
pub struct EntryError {
    /// Its index.
    pub index: u64,
    /// What is wrong with it, and which release knows it.
    pub why: String,
}

impl State {
    /// Applies the proposals of one log entry; `known` is the feature level that this program knows.
    ///
    /// # Errors
    /// When a newer program wrote the entry. The state must not be used after that.
    pub fn apply_entry(&mut self, index: u64, bytes: &[u8], known: u32) -> Result<Vec<Outcome>, EntryError> {
        if let [EDITS, body @ ..] = bytes {
            self.apply_edits(index, body).map_err(|error| EntryError { index, why: error.to_string() })?;
            return Ok(Vec::new());
        }
        let proposals = decode_proposals(bytes)
            .map_err(|why| EntryError { index, why: format!("{why}; {}", self.needed_release()) })?;
        let outcomes = self.apply(index, &proposals);
        self.check_program(known).map_err(|error| EntryError { index, why: error.to_string() })?;
        Ok(outcomes)
    }

    fn needed_release(&self) -> String {
        match self.controls().max_by_key(|node| node.level) {
            Some(newest) => format!("install release {} of longshore or a newer one", newest.release),
            None => "install the newest release of longshore that any control node runs".to_owned(),
        }
    }
}

/// Packs encoded proposals into one entry. Each part holds one or more encodings, `count` of them and `bytes` bytes in all.
pub fn pack_proposals<'a>(count: u32, parts: impl Iterator<Item = &'a [u8]>, bytes: usize) -> Vec<u8> {
    let mut packed = Vec::with_capacity(6 + bytes);
    packed.push(FORMAT);
    packed.push(ARRAY32);
    packed.extend_from_slice(&count.to_be_bytes());
    parts.for_each(|part| packed.extend_from_slice(part));
    packed
}

/// Reads the proposals of an entry.
///
/// # Errors
/// What is wrong with the bytes.
pub fn decode_proposals(bytes: &[u8]) -> Result<Vec<Proposal>, String> {
    match bytes {
        [FORMAT, body @ ..] => longshore_wire::decode(body).map_err(|error| error.to_string()),
        [format, ..] => Err(format!("its format is {format}, this release reads format {FORMAT}")),
        [] => Err("it is empty".to_owned()),
    }
}
