//! Loads the log at startup by replaying every frame in the order in which it was written.

use super::LogError;
use super::disk::Disk;
use super::frame::{self, ParseOutcome};
use super::index::Index;
use super::item::{Item, LogState, decode_items};
use super::locations::Location;
use super::segment::{self, FIRST_FRAME_OFFSET, Segment};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// The contents of the log directory.
pub(super) struct LoadedLog {
    /// The in-memory index of the entries, the vote and the commit position.
    pub(super) index: Index,
    /// The segments that contain frames, plus the current one.
    pub(super) segments: BTreeMap<u64, Arc<Segment>>,
    /// The segment that receives the next frame.
    pub(super) current: Arc<Segment>,
    /// The offset of the next frame in `current`.
    pub(super) write_offset: usize,
    /// The sequence number of the next frame to write.
    pub(super) next_frame: u64,
    /// The next segment, if it is already preallocated.
    pub(super) preallocated: Option<Arc<Segment>>,
}

/// The end of the valid frames in a segment.
struct FramesEnd {
    segment: Arc<Segment>,
    /// The byte offset after the last valid frame.
    offset: usize,
    /// The end offset of the torn frame that starts at `offset`, if there is one.
    torn_until: Option<usize>,
}

/// Loads the log directory. Erases a torn last frame, and removes surplus preallocated segments.
///
/// # Errors
/// If the log is unreadable, is corrupt, or has another release's format.
pub(super) fn load(disk: &dyn Disk, dir: &Path) -> Result<LoadedLog, LogError> {
    let corrupt = |reason: String| LogError::Corrupt { path: dir.to_owned(), part: "the Raft log".to_owned(), reason };
    let numbers = segment::list(disk, dir)?;
    let Some(first) = numbers.first().copied() else {
        return Err(corrupt("no segment files found in the Raft log directory".to_owned()));
    };
    let mut loader = Loader::default();
    let mut used = Vec::new();
    let mut empty = Vec::new();
    let mut last = None;
    let mut torn: Option<FramesEnd> = None;
    for (number, expected) in numbers.into_iter().zip(first..) {
        if number != expected {
            return Err(corrupt(format!("segment {expected} is missing")));
        }
        let segment = Arc::new(segment::open(disk, dir, number)?);
        let bytes = segment.read_all()?;
        if let Some(torn) = &torn
            && bytes[FIRST_FRAME_OFFSET..].iter().any(|byte| *byte != 0)
        {
            return Err(torn
                .segment
                .corruption_error(torn.offset, "a frame is only partially written, but a later segment is in use"));
        }
        let previous_next_frame = loader.next_frame;
        let end = loader.replay_segment(&segment, &bytes)?;
        if loader.next_frame == previous_next_frame {
            empty.push(segment.clone());
        } else {
            used.append(&mut empty);
            used.push(segment.clone());
            last = Some(FramesEnd { segment: segment.clone(), offset: end.offset, torn_until: None });
        }
        if end.torn_until.is_some() {
            torn = Some(end);
        }
    }
    if last.is_none() && first > 1 {
        return Err(corrupt("no segment contains the vote; the oldest segments are missing".to_owned()));
    }
    loader.check_missing_entries().map_err(corrupt)?;
    loader.clamp_committed();
    if let Some(torn) = torn {
        erase_torn_frame(&torn)?;
    }
    loader.resync_last_frame(&used)?;
    let FramesEnd { segment: current, offset: end, .. } = match last {
        Some(last) => last,
        None => FramesEnd { segment: empty.remove(0), offset: FIRST_FRAME_OFFSET, torn_until: None },
    };
    let mut empty = empty.into_iter().filter(|segment| segment.number > current.number);
    let prepared = empty.next();
    for unused in empty.collect::<Vec<_>>().into_iter().rev() {
        disk.remove(&segment::file_name(unused.number)).map_err(|error| unused.io_error("removing", &error))?;
    }
    let segments = used.into_iter().chain([current.clone()]).map(|segment| (segment.number, segment)).collect();
    Ok(LoadedLog {
        index: loader.index,
        segments,
        current,
        write_offset: end,
        next_frame: loader.next_frame.unwrap_or(1),
        preallocated: prepared,
    })
}

/// Overwrites a torn frame with zeros, so that its remains cannot be mistaken for data that is written later.
fn erase_torn_frame(torn: &FramesEnd) -> Result<(), LogError> {
    let segment = &torn.segment;
    let from = torn.offset;
    let to = torn.torn_until.unwrap_or(from);
    tracing::warn!(
        file = %segment.path.display(), from, to,
        "discarding a torn write at the end of the Raft log, probably from a power failure; it was never acknowledged"
    );
    let result = segment.file.write_at(from as u64, &vec![0; to - from]).and_then(|()| segment.file.sync());
    result.map_err(|error| segment.io_error("writing", &error))
}

/// Rebuilds the in-memory index by replaying the frames of each segment.
#[derive(Default)]
struct Loader {
    index: Index,
    /// The expected frame number, or `None` before the first frame.
    next_frame: Option<u64>,
    /// The last entry that was stored in removed segments. All entries up to it must have been purged.
    missing_up_to: Option<u64>,
    /// The location of the last frame that was replayed.
    last_frame: Option<Location>,
}

impl Loader {
    fn replay_segment(&mut self, segment: &Arc<Segment>, bytes: &[u8]) -> Result<FramesEnd, LogError> {
        let mut offset = FIRST_FRAME_OFFSET;
        let mut torn_until = None;
        while offset < bytes.len() {
            match frame::parse(bytes, offset, segment.salt, self.next_frame) {
                ParseOutcome::Frame { number, body, end } => {
                    let location = Location { segment: segment.number, offset: offset as u64, size: end - offset };
                    self.replay_frame(body, location).map_err(|reason| segment.corruption_error(offset, reason))?;
                    self.next_frame = Some(number + 1);
                    self.last_frame = Some(location);
                    offset = end;
                }
                ParseOutcome::EndOfData => break,
                ParseOutcome::Torn => {
                    torn_until = bytes.iter().rposition(|byte| *byte != 0).map(|last| last + 1);
                    break;
                }
                ParseOutcome::Corrupt(reason) => return Err(segment.corruption_error(offset, reason)),
            }
        }
        Ok(FramesEnd { segment: segment.clone(), offset, torn_until })
    }

    fn replay_frame(&mut self, body: &[u8], location: Location) -> Result<(), String> {
        let mut is_first_item = self.next_frame.is_none();
        for item in decode_items(body) {
            match item? {
                Item::State(state) if is_first_item => self.set_initial_state(state),
                _ if is_first_item => {
                    return Err("the oldest log segment does not start with a state record".to_owned());
                }
                // The state at the start of a later segment only repeats what has been replayed.
                Item::State(_) => (),
                Item::Entry(entry) => {
                    let index = entry.position.index;
                    if let Some(expected) = self.index.next_index()
                        && expected != index
                    {
                        return Err(format!(
                            "log entries are out of sequence: expected entry {expected}, found entry {index}"
                        ));
                    }
                    self.index.push(entry);
                    self.index.locations.add(index, index, location);
                }
                Item::Vote(vote) => self.index.vote = Some(vote),
                Item::Truncate(from, new_last) => {
                    self.index.truncate(from, new_last);
                    self.index.locations.truncate(from);
                    if let Some(missing) = self.missing_up_to {
                        self.missing_up_to = from.checked_sub(1).map(|last_retained| missing.min(last_retained));
                    }
                }
                Item::Purge(upto) => {
                    self.index.purge(upto);
                    self.index.locations.purge(upto.index);
                }
                Item::Committed(position) => self.index.committed = Some(position),
            }
            is_first_item = false;
        }
        self.index.evict_synced(u64::MAX);
        Ok(())
    }

    /// Starts from the state in the oldest segment, which summarizes all removed segments.
    fn set_initial_state(&mut self, state: LogState) {
        let LogState { vote, purged, committed, last } = state;
        self.index.vote = vote;
        self.index.purged = purged;
        self.index.committed = committed;
        self.index.last = last;
        self.missing_up_to = last.map(|last| last.index);
    }

    /// Fails if removed segments held entries that were never purged.
    fn check_missing_entries(&self) -> Result<(), String> {
        if let Some(missing) = self.missing_up_to
            && self.index.purged.is_none_or(|purged| purged.index < missing)
        {
            return Err(format!("entries up to {missing} are missing; older segments were lost"));
        }
        Ok(())
    }

    /// Lowers the commit index to the last stored entry. While this disk is slow or full, a majority can commit entries
    /// that are still queued here, and a crash loses them. The leader sends them again.
    fn clamp_committed(&mut self) {
        let Index { committed, last, .. } = &mut self.index;
        if committed.map(|committed| committed.index) > last.map(|last| last.index) {
            *committed = *last;
        }
    }

    /// Rewrites and syncs the last frame. After a kill or a failed sync it may exist only in the page cache, and
    /// writing it again makes the kernel flush it.
    fn resync_last_frame(&self, used: &[Arc<Segment>]) -> Result<(), LogError> {
        let Some(location) = self.last_frame else { return Ok(()) };
        let Some(segment) = used.iter().find(|segment| segment.number == location.segment) else { return Ok(()) };
        let mut frame = vec![0; location.size];
        segment.file.read_at(location.offset, &mut frame).map_err(|error| segment.io_error("reading", &error))?;
        let result = segment.file.write_at(location.offset, &frame).and_then(|()| segment.file.sync());
        result.map_err(|error| segment.io_error("writing", &error))
    }
}
