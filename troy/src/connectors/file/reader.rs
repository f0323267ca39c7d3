//! Reads a file, and the files that replace it, as a sequence of steps. All calls block.
//!
//! A file is identified by the checksum of the bytes read so far. Inodes are unreliable: they change with each version
//! of an archive and with `copytruncate`, and are reused after a deletion.

use super::rotation::{Generation, generations, modified};
use flate2::read::MultiGzDecoder;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

/// This many of the last bytes read are compared on each read, to detect a truncation even if the file has regrown.
const TAIL: usize = 1024;
/// How long the writers of a renamed log get to finish.
const QUIET: Duration = Duration::from_secs(1);

/// Stored in the task's data directory, so a new field needs a default.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) offset: u64,
    /// CRC-32 of all bytes before `offset`.
    crc: u32,
    inode: u64,
    /// The file's length and modification time at the last read.
    length: u64,
    modified: SystemTime,
    /// Whether the end of the file was processed, which emits a final message that has no separator.
    pub(super) has_ended: bool,
}

impl Position {
    pub(super) fn advance(&mut self, bytes: &[u8]) {
        let mut crc = crc32fast::Hasher::new_with_initial(self.crc);
        crc.update(bytes);
        self.offset += bytes.len() as u64;
        self.crc = crc.finalize();
    }
}

pub(super) enum Step {
    /// A chunk of the file, and the position of its first byte.
    Data(Vec<u8>, Position),
    /// The end of one file.
    End(Position),
    /// The file no longer exists, and had at least this many unread bytes.
    Gone(u64),
    Idle,
}

struct Open {
    file: File,
    gzip: Option<MultiGzDecoder<File>>,
    position: Position,
    tail: Vec<u8>,
}

impl Open {
    fn new(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let about = file.metadata()?;
        let position =
            Position { offset: 0, crc: 0, inode: about.ino(), length: 0, modified: modified(&about), has_ended: false };
        Ok(Self { file, gzip: None, position, tail: Vec::new() })
    }

    /// Fails with `NotFound` if the files were renamed since they were listed.
    fn rotated(generation: &Generation) -> io::Result<Self> {
        let mut open = Self::new(&generation.path)?;
        if generation.is_gzip {
            open.gzip = Some(MultiGzDecoder::new(open.file.try_clone()?));
        }
        if open.position.inode == generation.inode { Ok(open) } else { Err(ErrorKind::NotFound.into()) }
    }

    /// Returns an empty buffer at the end of the file, and `None` if previously read bytes have changed.
    fn read(&mut self, size: u64) -> io::Result<Option<Vec<u8>>> {
        let mut bytes = Vec::with_capacity(size as usize);
        let about = self.file.metadata()?;
        if let Some(gzip) = &mut self.gzip {
            gzip.take(size).read_to_end(&mut bytes)?;
        } else {
            (&self.file).take(size).read_to_end(&mut bytes)?;
            let mut tail = vec![0; self.tail.len()];
            let length = self.file.read_at(&mut tail, self.position.offset - self.tail.len() as u64)?;
            if tail[..length] != self.tail {
                return Ok(None);
            }
            self.position.length = about.len();
        }
        self.position.modified = modified(&about);
        self.position.advance(&bytes);
        self.tail.extend(&bytes[bytes.len().saturating_sub(TAIL)..]);
        self.tail.drain(..self.tail.len().saturating_sub(TAIL));
        Ok(Some(bytes))
    }

    /// Reads up to a stored position, and returns whether offset and checksum match this file.
    fn reaches(&mut self, wanted: &Position) -> bool {
        const BLOCK: u64 = 256 << 10;
        while self
            .read(BLOCK.min(wanted.offset - self.position.offset))
            .is_ok_and(|bytes| bytes.is_some_and(|bytes| !bytes.is_empty()))
        {}
        (self.position.offset, self.position.crc) == (wanted.offset, wanted.crc)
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

pub(super) struct Reader {
    path: PathBuf,
    follows: bool,
    open: Option<Open>,
    /// Where reading stopped in a file that no longer exists.
    lost: Option<Position>,
    /// When the open file was first seen with a successor and no new bytes.
    quiet_since: Option<Instant>,
    /// The modification time of the newest bytes read from any file.
    read_until: Option<SystemTime>,
}

impl Reader {
    pub(super) fn once(path: PathBuf) -> io::Result<Self> {
        Ok(Self {
            open: Some(Open::new(&path)?),
            path,
            follows: false,
            lost: None,
            quiet_since: None,
            read_until: None,
        })
    }

    pub(super) fn following(path: PathBuf) -> io::Result<Self> {
        Ok(Self {
            open: if_present(Open::new(&path))?,
            path,
            follows: true,
            lost: None,
            quiet_since: None,
            read_until: None,
        })
    }

    /// Opens the file that contains `position`, at offset 0. If there is none, returns the number of bytes that are
    /// known to be unread.
    pub(super) fn find(&mut self, position: Position) -> io::Result<Result<(), u64>> {
        match self.locate(&position) {
            Some(open) => return self.open.insert(open).rewind().map(Ok),
            None if self.follows => (self.open, self.lost) = (None, Some(position)),
            None => {}
        }
        Ok(Err(position.length.saturating_sub(position.offset)))
    }

    pub(super) fn position(&self) -> Option<Position> {
        self.open.as_ref().map(|open| open.position)
    }

    fn locate(&self, position: &Position) -> Option<Open> {
        let rotated = if self.follows { generations(&self.path, position.inode) } else { Vec::new() };
        // Compression may round a file's modification time down.
        let rotated = rotated.iter().filter(|it| it.modified + Duration::from_secs(2) >= position.modified);
        let mut candidates = Vec::from_iter(rotated.map(Open::rotated).chain([Open::new(&self.path)]).flatten());
        // An empty prefix matches every file.
        candidates.retain(|open| position.offset > 0 || open.position.modified >= position.modified);
        candidates.sort_by_key(|open| position.offset > 0 && open.position.inode != position.inode);
        candidates.into_iter().find_map(|mut open| open.reaches(position).then_some(open))
    }

    pub(super) fn step(&mut self, size: u64) -> io::Result<Step> {
        if self.open.is_none() {
            self.open = if_present(self.lost.map_or_else(|| Open::new(&self.path), |lost| self.successor(&lost)))?;
        }
        let Some(open) = &mut self.open else { return Ok(Step::Idle) };
        if !self.follows {
            // Files in /proc differ at each read.
            open.tail.clear();
        } else if open.position.offset == 0
            && let Some(copy) = missed_copy(&self.path, &open.position, self.read_until)
        {
            *open = copy;
        }
        let before = open.position;
        match open.read(size) {
            Ok(Some(bytes)) if bytes.is_empty() => {
                let position = open.position;
                self.at_end(position)
            }
            Ok(Some(bytes)) => {
                self.quiet_since = None;
                self.read_until = self.read_until.max(Some(open.position.modified));
                Ok(Step::Data(bytes, Position { offset: before.offset, crc: before.crc, ..open.position }))
            }
            Ok(None) => {
                self.open = self.locate(&before);
                self.lost = Some(before);
                Ok(if self.open.is_some() {
                    Step::Idle
                } else {
                    Step::Gone(before.length.saturating_sub(before.offset))
                })
            }
            // A corrupt gzip file must not block the newer logs.
            Err(_) if open.gzip.is_some() => {
                self.open = None;
                self.lost = Some(before);
                Ok(Step::Gone(1))
            }
            Err(error) => Err(error),
        }
    }

    fn at_end(&mut self, position: Position) -> io::Result<Step> {
        if !self.follows {
            return Ok(Step::End(position));
        }
        if if_present(fs::metadata(&self.path))?.is_some_and(|file| file.ino() == position.inode) {
            return Ok(Step::Idle);
        }
        let Some(next) = if_present(self.successor(&position))? else { return Ok(Step::Idle) };
        // While the new file is empty, the writer may still use the old one.
        let is_unused = fs::metadata(&self.path).is_ok_and(|file| file.ino() == next.position.inode && file.len() == 0);
        let is_old = position.modified.elapsed().is_ok_and(|age| age >= QUIET);
        if is_unused {
            self.quiet_since = None;
            return Ok(Step::Idle);
        }
        let Some(since) = self.quiet_since else {
            self.quiet_since = Some(Instant::now());
            return Ok(Step::Idle);
        };
        if !is_old && since.elapsed() < QUIET {
            return Ok(Step::Idle);
        }
        self.open = Some(next);
        self.quiet_since = None;
        Ok(Step::End(position))
    }

    /// Opens the file that was written after the one that contains `position`.
    fn successor(&self, position: &Position) -> io::Result<Open> {
        // Open before listing, so that a rotation in between cannot skip a file.
        let newest = Open::new(&self.path);
        let rotated = generations(&self.path, if self.open.is_some() { position.inode } else { 0 });
        let own = rotated.iter().position(|it| self.open.is_some() && it.inode == position.inode);
        let next = match own {
            Some(own) => rotated.get(own + 1),
            None => rotated.iter().find(|it| it.modified > position.modified),
        };
        next.map_or(newest, Open::rotated)
    }
}

/// Detects a `copytruncate` before the first byte of a log was read, when a new generation is the only evidence.
fn missed_copy(log: &Path, position: &Position, read_until: Option<SystemTime>) -> Option<Open> {
    let metadata = fs::metadata(log).ok()?;
    if metadata.ino() != position.inode || modified(&metadata) <= position.modified {
        return None;
    }
    let seen = read_until.max(Some(position.modified));
    Open::rotated(generations(log, 0).iter().find(|it| Some(it.modified) > seen)?).ok()
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
