//! Loads the log at startup by replaying every frame in the order in which it was written.

use super::LogError;
use super::disk::Disk;
use super::frame::{self, Parsed};
use super::index::Index;
use super::item::{Item, LogState, items};
use super::locations::Location;
use super::segment::{self, BEGIN, Segment};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// The contents of the log directory.
pub(super) struct Loaded {
    pub(super) index: Index,
    /// The segments that contain frames, plus the current one.
    pub(super) segments: BTreeMap<u64, Arc<Segment>>,
    /// The segment that receives the next frame.
    pub(super) current: Arc<Segment>,
    /// The offset of the next frame in `current`.
    pub(super) end: usize,
    pub(super) next: u64,
    /// The next segment, if it is already preallocated.
    pub(super) prepared: Option<Arc<Segment>>,
}

/// The end of the valid frames in a segment.
struct End {
    segment: Arc<Segment>,
    at: usize,
    /// The end offset of a torn frame that starts here.
    torn: Option<usize>,
}

/// Loads the log directory. Erases a torn last frame, and removes surplus preallocated segments.
///
/// # Errors
/// If the log is unreadable, is corrupt, or has another release's format.
pub(super) fn load(disk: &dyn Disk, folder: &Path) -> Result<Loaded, LogError> {
    let damaged =
        |reason: String| LogError::Damaged { path: folder.to_owned(), part: "the Raft log".to_owned(), reason };
    let numbers = segment::list(disk, folder)?;
    let Some(first) = numbers.first().copied() else { return Err(damaged("no segment files found".to_owned())) };
    let mut loader = Loader::default();
    let mut used = Vec::new();
    let mut empty = Vec::new();
    let mut last = None;
    let mut torn: Option<End> = None;
    for (number, expected) in numbers.into_iter().zip(first..) {
        if number != expected {
            return Err(damaged(format!("segment {expected} is missing")));
        }
        let segment = Arc::new(segment::open(disk, folder, number)?);
        let bytes = segment.read()?;
        if let Some(torn) = &torn
            && bytes[BEGIN..].iter().any(|byte| *byte != 0)
        {
            return Err(torn.segment.damaged(torn.at, "a frame is torn, but a later segment is in use"));
        }
        let previous_next_frame = loader.next;
        let end = loader.read(&segment, &bytes)?;
        if loader.next == previous_next_frame {
            empty.push(segment.clone());
        } else {
            used.append(&mut empty);
            used.push(segment.clone());
            last = Some(End { segment: segment.clone(), at: end.at, torn: None });
        }
        if end.torn.is_some() {
            torn = Some(end);
        }
    }
    if last.is_none() && first > 1 {
        return Err(damaged("no segment contains the vote; the oldest segments are missing".to_owned()));
    }
    loader.check_gone().map_err(damaged)?;
    loader.clip_committed();
    if let Some(torn) = torn {
        cut(&torn)?;
    }
    loader.settle(&used)?;
    let End { segment: current, at: end, .. } = match last {
        Some(last) => last,
        None => End { segment: empty.remove(0), at: BEGIN, torn: None },
    };
    let mut empty = empty.into_iter().filter(|segment| segment.number > current.number);
    let prepared = empty.next();
    for unused in empty.collect::<Vec<_>>().into_iter().rev() {
        disk.remove(&segment::name(unused.number)).map_err(|error| unused.io("removing", &error))?;
    }
    let segments = used.into_iter().chain([current.clone()]).map(|segment| (segment.number, segment)).collect();
    Ok(Loaded { index: loader.index, segments, current, end, next: loader.next.unwrap_or(1), prepared })
}

/// Overwrites a torn frame with zeros, so that its remains cannot be mistaken for data that is written later.
fn cut(torn: &End) -> Result<(), LogError> {
    let segment = &torn.segment;
    let from = torn.at;
    let to = torn.torn.unwrap_or(from);
    tracing::warn!(
        file = %segment.path.display(), from, to,
        "discarding a torn write at the end of the Raft log, probably from a power failure; it was never acknowledged"
    );
    let written = segment.file.write_at(from as u64, &vec![0; to - from]).and_then(|()| segment.file.sync());
    written.map_err(|error| segment.io("writing", &error))
}

#[derive(Default)]
struct Loader {
    index: Index,
    /// The expected frame number, or `None` before the first frame.
    next: Option<u64>,
    /// The last entry that was stored in removed segments. All entries up to it must have been purged.
    gone: Option<u64>,
    last: Option<Location>,
}

impl Loader {
    fn read(&mut self, segment: &Arc<Segment>, bytes: &[u8]) -> Result<End, LogError> {
        let mut at = BEGIN;
        let mut torn = None;
        while at < bytes.len() {
            match frame::parse(bytes, at, segment.salt, self.next) {
                Parsed::Frame { number, body, end } => {
                    let place = Location { segment: segment.number, offset: at as u64, size: end - at };
                    self.frame(body, place).map_err(|reason| segment.damaged(at, reason))?;
                    self.next = Some(number + 1);
                    self.last = Some(place);
                    at = end;
                }
                Parsed::Nothing => break,
                Parsed::Torn => {
                    torn = bytes.iter().rposition(|byte| *byte != 0).map(|last| last + 1);
                    break;
                }
                Parsed::Damaged(reason) => return Err(segment.damaged(at, reason)),
            }
        }
        Ok(End { segment: segment.clone(), at, torn })
    }

    fn frame(&mut self, body: &[u8], place: Location) -> Result<(), String> {
        let mut first = self.next.is_none();
        for item in items(body) {
            match item? {
                Item::State(state) if first => self.begin(state),
                _ if first => return Err("the oldest segment does not start with the log state".to_owned()),
                // The state at the start of a later segment only repeats what has been replayed.
                Item::State(_) => (),
                Item::Entry(entry) => {
                    let index = entry.position.index;
                    if let Some(expected) = self.index.next()
                        && expected != index
                    {
                        return Err(format!("expected entry {expected}, found entry {index}"));
                    }
                    self.index.push(entry);
                    self.index.locations.add(index, index, place);
                }
                Item::Vote(vote) => self.index.vote = Some(vote),
                Item::Truncate(from, new_last) => {
                    self.index.truncate(from, new_last);
                    self.index.locations.truncate(from);
                    if let Some(missing) = self.gone {
                        self.gone = from.checked_sub(1).map(|last_retained| missing.min(last_retained));
                    }
                }
                Item::Purge(upto) => {
                    self.index.purge(upto);
                    self.index.locations.purge(upto.index);
                }
                Item::Committed(position) => self.index.committed = Some(position),
            }
            first = false;
        }
        self.index.shrink(u64::MAX);
        Ok(())
    }

    /// Starts from the state in the oldest segment, which summarizes all removed segments.
    fn begin(&mut self, state: LogState) {
        let LogState { vote, purged, committed, last } = state;
        self.index.vote = vote;
        self.index.purged = purged;
        self.index.committed = committed;
        self.index.last = last;
        self.gone = last.map(|last| last.index);
    }

    fn check_gone(&self) -> Result<(), String> {
        if let Some(missing) = self.gone
            && self.index.purged.is_none_or(|purged| purged.index < missing)
        {
            return Err(format!("entries up to {missing} are missing; older segments were lost"));
        }
        Ok(())
    }

    /// Lowers the commit index to the last stored entry. While this disk is slow or full, a majority can commit entries
    /// that are still queued here, and a crash loses them. The leader sends them again.
    fn clip_committed(&mut self) {
        let Index { committed, last, .. } = &mut self.index;
        if committed.map(|committed| committed.index) > last.map(|last| last.index) {
            *committed = *last;
        }
    }

    /// Rewrites and syncs the last frame. After a kill or a failed sync it may exist only in the page cache, and
    /// writing it again makes the kernel flush it.
    fn settle(&self, used: &[Arc<Segment>]) -> Result<(), LogError> {
        let Some(place) = self.last else { return Ok(()) };
        let Some(segment) = used.iter().find(|segment| segment.number == place.segment) else { return Ok(()) };
        let mut frame = vec![0; place.size];
        segment.file.read_at(place.offset, &mut frame).map_err(|error| segment.io("reading", &error))?;
        let written = segment.file.write_at(place.offset, &frame).and_then(|()| segment.file.sync());
        written.map_err(|error| segment.io("writing", &error))
    }
}
