//! Writes and reads files on behalf of callers, within the directories that the configuration allows.
//!
//! ```text
//! DIR/.longshore-ID    the temporary file of a transfer in progress; removed on any failure
//! DIR/NAME             the complete file, renamed into place with its final permissions
//! DATA/arriving/ID     a symlink to the temporary file, so that the next start can clean up after a power failure
//! DATA/downloads/KEY   a hard link to the temporary file, so that sending the same file again resumes the transfer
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

/// The permission bits that are preserved. Setuid, setgid and sticky bits are never set on behalf of a remote caller.
const MODE: u32 = 0o777;
const BLOCK: usize = 64 * 1024;
/// Paths are truncated to this length in the audit log.
const MAX_SHOWN: usize = 512;

/// Handles `longshore file` requests.
pub(super) struct Files {
    folders: Arc<Folders>,
    arriving: PathBuf,
    downloader: Downloader,
}

impl Files {
    /// Creates the handler, and removes the temporary files that an earlier worker process left behind.
    pub(super) fn new(folders: Folders, arriving: PathBuf, downloader: Downloader) -> Self {
        for entry in fs::read_dir(&arriving).into_iter().flatten().flatten() {
            let link = entry.path();
            let removed = fs::read_link(&link).and_then(|left| match fs::remove_file(left) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => fs::remove_file(&link),
            });
            if let Err(error) = removed {
                tracing::warn!(link = %link.display(), %error, "cannot remove a leftover temporary file");
            }
        }
        Self { folders: Arc::new(folders), arriving, downloader }
    }

    /// Writes a file. If the request has no content, only checks that the write would succeed.
    pub(super) async fn write(&self, ask: &Ask, output: &Output) -> Result<(), Failure> {
        let wish: FileWrite = decode(&ask.body).map_err(|error| Failure::new(Code::Unsupported, error.to_string()))?;
        let FileWrite { size, content, .. } = wish;
        let folders = Arc::clone(&self.folders);
        let arriving = self.arriving.clone();
        let spool = Arc::clone(&self.downloader.spool);
        let shown = shorten(format!("{} {}", wish.path, wish.name), MAX_SHOWN);
        let created = blocking(move || {
            let place = folders.place(&wish.path, &wish.name)?;
            let attributes = Attributes::of(&wish)?;
            let partial = content.and_then(|content| spool.try_claim(spool_key(content.digest, &place)));
            let (unfinished, file) = Unfinished::create(&folders, place, arriving, partial)?;
            spool.check_room(&file, size)?;
            attributes.check(&file, &unfinished.place)?;
            Ok((unfinished, file, attributes))
        })
        .await;
        if content.is_some() {
            let who = &ask.caller;
            let allowed = created.is_ok();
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

    /// Streams a file to a caller.
    pub(super) async fn read(&self, wish: FileRead, mut stream: Stream) {
        if let Err(failure) = self.send(wish, &mut stream).await {
            stream.reset(failure);
        }
    }

    async fn send(&self, FileRead { caller, path, offset }: FileRead, stream: &mut Stream) -> Result<(), Failure> {
        let folders = Arc::clone(&self.folders);
        let shown = shorten(path.clone(), MAX_SHOWN);
        let opened = blocking(move || {
            let Place { folder, name, path } = folders.place(&path, "")?;
            // Use O_NONBLOCK: if a FIFO has just replaced the file, opening it would block until it has a writer.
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
        let gone = |error: io::Error| Failure::new(Code::Unavailable, format!("the caller disconnected: {error}"));
        stream.send(first.into()).await.map_err(gone)?;
        // Data appended to the file after this point is not sent.
        let mut file = File::from_std(file).take(size);
        let mut hash = Sha256::new();
        let mut at = 0;
        while at < size {
            let mut block = BytesMut::with_capacity(BLOCK);
            let count = file.read_buf(&mut block).await.map_err(|error| unreadable(&error))?;
            if count == 0 {
                return Err(Failure::new(
                    Code::Conflict,
                    "the file was truncated while it was being read; fetch it again",
                ));
            }
            hash.update(&block);
            // Skip the bytes that the receiver already has. They are still included in the SHA-256.
            let skipped = usize::try_from(offset.saturating_sub(at)).unwrap_or(usize::MAX).min(count);
            at += count as u64;
            block.advance(skipped);
            stream.send(block.freeze()).await.map_err(gone)?;
        }
        stream.send(hash.finalize().to_vec().into()).await.map_err(gone)?;
        tokio::io::AsyncWriteExt::shutdown(stream).await.map_err(gone)
    }
}

/// The temporary file of a transfer in progress. It is removed on drop unless `finish` has renamed it.
struct Unfinished {
    place: Place,
    name: String,
    /// The cleanup symlink in the data directory.
    link: PathBuf,
    /// `None` if another job is writing the same file.
    partial: Option<Partial>,
}

impl Unfinished {
    /// Creates a temporary file next to the destination, reusing the bytes of an earlier attempt. Blocking.
    fn create(
        folders: &Folders,
        place: Place,
        arriving: PathBuf,
        partial: Option<Partial>,
    ) -> Result<(Self, fs::File), Failure> {
        let id = Ulid::generate().to_string();
        let name = format!(".longshore-{id}");
        let link = arriving.join(id);
        let linked = make_private(&arriving).and_then(|()| symlink(place.path.with_file_name(&name), &link));
        linked.map_err(|error| Failure::new(Code::Internal, format!("{}: {error}", link.display())))?;
        let unfinished = Self { place, name, link, partial };
        let file = match unfinished.resume() {
            Some(file) => Ok(file),
            None => unfinished.begin(),
        };
        let file = file.map_err(|error| folders.failed(&unfinished.place.path, error))?;
        Ok((unfinished, file))
    }

    fn resume(&self) -> Option<fs::File> {
        let partial = self.partial.as_ref()?;
        let path = partial.path().ok()?;
        // After a power failure, the partial download may still be a hard link to the finished file.
        let metadata = path.metadata().ok()?;
        let is_private = metadata.nlink() == 1 && metadata.uid() == rustix::process::geteuid().as_raw();
        if !is_private {
            return None;
        }
        let file = partial.open().ok()?;
        linkat(CWD, path, &self.place.folder, &self.name, AtFlags::empty()).ok()?;
        Some(file)
    }

    fn begin(&self) -> Result<fs::File, Errno> {
        if let Some(partial) = &self.partial {
            partial.discard();
        }
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = openat(&self.place.folder, &self.name, flags, Mode::RUSR | Mode::WUSR)?;
        if let Some(path) = self.partial.as_ref().and_then(|partial| partial.path().ok()) {
            // Link by descriptor, because other processes may rename files in that directory. This fails across file
            // systems, in which case the transfer cannot be resumed.
            let _ = linkat(CWD, format!("/proc/self/fd/{}", file.as_raw_fd()), CWD, path, AtFlags::SYMLINK_FOLLOW);
        }
        Ok(file.into())
    }

    /// Sets the file's owner and permissions, and durably renames it into place. Blocking.
    fn finish(&self, file: &fs::File, attributes: &Attributes, folders: &Folders) -> Result<(), Failure> {
        let Place { folder, name, path } = &self.place;
        if let Some(partial) = &self.partial {
            partial.discard();
        }
        attributes.apply(file, &self.place)?;
        file.sync_all().map_err(disk)?;
        renameat(folder, &self.name, folder, name).map_err(|error| folders.failed(path, error))?;
        let opened = openat(folder, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
        match opened.and_then(rustix::fs::fsync) {
            // A directory without read permission cannot be synced.
            Ok(()) | Err(Errno::ACCESS) => Ok(()),
            Err(error) => {
                let message = format!("{} was written, but may not survive a power failure: {error}", path.display());
                Err(Failure::unknown(Code::Internal, message))
            }
        }
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        // After `finish`, the temporary file no longer exists.
        let exists = || rustix::fs::statat(&self.place.folder, &self.name, AtFlags::SYMLINK_NOFOLLOW).is_ok();
        let removed = match unlinkat(&self.place.folder, &self.name, AtFlags::empty()) {
            Err(error) if exists() => Err(error.into()),
            _ => fs::remove_file(&self.link),
        };
        if let Err(error) = removed {
            let path = self.place.path.with_file_name(&self.name);
            tracing::warn!(path = %path.display(), %error, "cannot remove a temporary file; will retry at the next start");
        }
    }
}

/// The key includes the destination, because a partial file has inherited its group and ACL from that directory and
/// must not be resumed elsewhere.
fn spool_key(content: Digest, place: &Place) -> Digest {
    Digest(
        Sha256::new().chain_update(content.0).chain_update(place.path.as_os_str().as_encoded_bytes()).finalize().into(),
    )
}

fn unreadable(error: &io::Error) -> Failure {
    Failure::new(Code::Internal, format!("cannot read the file: {error}"))
}

#[cfg(test)]
mod tests;
