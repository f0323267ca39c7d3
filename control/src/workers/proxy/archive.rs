//! Gets an archive to a worker: orders the download, or pushes it to a worker of 0.1.0.

use super::connection::WorkerConnection;
use super::{Proxies, ProxyOptions};
use crate::services::blobs::{Part, push_file, send_part};
use longshore_transport::Stream;
use longshore_wire::level::DURABLE_WORKERS;
use longshore_wire::worker::ArchiveHead;
use longshore_wire::{Code, Digest, Epoch, Failure, NodeId, class, decode, encode, legacy};
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::timeout;

/// Time for an archive to come from another control node.
const ARRIVAL: Duration = Duration::from_secs(10);
/// Time for a worker to say whether its download is complete. On a slow line the question queues behind the archive.
const FETCH: Duration = Duration::from_secs(120);

/// Whether another attempt would probably transfer the whole archive in vain again.
pub(super) fn is_costly(failure: &Failure) -> bool {
    matches!(failure.code, Code::Corrupt | Code::Unsupported | Code::TooLarge)
}

impl Proxies {
    /// Sends a part of an archive that a worker downloads.
    pub(crate) async fn send_archive(&self, digest: Digest, part: Part, mut stream: Stream) {
        let sending = async {
            let (path, _) = self.local_archive(digest).await?;
            let _place = self.transfers.acquire().await;
            send_part(&path, &part, &mut stream).await
        };
        if let Err(failure) = sending.await {
            tracing::debug!(%digest, %failure, "an archive was not sent");
            stream.reset(failure);
        }
    }

    /// Answers `blob.get`, with which a worker of 0.1.0 gets the archive for a request.
    pub(crate) async fn send_whole_archive(&self, worker: NodeId, digest: Digest, stream: Stream) {
        let needed = self.state().archive_level(digest);
        if self.attached(worker).is_some_and(|attached| attached.level < needed) {
            let message = format!("upgrade this worker: the app needs feature level {needed}");
            return stream.reset(Failure::new(Code::Unsupported, message));
        }
        self.send_archive(digest, Part::default(), stream).await;
    }

    /// Has the worker get an archive. Also succeeds while the download goes on: the proxy asks again as long as it is needed.
    pub(super) async fn deliver(&self, worker: &WorkerConnection, digest: Digest, epoch: Epoch) -> Result<(), Failure> {
        let (path, size) = self.local_archive(digest).await?;
        let attached = worker.attached().ok_or_else(|| Failure::new(Code::NotConnected, "it is not connected"))?;
        let head = encode(&ArchiveHead { epoch, digest, size });
        let is_complete = if attached.level >= DURABLE_WORKERS {
            let reply = attached.session.request(class::FETCH, head, FETCH).await;
            reply.map(|reply| matches!(decode(&reply), Ok(true)))
        } else {
            check_room(worker, size)?;
            let _place = self.transfers.acquire().await;
            push_file(&path, attached.session.open(class::ARCHIVE, head).await?).await.map(|()| true)
        };
        if is_complete.map_err(|failure| self.classify(digest, failure))? {
            worker.note_archive(digest);
        }
        Ok(())
    }

    fn classify(&self, digest: Digest, failure: Failure) -> Failure {
        if failure.code == Code::Corrupt {
            self.shared.blobs.distrust(digest);
        }
        if legacy::is_disk_full(&failure) { Failure { code: Code::TooLarge, ..failure } } else { failure }
    }

    /// Path and size of this node's intact copy. Waits a little if that must come from another control node.
    async fn local_archive(&self, digest: Digest) -> Result<(PathBuf, u64), Failure> {
        let ProxyOptions { blobs, replication, group, .. } = &*self.shared;
        let mut arrivals = blobs.arrivals();
        loop {
            if let Some(size) = blobs.verify(digest).await {
                return Ok((blobs.path(&digest), size));
            }
            if group.read_index().await.is_ok() && !group.state().blobs().contains_key(&digest) {
                return Err(Failure::new(Code::NotFound, format!("no app has the archive {digest}")));
            }
            replication.fetch_now();
            if !matches!(timeout(ARRIVAL, arrivals.changed()).await, Ok(Ok(()))) {
                let message = format!(
                    "archive {digest} is missing or damaged on this control node, and no other one has supplied it yet; deploy the app again if this lasts"
                );
                return Err(Failure::new(Code::NotFound, message));
            }
        }
    }
}

/// A worker of 0.1.0 does not check this itself.
fn check_room(worker: &WorkerConnection, size: u64) -> Result<(), Failure> {
    let Some(free) = worker.free_space().filter(|free| *free < size) else { return Ok(()) };
    let (size, free) = (size.div_ceil(1 << 20), free >> 20);
    Err(Failure::new(
        Code::NoSpace,
        format!("no space: it needs {size} MiB, and the worker's disk has {free} MiB free"),
    ))
}
