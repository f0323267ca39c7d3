//! Reads a file, and the files that replace it, as a sequence of steps. All calls block.
//!
//! A file is identified by the checksum of the bytes read so far. Inodes are unreliable: they change with each version
//! of an archive and with `copytruncate`, and are reused after a deletion.

use super::missed::{HEAD_BYTES, Missed, SeenGenerations};
use super::rotation::{Generation, list_generations, modified_time};
use flate2::read::MultiGzDecoder;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

/// This many of the last bytes read are compared on each read, to detect a truncation even if the file has regrown.
const TAIL_BYTES: usize = 1024;
/// How long the writers of a renamed log get to finish.
const ROTATION_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// A read position that survives log rotation. It is stored in the task's data directory, so new fields need defaults.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) offset: u64,
    /// CRC-32 of all bytes before `offset`.
    crc: u32,
    inode: u64,
    /// The file's length in bytes at the last read.
    length: u64,
    /// The file's modification time at the last read.
    modified: SystemTime,
    /// Whether the end of the file was processed, which emits a final message that has no separator.
    pub(super) has_ended: bool,
}

impl Position {
    /// Moves the position past `bytes`, and updates the checksum.
    pub(super) fn advance(&mut self, bytes: &[u8]) {
        let mut crc = crc32fast::Hasher::new_with_initial(self.crc);
        crc.update(bytes);
        self.offset += bytes.len() as u64;
        self.crc = crc.finalize();
    }
}

/// The result of one call to `Reader::read_next`.
pub(super) enum ReadStep {
    /// A chunk of the file, and the position of its first byte.
    Data(Vec<u8>, Position),
    /// The end of one file.
    End(Position),
    /// The file no longer exists, and had at least this many unread bytes.
    Gone(u64),
    /// No new data is available yet.
    Idle,
}

/// A file that is being read, with its read position and, if it is compressed, its gzip decoder.
struct OpenFile {
    file: File,
    gzip: Option<MultiGzDecoder<File>>,
    position: Position,
    /// The last bytes read, which are compared with the file to detect a truncation.
    tail: Vec<u8>,
}

impl OpenFile {
    fn new(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let metadata = file.metadata()?;
        let position = Position {
            offset: 0,
            crc: 0,
            inode: metadata.ino(),
            length: 0,
            modified: modified_time(&metadata),
            has_ended: false,
        };
        Ok(Self { file, gzip: None, position, tail: Vec::new() })
    }

    /// Opens a rotated file. Fails with `NotFound` if the files were renamed since they were listed.
    fn from_generation(generation: &Generation) -> io::Result<Self> {
        let mut open = Self::new(&generation.path)?;
        if generation.is_gzip {
            open.gzip = Some(MultiGzDecoder::new(open.file.try_clone()?));
        }
        if open.position.inode == generation.inode { Ok(open) } else { Err(ErrorKind::NotFound.into()) }
    }

    /// Reads up to `size` bytes. Returns an empty buffer at the end of the file, and `None` if earlier bytes changed.
    fn read(&mut self, size: u64) -> io::Result<Option<Vec<u8>>> {
        let mut bytes = Vec::with_capacity(size as usize);
        let metadata = self.file.metadata()?;
        if let Some(gzip) = &mut self.gzip {
            gzip.take(size).read_to_end(&mut bytes)?;
        } else {
            (&self.file).take(size).read_to_end(&mut bytes)?;
            let mut tail = vec![0; self.tail.len()];
            let length = self.file.read_at(&mut tail, self.position.offset - self.tail.len() as u64)?;
            if tail[..length] != self.tail {
                return Ok(None);
            }
            self.position.length = metadata.len();
        }
        self.position.modified = modified_time(&metadata);
        self.position.advance(&bytes);
        self.tail.extend(&bytes[bytes.len().saturating_sub(TAIL_BYTES)..]);
        self.tail.drain(..self.tail.len().saturating_sub(TAIL_BYTES));
        Ok(Some(bytes))
    }

    /// Reads the bytes that identify a newly opened file, and returns them with the file's size on disk.
    fn into_head(mut self) -> Option<(Vec<u8>, u64)> {
        let head = self.read(HEAD_BYTES as u64).ok()??;
        Some((head, self.file.metadata().ok()?.len()))
    }

    /// Reads up to a stored position, and returns whether offset and checksum match this file.
    fn matches_prefix(&mut self, target: &Position) -> bool {
        const BLOCK_BYTES: u64 = 256 << 10;
        while self
            .read(BLOCK_BYTES.min(target.offset - self.position.offset))
            .is_ok_and(|bytes| bytes.is_some_and(|bytes| !bytes.is_empty()))
        {}
        (self.position.offset, self.position.crc) == (target.offset, target.crc)
    }

    fn rewind(&mut self) -> io::Result<()> {
        self.file.rewind()?;
        if self.gzip.is_some() {
            self.gzip = Some(MultiGzDecoder::new(self.file.try_clone()?));
        }
        self.position.offset = 0;
        self.position.crc = 0;
        self.tail = Vec::new();
        Ok(())
    }
}

/// Reads one file to its end, or follows a log across rotations.
pub(super) struct Reader {
    path: PathBuf,
    is_following: bool,
    current: Option<OpenFile>,
    /// Where reading stopped in a file that no longer exists.
    lost_position: Option<Position>,
    /// When the open file was first seen with a successor and no new bytes.
    idle_since: Option<Instant>,
    /// The modification time of the newest bytes read from any file.
    newest_read_mtime: Option<SystemTime>,
    seen: SeenGenerations,
}

impl Reader {
    /// Opens a file to be read once, to its end.
    pub(super) fn open_once(path: PathBuf) -> io::Result<Self> {
        Ok(Self {
            current: Some(OpenFile::new(&path)?),
            path,
            is_following: false,
            lost_position: None,
            idle_since: None,
            newest_read_mtime: None,
            seen: SeenGenerations::default(),
        })
    }

    /// Opens a log to be followed across rotations. The file does not have to exist yet.
    pub(super) fn open_following(path: PathBuf) -> io::Result<Self> {
        Ok(Self {
            current: ignore_not_found(OpenFile::new(&path))?,
            path,
            is_following: true,
            lost_position: None,
            idle_since: None,
            newest_read_mtime: None,
            seen: SeenGenerations::default(),
        })
    }

    /// Opens the file that contains `position`, at offset 0. If there is none, returns the number of bytes that are
    /// known to be unread.
    pub(super) fn open_containing(&mut self, position: Position) -> io::Result<Result<(), u64>> {
        match self.locate(&position) {
            Some(open) => return self.current.insert(open).rewind().map(Ok),
            None if self.is_following => (self.current, self.lost_position) = (None, Some(position)),
            None => {}
        }
        Ok(Err(position.length.saturating_sub(position.offset)))
    }

    /// The read position in the open file, or `None` if no file is open.
    pub(super) fn position(&self) -> Option<Position> {
        self.current.as_ref().map(|open| open.position)
    }

    /// Records the log's generations, and returns the losses since the last call. Call this regularly, above all while
    /// nothing is being read.
    pub(super) fn take_missed(&mut self) -> Missed {
        self.record_generations();
        std::mem::take(&mut self.seen.missed)
    }

    /// The approximate number of bytes that have not been read yet.
    pub(super) fn backlog_bytes(&self) -> u64 {
        // A file that has not been started is among the generations ahead.
        let started = self.current.as_ref().filter(|open| open.position.offset > 0);
        let remaining = started.and_then(|open| open.file.metadata().ok()?.len().checked_sub(open.position.offset));
        remaining.unwrap_or(0) + self.seen.bytes_ahead()
    }

    fn record_generations(&mut self) {
        let newest = OpenFile::new(&self.path).ok().and_then(OpenFile::into_head).filter(|(head, _)| !head.is_empty());
        let has_rotated = newest.as_ref().is_some_and(|(head, _)| !self.seen.contains(head));
        if has_rotated && let Some(position) = self.position().or(self.lost_position) {
            for generation in list_generations(&self.path, 0) {
                if generation.modified > position.modified
                    && let Some((head, length)) =
                        OpenFile::from_generation(&generation).ok().and_then(OpenFile::into_head)
                {
                    self.seen.record(&head, length);
                }
            }
        }
        if let Some((head, length)) = newest {
            self.seen.record(&head, length);
        }
    }

    /// Finds the current or rotated file whose prefix matches `position`, and opens it at that position.
    fn locate(&self, position: &Position) -> Option<OpenFile> {
        let rotated = if self.is_following { list_generations(&self.path, position.inode) } else { Vec::new() };
        // Compression may round a file's modification time down.
        let rotated =
            rotated.iter().filter(|generation| generation.modified + Duration::from_secs(2) >= position.modified);
        let mut candidates =
            Vec::from_iter(rotated.map(OpenFile::from_generation).chain([OpenFile::new(&self.path)]).flatten());
        // An empty prefix matches every file.
        candidates.retain(|open| position.offset > 0 || open.position.modified >= position.modified);
        candidates.sort_by_key(|open| position.offset > 0 && open.position.inode != position.inode);
        candidates.into_iter().find_map(|mut open| open.matches_prefix(position).then_some(open))
    }

    /// Reads up to `size` bytes, and switches to the next file after a rotation or truncation.
    pub(super) fn read_next(&mut self, size: u64) -> io::Result<ReadStep> {
        if self.current.is_none() {
            self.current = ignore_not_found(
                self.lost_position
                    .map_or_else(|| OpenFile::new(&self.path), |lost_position| self.open_successor(&lost_position)),
            )?;
        }
        let Some(open) = &mut self.current else { return Ok(ReadStep::Idle) };
        if !self.is_following {
            // Files in /proc differ at each read.
            open.tail.clear();
        } else if open.position.offset == 0
            && let Some(copy) = find_missed_copy(&self.path, &open.position, self.newest_read_mtime)
        {
            *open = copy;
        }
        let before = open.position;
        match open.read(size) {
            Ok(Some(bytes)) if bytes.is_empty() => {
                let position = open.position;
                self.handle_eof(position)
            }
            Ok(Some(bytes)) => {
                self.idle_since = None;
                self.newest_read_mtime = self.newest_read_mtime.max(Some(open.position.modified));
                let start = Position { offset: before.offset, crc: before.crc, ..open.position };
                if self.is_following && start.offset == 0 {
                    self.record_generations();
                    self.seen.start_reading(&bytes);
                }
                Ok(ReadStep::Data(bytes, start))
            }
            Ok(None) => {
                self.current = self.locate(&before);
                self.lost_position = Some(before);
                Ok(if self.current.is_some() {
                    ReadStep::Idle
                } else {
                    ReadStep::Gone(before.length.saturating_sub(before.offset))
                })
            }
            // A corrupt gzip file must not block the newer logs.
            Err(_) if open.gzip.is_some() => {
                self.current = None;
                self.lost_position = Some(before);
                Ok(ReadStep::Gone(1))
            }
            Err(error) => Err(error),
        }
    }

    /// Decides what follows the end of the open file: the end of the input, a wait for more data, or the next file of a
    /// rotated log.
    fn handle_eof(&mut self, position: Position) -> io::Result<ReadStep> {
        if !self.is_following {
            return Ok(ReadStep::End(position));
        }
        if ignore_not_found(fs::metadata(&self.path))?.is_some_and(|file| file.ino() == position.inode) {
            return Ok(ReadStep::Idle);
        }
        let Some(next) = ignore_not_found(self.open_successor(&position))? else { return Ok(ReadStep::Idle) };
        // While the new file is empty, the writer may still use the old one.
        let is_unused = fs::metadata(&self.path).is_ok_and(|file| file.ino() == next.position.inode && file.len() == 0);
        let is_old = position.modified.elapsed().is_ok_and(|age| age >= ROTATION_GRACE_PERIOD);
        if is_unused {
            self.idle_since = None;
            return Ok(ReadStep::Idle);
        }
        let Some(since) = self.idle_since else {
            self.idle_since = Some(Instant::now());
            return Ok(ReadStep::Idle);
        };
        if !is_old && since.elapsed() < ROTATION_GRACE_PERIOD {
            return Ok(ReadStep::Idle);
        }
        // Rotation deletes the oldest files first. If it has deleted this one, it may have deleted later ones too.
        let is_next_rotated = !fs::metadata(&self.path).is_ok_and(|file| file.ino() == next.position.inode);
        let is_deleted =
            self.current.as_ref().is_some_and(|open| open.file.metadata().is_ok_and(|file| file.nlink() == 0));
        if is_next_rotated && is_deleted && self.locate(&position).is_none() {
            self.seen.missed.may_be_more = true;
        }
        self.current = Some(next);
        self.idle_since = None;
        Ok(ReadStep::End(position))
    }

    /// Opens the file that was written after the one that contains `position`.
    fn open_successor(&self, position: &Position) -> io::Result<OpenFile> {
        // Open before listing, so that a rotation in between cannot skip a file.
        let newest = OpenFile::new(&self.path);
        let rotated = list_generations(&self.path, if self.current.is_some() { position.inode } else { 0 });
        let current_index =
            rotated.iter().position(|generation| self.current.is_some() && generation.inode == position.inode);
        let next = match current_index {
            Some(current_index) => rotated.get(current_index + 1),
            None => rotated.iter().find(|generation| generation.modified > position.modified),
        };
        next.map_or(newest, OpenFile::from_generation)
    }
}

/// Detects a `copytruncate` before the first byte of a log was read, when a new generation is the only evidence.
fn find_missed_copy(log: &Path, position: &Position, newest_read_mtime: Option<SystemTime>) -> Option<OpenFile> {
    let metadata = fs::metadata(log).ok()?;
    if metadata.ino() != position.inode || modified_time(&metadata) <= position.modified {
        return None;
    }
    let last_seen_mtime = newest_read_mtime.max(Some(position.modified));
    OpenFile::from_generation(
        list_generations(log, 0).iter().find(|generation| Some(generation.modified) > last_seen_mtime)?,
    )
    .ok()
}

fn ignore_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rotates a log that keeps two old generations, and writes generation `number`.
    fn rotate(log: &Path, number: u64, transfer: fn(&Path, &Path)) {
        let modified = |number| SystemTime::UNIX_EPOCH + Duration::from_secs(100 * number);
        if number > 1 {
            let _ = fs::rename(log.with_extension("log.1"), log.with_extension("log.2"));
            transfer(log, &log.with_extension("log.1"));
            File::open(log.with_extension("log.1")).unwrap().set_modified(modified(number - 1)).unwrap();
        }
        fs::write(log, format!("{number}\n")).unwrap();
        File::open(log).unwrap().set_modified(modified(number)).unwrap();
    }

    fn read_available(reader: &mut Reader) -> String {
        let mut text = Vec::new();
        for _ in 0..20 {
            if let ReadStep::Data(bytes, _) = reader.read_next(100).unwrap() {
                text.extend(bytes);
            }
        }
        String::from_utf8(text).unwrap()
    }

    #[test]
    fn generations_that_are_deleted_unread_are_counted() {
        let rename: fn(&Path, &Path) = |from, to| fs::rename(from, to).unwrap();
        let copy: fn(&Path, &Path) = |from, to| _ = fs::copy(from, to).unwrap();
        for transfer in [rename, copy] {
            for (newest, expected, missed_files) in [(3, "2\n3\n", 0), (6, "4\n5\n6\n", 2)] {
                let dir = tempfile::tempdir().unwrap();
                let log = dir.path().join("app.log");
                rotate(&log, 1, transfer);
                let mut reader = Reader::open_following(log.clone()).unwrap();
                assert_eq!(read_available(&mut reader), "1\n");
                for number in 2..=newest {
                    rotate(&log, number, transfer);
                    assert_eq!(reader.take_missed(), Missed::default());
                }
                assert_eq!(read_available(&mut reader), expected);
                assert_eq!((reader.take_missed().files, reader.backlog_bytes()), (missed_files, 0));
            }
        }
    }
}
