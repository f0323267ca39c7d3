//! Writes files for callers, and sends them files, within the directories that the configuration allows.
//!
//! ```text
//! FOLDER/.longshore-ID   arrives; removed when anything fails
//! FOLDER/NAME            complete: appears by rename, with its permissions
//! DATA/arriving/ID       a link to the first, so that the next start removes what a power cut has left
//! DATA/downloads/KEY     a hard link to the first, from which sending the same file again resumes
//! ```

mod attributes;

use super::folders::{Folders, Place};
use super::jobs::Output;
use super::progress::with_progress;
use crate::data_folder::make_private;
use crate::download::{Downloader, Partial, blocking, disk};
use attributes::Attributes;
use bytes::{Buf as _, BytesMut};
use longshore_transport::Stream;
use longshore_wire::ask::{Ask, MIN_PART};
use longshore_wire::file::{FileHead, FileProgress, FileRead, FileWrite};
use longshore_wire::{Code, Digest, Failure, decode, encode, shorten};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, linkat, openat, renameat, unlinkat};
use rustix::io::Errno;
use sha2::{Digest as _, Sha256};
use std::fs;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::fs::File;
use tokio::io::AsyncReadExt;
use ulid::Ulid;

/// The permissions that are kept: those of owner, group and others. No file gets the rights of its owner from far away.
const MODE: u32 = 0o777;
/// Bytes of a file that are read at a time.
const BLOCK: usize = 64 * 1024;
/// Bytes of a path that the log shows.
const MAX_SHOWN: usize = 512;

/// Files of this machine.
pub(super) struct Files {
    folders: Arc<Folders>,
    arriving: PathBuf,
    downloader: Downloader,
}

impl Files {
    /// Removes what an earlier run has left unfinished.
    pub(super) fn new(folders: Folders, arriving: PathBuf, downloader: Downloader) -> Self {
        for entry in fs::read_dir(&arriving).into_iter().flatten().flatten() {
            let link = entry.path();
            let removed = fs::read_link(&link).and_then(|left| match fs::remove_file(left) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => fs::remove_file(&link),
            });
            if let Err(error) = removed {
                tracing::warn!(link = %link.display(), %error, "a part of a file stays on the disk");
            }
        }
        Self { folders: Arc::new(folders), arriving, downloader }
    }

    /// Writes a file, or says whether that would work.
    pub(super) async fn write(&self, ask: &Ask, output: &Output) -> Result<(), Failure> {
        let wish: FileWrite = decode(&ask.body).map_err(|error| Failure::new(Code::Unsupported, error.to_string()))?;
        let FileWrite { size, content, .. } = wish;
        let (folders, arriving, spool) =
            (Arc::clone(&self.folders), self.arriving.clone(), Arc::clone(&self.downloader.spool));
        let shown = shorten(format!("{} {}", wish.path, wish.name), MAX_SHOWN);
        let created = blocking(move || {
            let (place, attributes) = (folders.place(&wish.path, &wish.name)?, Attributes::of(&wish)?);
            let partial = content.and_then(|content| spool.try_claim(spool_key(content.digest, &place)));
            let (unfinished, file) = Unfinished::create(&folders, place, arriving, partial)?;
            spool.check_room(&file, size)?;
            attributes.check(&file, &unfinished.place)?;
            Ok((unfinished, file, attributes))
        })
        .await;
        if content.is_some() {
            let (who, allowed) = (&ask.caller, created.is_ok());
            tracing::info!(target: "longshore::audit", who, file = shown, size, allowed, "audit: file send");
        }
        let (unfinished, file, attributes) = created?;
        let path = shorten(unfinished.place.path.display().to_string(), MIN_PART - 64);
        if let Some(content) = content {
            with_progress(self.downloader.verified(content, size, &file), &file, output).await?;
            let folders = Arc::clone(&self.folders);
            blocking(move || unfinished.finish(&file, &attributes, &folders)).await?;
        }
        output.piece(encode(&FileProgress::Written(path))).await;
        Ok(())
    }

    /// Sends a file to a caller.
    pub(super) async fn read(&self, wish: FileRead, mut stream: Stream) {
        if let Err(failure) = self.send(wish, &mut stream).await {
            stream.reset(failure);
        }
    }

    async fn send(&self, FileRead { caller, path, offset }: FileRead, stream: &mut Stream) -> Result<(), Failure> {
        let (folders, shown) = (Arc::clone(&self.folders), shorten(path.clone(), MAX_SHOWN));
        let opened = blocking(move || {
            let Place { folder, name, path } = folders.place(&path, "")?;
            // Not blocking: a pipe that has just taken the file's place would wait for its writer.
            let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let file = openat(&folder, &name, flags, Mode::empty()).map_err(|error| folders.failed(&path, error))?;
            let file = fs::File::from(file);
            let about = file.metadata().map_err(|error| unreadable(&error))?;
            Ok((file, FileHead { size: about.len(), mode: about.permissions().mode() & MODE }))
        })
        .await;
        tracing::info!(target: "longshore::audit", who = caller, file = shown, allowed = opened.is_ok(), "audit: file fetch");
        let (file, head) = opened?;
        let size = head.size;
        let head = encode(&head);
        let mut first = u32::try_from(head.len()).unwrap_or(u32::MAX).to_be_bytes().to_vec();
        first.extend(head);
        let gone = |error: io::Error| Failure::new(Code::Unavailable, format!("the caller has gone: {error}"));
        stream.send(first.into()).await.map_err(gone)?;
        // What is written to the file meanwhile is not sent.
        let (mut file, mut hash, mut at) = (File::from_std(file).take(size), Sha256::new(), 0);
        while at < size {
            let mut block = BytesMut::with_capacity(BLOCK);
            let count = file.read_buf(&mut block).await.map_err(|error| unreadable(&error))?;
            if count == 0 {
                return Err(Failure::new(
                    Code::Conflict,
                    "the file has become shorter while it was read; fetch it again",
                ));
            }
            hash.update(&block);
            // The receiver has the first bytes already. They count for the SHA-256 all the same.
            let skipped = usize::try_from(offset.saturating_sub(at)).unwrap_or(usize::MAX).min(count);
            at += count as u64;
            block.advance(skipped);
            stream.send(block.freeze()).await.map_err(gone)?;
        }
        stream.send(hash.finalize().to_vec().into()).await.map_err(gone)?;
        tokio::io::AsyncWriteExt::shutdown(stream).await.map_err(gone)
    }
}

/// A file that arrives. Removed when dropped, unless it is finished.
struct Unfinished {
    place: Place,
    name: String,
    /// The link in the data directory.
    link: PathBuf,
    /// None while another job writes the same file.
    partial: Option<Partial>,
}

impl Unfinished {
    /// Makes a file beside the place, with what an earlier attempt has downloaded. Blocks.
    fn create(
        folders: &Folders,
        place: Place,
        arriving: PathBuf,
        partial: Option<Partial>,
    ) -> Result<(Self, fs::File), Failure> {
        let id = Ulid::generate().to_string();
        let (name, link) = (format!(".longshore-{id}"), arriving.join(id));
        let noted = make_private(&arriving).and_then(|()| symlink(place.path.with_file_name(&name), &link));
        noted.map_err(|error| Failure::new(Code::Internal, format!("{}: {error}", link.display())))?;
        let unfinished = Self { place, name, link, partial };
        let file = unfinished.resume().map_or_else(|| unfinished.begin(), Ok);
        let file = file.map_err(|error| folders.failed(&unfinished.place.path, error))?;
        Ok((unfinished, file))
    }

    fn resume(&self) -> Option<fs::File> {
        let partial = self.partial.as_ref()?;
        let path = partial.path().ok()?;
        // After a power cut it may also be the finished file.
        let is_private =
            |found: &fs::Metadata| found.nlink() == 1 && found.uid() == rustix::process::geteuid().as_raw();
        let file = path.metadata().ok().filter(is_private).and_then(|_| partial.open().ok())?;
        linkat(CWD, path, &self.place.folder, &self.name, AtFlags::empty()).ok().map(|()| file)
    }

    fn begin(&self) -> Result<fs::File, Errno> {
        self.partial.iter().for_each(Partial::discard);
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = openat(&self.place.folder, &self.name, flags, Mode::RUSR | Mode::WUSR)?;
        if let Some(path) = self.partial.as_ref().and_then(|partial| partial.path().ok()) {
            // By its descriptor, since others may rename files there. Across file systems this fails, and nothing is kept.
            let _ = linkat(CWD, format!("/proc/self/fd/{}", file.as_raw_fd()), CWD, path, AtFlags::SYMLINK_FOLLOW);
        }
        Ok(file.into())
    }

    /// Gives the file its owner, its permissions and its name, so that it survives a power cut. Blocks.
    fn finish(&self, file: &fs::File, attributes: &Attributes, folders: &Folders) -> Result<(), Failure> {
        let Place { folder, name, path } = &self.place;
        self.partial.iter().for_each(Partial::discard);
        attributes.apply(file, &self.place)?;
        file.sync_all().map_err(disk)?;
        renameat(folder, &self.name, folder, name).map_err(|error| folders.failed(path, error))?;
        let opened = openat(folder, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
        match opened.and_then(rustix::fs::fsync) {
            // A directory that may not be read cannot be synced.
            Ok(()) | Err(Errno::ACCESS) => Ok(()),
            Err(error) => {
                let message = format!("{} is written, but may not survive a power cut: {error}", path.display());
                Err(Failure::unknown(Code::Internal, message))
            }
        }
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        // After `finish` there is none.
        let exists = || rustix::fs::statat(&self.place.folder, &self.name, AtFlags::SYMLINK_NOFOLLOW).is_ok();
        let removed = match unlinkat(&self.place.folder, &self.name, AtFlags::empty()) {
            Err(error) if exists() => Err(error.into()),
            _ => fs::remove_file(&self.link),
        };
        if let Err(error) = removed {
            let path = self.place.path.with_file_name(&self.name);
            tracing::warn!(path = %path.display(), %error, "a part of a file stays on the disk until the next start");
        }
    }
}

/// A partial file is resumed only at the same place, from whose directory it has inherited its group and its ACL.
fn spool_key(content: Digest, place: &Place) -> Digest {
    Digest(
        Sha256::new().chain_update(content.0).chain_update(place.path.as_os_str().as_encoded_bytes()).finalize().into(),
    )
}

fn unreadable(error: &io::Error) -> Failure {
    Failure::new(Code::Internal, format!("the file cannot be read: {error}"))
}

#[cfg(test)]
mod tests;
