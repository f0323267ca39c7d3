//! The encoding of a frame's body: a sequence of items, each a kind (1 byte), a length (4 bytes) and a body.
//!
//! A position is encoded as term (8 bytes), leader (16) and index (8). All integers are little endian.

use super::{Entry, Members, Payload, Position, Vote};
use bytes::Bytes;
use longshore_wire::NodeId;

/// The item kind of a no-op entry, which a new leader appends first.
const KIND_BLANK: u8 = 1;
/// The item kind of an entry with proposals for the state machine.
const KIND_PROPOSALS: u8 = 2;
/// The item kind of a membership entry.
const KIND_MEMBERS: u8 = 3;
/// The item kind that records the node's Raft vote.
const KIND_VOTE: u8 = 4;
/// The item kind that removes the entries from an index on.
const KIND_TRUNCATE: u8 = 5;
/// The item kind that removes the entries up to and including an index.
const KIND_PURGE: u8 = 6;
/// The item kind that records the last committed entry.
const KIND_COMMITTED: u8 = 7;
/// The item kind of a `LogState`, with which each segment starts.
const KIND_STATE: u8 = 8;

/// The state of the log apart from its entries. Each segment starts with it, so that older segments can be removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct LogState {
    pub(super) vote: Option<Vote>,
    /// The position of the last entry that was removed by log compaction.
    pub(super) purged: Option<Position>,
    /// The position of the last entry known to be committed.
    pub(super) committed: Option<Position>,
    /// The last entry, or `purged` if the log is empty.
    pub(super) last: Option<Position>,
}

/// A decoded change to the log.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Item {
    Entry(Entry),
    Vote(Vote),
    /// Removes the entries from this index on. The position is that of the new last entry.
    Truncate(u64, Option<Position>),
    /// Removes the entries up to and including this position.
    Purge(Position),
    /// Records the position of the last committed entry.
    Committed(Position),
    /// The vote and log positions with which each segment starts.
    State(LogState),
}

/// Appends an item to `buffer`: its kind, its length, and the body that `put_body` writes.
fn put_item(buffer: &mut Vec<u8>, kind: u8, put_body: impl FnOnce(&mut Vec<u8>)) {
    buffer.extend_from_slice(&[kind, 0, 0, 0, 0]);
    let start = buffer.len();
    put_body(buffer);
    let length = u32::try_from(buffer.len() - start).expect("an entry is far smaller than 4 GiB");
    buffer[start - 4..start].copy_from_slice(&length.to_le_bytes());
}

/// Appends the encoding of a log position to `buffer`.
fn put_position(buffer: &mut Vec<u8>, position: &Position) {
    buffer.extend_from_slice(&position.term.to_le_bytes());
    buffer.extend_from_slice(&position.leader.as_u128().to_le_bytes());
    buffer.extend_from_slice(&position.index.to_le_bytes());
}

/// Appends the fields of a vote to `buffer`, without an item header.
fn put_vote_fields(buffer: &mut Vec<u8>, vote: &Vote) {
    buffer.extend_from_slice(&vote.term.to_le_bytes());
    buffer.extend_from_slice(&vote.node.as_u128().to_le_bytes());
    buffer.push(u8::from(vote.committed));
}

/// Appends a presence flag to `buffer`, followed by the value if there is one.
fn put_option<T>(buffer: &mut Vec<u8>, value: Option<&T>, put_value: fn(&mut Vec<u8>, &T)) {
    buffer.push(u8::from(value.is_some()));
    if let Some(value) = value {
        put_value(buffer, value);
    }
}

/// Appends an item that holds a log entry.
pub(super) fn put_entry(buffer: &mut Vec<u8>, entry: &Entry) {
    let kind = match &entry.payload {
        Payload::Blank => KIND_BLANK,
        Payload::Proposals(_) => KIND_PROPOSALS,
        Payload::Members(_) => KIND_MEMBERS,
    };
    put_item(buffer, kind, |buffer| {
        put_position(buffer, &entry.position);
        match &entry.payload {
            Payload::Blank => (),
            Payload::Proposals(bytes) => buffer.extend_from_slice(bytes),
            Payload::Members(members) => buffer.extend_from_slice(&longshore_wire::encode(members)),
        }
    });
}

/// Appends an item that records the node's Raft vote.
pub(super) fn put_vote(buffer: &mut Vec<u8>, vote: &Vote) {
    put_item(buffer, KIND_VOTE, |buffer| put_vote_fields(buffer, vote));
}

/// Appends an item that removes the entries from index `from` on. `new_last` is the entry before them.
pub(super) fn put_truncate(buffer: &mut Vec<u8>, from: u64, new_last: Option<Position>) {
    put_item(buffer, KIND_TRUNCATE, |buffer| {
        buffer.extend_from_slice(&from.to_le_bytes());
        put_option(buffer, new_last.as_ref(), put_position);
    });
}

/// Appends an item that purges the entries up to and including `upto`.
pub(super) fn put_purge(buffer: &mut Vec<u8>, upto: &Position) {
    put_item(buffer, KIND_PURGE, |buffer| put_position(buffer, upto));
}

/// Appends an item that records the last committed entry.
pub(super) fn put_committed(buffer: &mut Vec<u8>, committed: &Position) {
    put_item(buffer, KIND_COMMITTED, |buffer| put_position(buffer, committed));
}

/// Appends the item with which each segment starts.
pub(super) fn put_state(buffer: &mut Vec<u8>, state: &LogState) {
    put_item(buffer, KIND_STATE, |buffer| {
        put_option(buffer, state.vote.as_ref(), put_vote_fields);
        for position in [&state.purged, &state.committed, &state.last] {
            put_option(buffer, position.as_ref(), put_position);
        }
    });
}

/// Decodes the items in a frame's body. An item that cannot be decoded yields an error message.
pub(super) fn decode_items(body: &[u8]) -> impl Iterator<Item = Result<Item, String>> {
    let mut reader = Reader(body);
    std::iter::from_fn(move || {
        if reader.0.is_empty() {
            return None;
        }
        let item = reader.read_item();
        if item.is_none() {
            reader.0 = &[];
        }
        Some(item.unwrap_or_else(|| Err("truncated item".to_owned())))
    })
}

/// A cursor over encoded items. Its methods return `None` if the input is truncated.
struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    /// Consumes the next `N` bytes; `None` if fewer remain.
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (bytes, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*bytes)
    }

    fn read_u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }

    fn read_node_id(&mut self) -> Option<NodeId> {
        self.take().map(|bytes| NodeId::from_u128(u128::from_le_bytes(bytes)))
    }

    fn read_position(&mut self) -> Option<Position> {
        Some(Position { term: self.read_u64()?, leader: self.read_node_id()?, index: self.read_u64()? })
    }

    fn read_vote(&mut self) -> Option<Vote> {
        Some(Vote { term: self.read_u64()?, node: self.read_node_id()?, committed: self.take::<1>()? != [0] })
    }

    fn read_option<T>(&mut self, read: impl FnOnce(&mut Self) -> Option<T>) -> Option<Option<T>> {
        match self.take::<1>()? {
            [0] => Some(None),
            _ => read(self).map(Some),
        }
    }

    fn read_state(&mut self) -> Option<LogState> {
        Some(LogState {
            vote: self.read_option(Self::read_vote)?,
            purged: self.read_option(Self::read_position)?,
            committed: self.read_option(Self::read_position)?,
            last: self.read_option(Self::read_position)?,
        })
    }

    /// Reads the next item. Returns `None` if it is truncated, and an error message if it is invalid.
    fn read_item(&mut self) -> Option<Result<Item, String>> {
        let [kind] = self.take()?;
        let length = u32::from_le_bytes(self.take()?) as usize;
        let (body, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        let mut body = Reader(body);
        Some(Ok(match kind {
            KIND_BLANK | KIND_PROPOSALS | KIND_MEMBERS => match body.read_entry(kind)? {
                Ok(entry) => Item::Entry(entry),
                Err(reason) => return Some(Err(reason)),
            },
            KIND_VOTE => Item::Vote(body.read_vote()?),
            KIND_TRUNCATE => Item::Truncate(body.read_u64()?, body.read_option(Self::read_position)?),
            KIND_PURGE => Item::Purge(body.read_position()?),
            KIND_COMMITTED => Item::Committed(body.read_position()?),
            KIND_STATE => Item::State(body.read_state()?),
            _ => return Some(Err(format!("unknown item kind {kind}"))),
        }))
    }

    fn read_entry(&mut self, kind: u8) -> Option<Result<Entry, String>> {
        let position = self.read_position()?;
        let payload = match kind {
            KIND_BLANK => Payload::Blank,
            KIND_PROPOSALS => Payload::Proposals(Bytes::copy_from_slice(self.0)),
            _ => match longshore_wire::decode::<Members>(self.0) {
                Ok(members) => Payload::Members(members),
                Err(error) => return Some(Err(format!("invalid membership in entry {}: {error}", position.index))),
            },
        };
        Some(Ok(Entry { position, payload }))
    }
}
