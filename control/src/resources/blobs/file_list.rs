//! Reads the list of an app's files from the start of its archive. From feature level 9 on, the state does not have it.

use super::Replication;
use longshore_archive::layout::{BLOCK_BYTES, manifest_size};
use longshore_archive::{Limits, peek};
use longshore_spawn::spawn_blocking;
use longshore_wire::app::FileEntry;
use longshore_wire::{Digest, class, encode};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Time for another control node to verify its copy, and again for the manifest to arrive. Parsing is not limited.
const READ_TIMEOUT: Duration = Duration::from_secs(15);
/// One list is parsed at a time, because a long one takes tens of MiB.
static PARSE_PERMITS: Semaphore = Semaphore::const_new(1);

impl Replication {
    /// Returns the files of an archive, from this node's copy or else from that of another control node. Returns `None`
    /// if no connected control node supplies it.
    pub(crate) async fn file_list(&self, digest: Digest) -> Option<Vec<FileEntry>> {
        if let Ok(file) = tokio::fs::File::open(self.blobs.path(&digest)).await
            && let Ok(files) = read_file_list(file).await
        {
            return Some(files);
        }
        for peer in self.peers.connected() {
            // Dropping the stream cancels the rest of the download.
            let Ok(download) = self.peers.open(peer, class::BLOB_GET, encode(&digest)).await else { continue };
            if let Ok(files) = read_file_list(download).await {
                return Some(files);
            }
        }
        None
    }
}

/// Reads and validates the manifest at the start of an archive, and returns its files.
async fn read_file_list(mut archive: impl AsyncRead + Unpin) -> io::Result<Vec<FileEntry>> {
    let limits = Limits::default();
    let mut header = [0; BLOCK_BYTES];
    timeout(READ_TIMEOUT, archive.read_exact(&mut header)).await??;
    let size = manifest_size(&header).filter(|size| *size <= limits.max_manifest_bytes);
    let size = size.ok_or(io::ErrorKind::InvalidData)?;
    let permit = PARSE_PERMITS.acquire().await;
    let mut head = header.to_vec();
    timeout(READ_TIMEOUT, archive.take(size).read_to_end(&mut head)).await??;
    let parse = move || {
        let _permit = permit;
        peek(head.as_slice(), &limits)
    };
    Ok(spawn_blocking(parse).await?.map_err(io::Error::other)?.files)
}
