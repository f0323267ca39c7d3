//! Unpacked archives as the bases of differences. The worker does not keep an archive's tar file, so its bytes are
//! assembled on demand from the manifest and the unpacked files.

use super::Archives;
use crate::download::LocalBase;
use longshore_archive::{Limits, layout, parse_manifest};
use longshore_delta::Base;
use longshore_wire::Digest;
use longshore_wire::app::{FileEntry, MANIFEST_NAME};
use rustix::fs::{Mode, OFlags};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Bounds the request to about 9 KB.
const MAX_OFFERED_BASES: usize = 256;

impl Archives {
    /// Lists the archives from which `target` might be rebuilt, those in use first. Those count even if they are corrupt,
    /// because most of their files are probably intact. So does a corrupt copy of `target` itself.
    pub(super) fn bases(&self, target: Digest) -> Vec<LocalBase> {
        let mut cached = self.cached.borrow().clone();
        if self.path(target).is_dir() {
            cached.insert(target);
        }
        let state = self.state();
        let mut digests = Vec::from_iter(cached.union(&state.running).copied());
        digests.sort_by_key(|digest| Reverse((state.running.contains(digest), state.last_used.get(digest))));
        let base = |digest| LocalBase {
            digest,
            path: self.path(digest),
            open: UnpackedArchive::open,
            is_in_use: digest != target && state.running.contains(&digest),
        };
        digests.into_iter().take(MAX_OFFERED_BASES).map(base).collect()
    }

    /// Like [`Archives::idle_times`], but the most recently used archive of each app never counts as older than
    /// `max_age`, because it is the base for the app's next version. Blocks.
    pub(crate) fn idle_times_sparing_bases(&self, max_age: Duration) -> Vec<(Duration, Digest)> {
        let mut idle_times = self.idle_times();
        idle_times.sort();
        if idle_times.last().is_some_and(|(idle_time, _)| *idle_time > max_age) {
            let mut apps = BTreeSet::new();
            for (idle_time, digest) in &mut idle_times {
                if app_name(&self.path(*digest)).is_some_and(|app| apps.insert(app)) {
                    *idle_time = max_age.min(*idle_time);
                }
            }
        }
        idle_times
    }
}

pub(crate) fn app_name(dir: &Path) -> Option<String> {
    #[derive(serde::Deserialize)]
    struct Named {
        name: String,
    }
    let manifest = BufReader::new(open_regular(&dir.join(MANIFEST_NAME)).ok()?);
    serde_json::from_reader(manifest).ok().map(|Named { name }| name)
}

/// The tar file of an unpacked archive.
struct UnpackedArchive {
    dir: PathBuf,
    manifest_size: u64,
    /// The manifest's files.
    files: Vec<FileEntry>,
    /// The offset of each file's header, and then of the end-of-archive marker.
    offsets: Vec<u64>,
}

impl UnpackedArchive {
    fn open(dir: PathBuf) -> io::Result<Box<dyn Base>> {
        let limits = Limits::default();
        let mut json = Vec::new();
        open_regular(&dir.join(MANIFEST_NAME))?.take(limits.max_manifest_bytes).read_to_end(&mut json)?;
        let manifest_size = json.len() as u64;
        let files = parse_manifest(&json, &limits).map_err(io::Error::other)?.files;
        let entry_size = |header: Vec<u8>, size| header.len() as u64 + size + layout::padding(size).len() as u64;
        let mut offset = entry_size(layout::manifest_header(manifest_size)?, manifest_size);
        let mut offsets = vec![offset];
        for file in &files {
            offset += entry_size(layout::header(file)?, layout::content_len(file));
            offsets.push(offset);
        }
        Ok(Box::new(Self { dir, manifest_size, files, offsets }))
    }

    /// Fills the start of `buffer` from one header, content or padding. Returns the number of bytes.
    fn read_part(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let (start, header, path, size) = match self.offsets.partition_point(|start| *start <= offset).checked_sub(1) {
            None => (0, layout::manifest_header(self.manifest_size)?, MANIFEST_NAME, self.manifest_size),
            Some(number) => match self.files.get(number) {
                Some(file) => (self.offsets[number], layout::header(file)?, &*file.path, layout::content_len(file)),
                None => return copy_from(&layout::END, offset - self.offsets[number], buffer),
            },
        };
        let Some(in_content) = (offset - start).checked_sub(header.len() as u64) else {
            return copy_from(&header, offset - start, buffer);
        };
        if in_content >= size {
            return copy_from(layout::padding(size), in_content - size, buffer);
        }
        let count = (size - in_content).min(buffer.len() as u64) as usize;
        open_regular(&self.dir.join(path))?.read_exact_at(&mut buffer[..count], in_content)?;
        Ok(count)
    }
}

impl Base for UnpackedArchive {
    fn read_into(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut filled = 0;
        while filled < buffer.len() {
            filled += self.read_part(&mut buffer[filled..], offset + filled as u64)?;
        }
        Ok(())
    }
}

/// Opens a file that an app may have replaced: a link is not followed, and a pipe does not block.
fn open_regular(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
}

/// Copies at least one byte of `source`, from `offset` on.
fn copy_from(source: &[u8], offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
    match source.get(offset as usize..) {
        Some(mut rest) if !rest.is_empty() => rest.read(buffer),
        _ => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}
