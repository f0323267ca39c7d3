//! Writes and reads files on behalf of callers, within the directories that the configuration allows.
//!
//! ```text
//! DIR/.longshore-ID    the temporary file of a transfer in progress; removed on any failure
//! DIR/NAME             the complete file, renamed into place with its final permissions
//! DATA/arriving/ID     a symlink to the temporary file, so that the next start can clean up after a power failure
//! DATA/downloads/KEY   a hard link to the temporary file, so that sending the same file again resumes the transfer
//! ```

mod attributes;

use super::allowed_dirs::{AllowedDirs, FileLocation};
use super::jobs::JobOutput;
use super::progress::with_progress;
use crate::data_dir::create_private_dir;
use crate::download::{Downloader, PartialDownload, disk_failure, run_blocking};
use attributes::Attributes;
use bytes::{Buf as _, BytesMut};
use longshore_archive::Hashing;
use longshore_transport::Stream;
use longshore_wire::file::{FileHead, FileProgress, FileRead, FileWrite};
use longshore_wire::job::{JobRequest, MIN_PART_BYTES, handler};
use longshore_wire::{Code, Digest, Failure, decode, encode, shorten};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, linkat, openat, renameat, unlinkat};
use rustix::io::Errno;
use sha2::{Digest as _, Sha256};
use std::fs;
use std::io::{self, Read as _, Seek as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::fs::File;
use tokio::io::AsyncReadExt;
use ulid::Ulid;

/// The permission bits that are preserved. Setuid, setgid and sticky bits are never set on behalf of a remote caller.
const PERMISSION_MASK: u32 = 0o777;
const READ_BUFFER_BYTES: usize = 64 * 1024;
/// Paths are truncated to this length in the audit log.
const MAX_LOGGED_PATH_BYTES: usize = 512;

/// Handles `longshore file` requests.
pub(super) struct FileHandler {
    allowed_dirs: Arc<AllowedDirs>,
    /// Holds symlinks to the temporary files of transfers in progress, for cleanup after a crash.
    incoming_dir: PathBuf,
    downloader: Downloader,
}

impl FileHandler {
    /// Creates the handler, and removes the temporary files that an earlier worker process left behind.
    pub(super) fn new(allowed_dirs: AllowedDirs, incoming_dir: PathBuf, downloader: Downloader) -> Self {
        for entry in fs::read_dir(&incoming_dir).into_iter().flatten().flatten() {
            let link = entry.path();
            let removed = fs::read_link(&link).and_then(|temp_path| match fs::remove_file(temp_path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => fs::remove_file(&link),
            });
            if let Err(error) = removed {
                tracing::warn!(link = %link.display(), %error, "cannot remove a leftover temporary file");
            }
        }
        Self { allowed_dirs: Arc::new(allowed_dirs), incoming_dir, downloader }
    }

    /// Writes a file. If the request has no content, only checks that the write would succeed.
    pub(super) async fn write(&self, job_request: &JobRequest, output: &JobOutput) -> Result<(), Failure> {
        let request: FileWrite =
            decode(&job_request.body).map_err(|error| Failure::new(Code::Unsupported, error.to_string()))?;
        let FileWrite { size, content, .. } = request;
        let allowed_dirs = Arc::clone(&self.allowed_dirs);
        let incoming_dir = self.incoming_dir.clone();
        let spool = Arc::clone(&self.downloader.spool);
        let logged_path = shorten(format!("{} {}", request.path, request.name), MAX_LOGGED_PATH_BYTES);
        let created = run_blocking(move || {
            let location = allowed_dirs.resolve(&request.path, &request.name)?;
            let attributes = Attributes::from_request(&request)?;
            let partial = content.and_then(|content| spool.try_claim(spool_key(content.digest, &location)));
            let (temp_file, file) = IncomingFile::create(&allowed_dirs, location, incoming_dir, partial)?;
            spool.check_space(&file, size)?;
            attributes.check_ownership(&file, &temp_file.location)?;
            Ok((temp_file, file, attributes))
        })
        .await;
        if content.is_some() {
            let who = &job_request.caller;
            let allowed = created.is_ok();
            tracing::info!(target: "longshore::audit", who, file = logged_path, size, allowed, "audit: file send");
        }
        let (temp_file, file, attributes) = created?;
        let path = shorten(temp_file.location.path.display().to_string(), MIN_PART_BYTES - 64);
        if let Some(content) = content {
            with_progress(self.downloader.download_and_verify(content, size, &file), &file, output).await?;
            if job_request.service == handler::FILE_HELD {
                output.write_chunk(encode(&FileProgress::Verified)).await;
                output.wait_for_next_poll().await?;
            }
            let allowed_dirs = Arc::clone(&self.allowed_dirs);
            run_blocking(move || temp_file.finish(&file, &attributes, &allowed_dirs)).await?;
        }
        output.write_chunk(encode(&FileProgress::Written(path))).await;
        Ok(())
    }

    /// Streams a file to a caller.
    pub(super) async fn read(&self, request: FileRead, mut stream: Stream) {
        if let Err(failure) = self.send(request, &mut stream).await {
            stream.reset(failure);
        }
    }

    /// Writes a file to the stream: a header, the content from `offset` on, and the SHA-256 of the whole file.
    async fn send(&self, FileRead { caller, path, offset }: FileRead, stream: &mut Stream) -> Result<(), Failure> {
        let allowed_dirs = Arc::clone(&self.allowed_dirs);
        let logged_path = shorten(path.clone(), MAX_LOGGED_PATH_BYTES);
        let opened = run_blocking(move || {
            let FileLocation { dir, name, path } = allowed_dirs.resolve(&path, "")?;
            // Use O_NONBLOCK: if a FIFO has just replaced the file, opening it would block until it has a writer.
            let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let file =
                openat(&dir, &name, flags, Mode::empty()).map_err(|error| allowed_dirs.os_failure(&path, error))?;
            let file = fs::File::from(file);
            let metadata = file.metadata().map_err(|error| read_failure(&error))?;
            Ok((file, metadata))
        })
        .await;
        tracing::info!(target: "longshore::audit", who = caller, file = logged_path, allowed = opened.is_ok(), "audit: file fetch");
        let (file, metadata) = opened?;
        let size = metadata.len();
        let head = encode(&FileHead { size, mode: metadata.permissions().mode() & PERMISSION_MASK });
        let mut header_frame = u32::try_from(head.len()).unwrap_or(u32::MAX).to_be_bytes().to_vec();
        header_frame.extend(head);
        let send_failure =
            |error: io::Error| Failure::new(Code::Unavailable, format!("the caller disconnected: {error}"));
        stream.send(header_frame.into()).await.map_err(send_failure)?;
        // Data appended to the file after this point is not sent.
        let mut file = File::from_std(file).take(size);
        let mut hash = Sha256::new();
        let mut position = 0;
        while position < size {
            let mut block = BytesMut::with_capacity(READ_BUFFER_BYTES);
            let count = file.read_buf(&mut block).await.map_err(|error| read_failure(&error))?;
            if count == 0 {
                return Err(Failure::new(
                    Code::Conflict,
                    "the file was truncated while it was being read; fetch it again",
                ));
            }
            hash.update(&block);
            // Skip the bytes that the receiver already has. They are still included in the SHA-256.
            let skipped = usize::try_from(offset.saturating_sub(position)).unwrap_or(usize::MAX).min(count);
            position += count as u64;
            block.advance(skipped);
            stream.send(block.freeze()).await.map_err(send_failure)?;
        }
        let digest = Digest(hash.finalize().into());
        let file = file.into_inner().into_std().await;
        if run_blocking(move || is_rewritten(file, &metadata, digest).map_err(|error| read_failure(&error))).await? {
            return Err(Failure::new(Code::Conflict, "the file was rewritten while it was being read; fetch it again"));
        }
        stream.send(digest.0.to_vec().into()).await.map_err(send_failure)?;
        tokio::io::AsyncWriteExt::shutdown(stream).await.map_err(send_failure)
    }
}

/// The temporary file of a transfer in progress. It is removed on drop unless `finish` has renamed it.
struct IncomingFile {
    location: FileLocation,
    temp_name: String,
    /// The cleanup symlink in the data directory.
    link: PathBuf,
    /// The resumable download of the file's content. `None` if another job is writing the same file.
    partial: Option<PartialDownload>,
}

impl IncomingFile {
    /// Creates a temporary file next to the destination, reusing the bytes of an earlier attempt. Blocking.
    fn create(
        allowed_dirs: &AllowedDirs,
        location: FileLocation,
        incoming_dir: PathBuf,
        partial: Option<PartialDownload>,
    ) -> Result<(Self, fs::File), Failure> {
        let id = Ulid::generate().to_string();
        let name = format!(".longshore-{id}");
        let link = incoming_dir.join(id);
        let linked =
            create_private_dir(&incoming_dir).and_then(|()| symlink(location.path.with_file_name(&name), &link));
        linked.map_err(|error| Failure::new(Code::Internal, format!("{}: {error}", link.display())))?;
        let temp_file = Self { location, temp_name: name, link, partial };
        let file = match temp_file.resume() {
            Some(file) => Ok(file),
            None => temp_file.create_empty(),
        };
        let file = file.map_err(|error| allowed_dirs.os_failure(&temp_file.location.path, error))?;
        Ok((temp_file, file))
    }

    /// Links an earlier partial download to the temporary name and opens it, if that download can be resumed.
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
        linkat(CWD, path, &self.location.dir, &self.temp_name, AtFlags::empty()).ok()?;
        Some(file)
    }

    /// Creates the temporary file, without content, next to the destination.
    fn create_empty(&self) -> Result<fs::File, Errno> {
        if let Some(partial) = &self.partial {
            partial.discard();
        }
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = openat(&self.location.dir, &self.temp_name, flags, Mode::RUSR | Mode::WUSR)?;
        if let Some(path) = self.partial.as_ref().and_then(|partial| partial.path().ok()) {
            // Link by descriptor, because other processes may rename files in that directory. This fails across file
            // systems, in which case the transfer cannot be resumed.
            let _ = linkat(CWD, format!("/proc/self/fd/{}", file.as_raw_fd()), CWD, path, AtFlags::SYMLINK_FOLLOW);
        }
        Ok(file.into())
    }

    /// Sets the file's owner and permissions, and durably renames it into place. Blocking.
    fn finish(&self, file: &fs::File, attributes: &Attributes, allowed_dirs: &AllowedDirs) -> Result<(), Failure> {
        let FileLocation { dir, name, path } = &self.location;
        if let Some(partial) = &self.partial {
            partial.discard();
        }
        attributes.apply(file, &self.location)?;
        file.sync_all().map_err(disk_failure)?;
        renameat(dir, &self.temp_name, dir, name).map_err(|error| allowed_dirs.os_failure(path, error))?;
        let opened = openat(dir, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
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

impl Drop for IncomingFile {
    fn drop(&mut self) {
        // After `finish`, the temporary file no longer exists.
        let exists = || rustix::fs::statat(&self.location.dir, &self.temp_name, AtFlags::SYMLINK_NOFOLLOW).is_ok();
        let removed = match unlinkat(&self.location.dir, &self.temp_name, AtFlags::empty()) {
            Err(error) if exists() => Err(error.into()),
            _ => fs::remove_file(&self.link),
        };
        if let Err(error) = removed {
            let path = self.location.path.with_file_name(&self.temp_name);
            tracing::warn!(path = %path.display(), %error, "cannot remove a temporary file; will retry at the next start");
        }
    }
}

/// Derives the key of a partial download from its digest and destination. A partial file inherits its group and ACL
/// from the destination directory, so it must not be resumed elsewhere.
fn spool_key(content: Digest, location: &FileLocation) -> Digest {
    Digest(
        Sha256::new()
            .chain_update(content.0)
            .chain_update(location.path.as_os_str().as_encoded_bytes())
            .finalize()
            .into(),
    )
}

/// Whether a file no longer starts with the content that was sent. Blocking.
fn is_rewritten(mut file: fs::File, before: &fs::Metadata, sent: Digest) -> io::Result<bool> {
    let now = file.metadata()?;
    if (now.ctime(), now.ctime_nsec()) == (before.ctime(), before.ctime_nsec()) {
        return Ok(false);
    }
    // Only the content tells a rewrite from an append.
    file.rewind()?;
    let mut content = Hashing::new(file.take(before.len()));
    io::copy(&mut content, &mut io::sink())?;
    Ok(content.finish().0 != sent)
}

fn read_failure(error: &io::Error) -> Failure {
    Failure::new(Code::Internal, format!("cannot read the file: {error}"))
}

#[cfg(test)]
mod tests;
