//! Commands a worker to download an archive, and serves that download.

use super::connection::WorkerConnection;
use super::{Proxies, ProxyOptions};
use crate::resources::blobs::{SendOptions, send_file_with};
use crate::resources::deltas::{DeltaFiles, Deltas};
use longshore_state::State;
use longshore_transport::Stream;
use longshore_wire::file::DeltaGet;
use longshore_wire::worker::ArchiveHead;
use longshore_wire::{Code, Digest, Epoch, Failure, class, decode, encode};
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::timeout;

/// Time for an archive to arrive from another control node.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a worker to report whether its download is complete. On a slow link, the request queues behind the archive.
const FETCH_TIMEOUT: Duration = Duration::from_secs(120);

/// Whether a retry would probably transfer the whole archive again, only to fail in the same way.
pub(super) fn is_costly_to_retry(failure: &Failure) -> bool {
    matches!(failure.code, Code::Corrupt | Code::Unsupported | Code::TooLarge)
}

impl Proxies {
    /// Serves a worker's download of an archive or a queued file.
    pub(crate) async fn send_archive(&self, digest: Digest, options: SendOptions, mut stream: Stream) {
        let transfer = async {
            let (path, _) = self.local_archive(digest).await?;
            let _permit = self.transfer_permits.acquire().await;
            send_file_with(&path, &options, &mut stream).await
        };
        if let Err(failure) = transfer.await {
            tracing::debug!(%digest, %failure, "failed to send an archive");
            stream.reset(failure);
        }
    }

    /// Serves a worker's download of an archive as a difference.
    ///
    /// # Errors
    /// [`Code::NotFound`] if this node has none of the worker's versions of the app, or the failure of the transfer.
    pub(crate) async fn send_archive_delta(
        &self,
        deltas: &Deltas,
        request: &DeltaGet,
        stream: &mut Stream,
    ) -> Result<(), Failure> {
        let (target, _) = self.local_archive(request.content.digest).await?;
        let _permit = self.transfer_permits.acquire().await;
        let blobs = &self.options.blobs;
        // The base is not hashed. Where it is damaged, the worker's differs, and the worker asks for that piece without it.
        let base_digest =
            rank_bases(&self.state(), request).into_iter().find(|digest| blobs.contains(digest)).ok_or_else(|| {
                Failure::new(Code::NotFound, "this control node has no version of the app that the worker has")
            })?;
        deltas.send(DeltaFiles { base_digest, base: &blobs.path(&base_digest), target: &target }, request, stream).await
    }

    /// Makes the worker download an archive. Also succeeds while the download is still in progress: the proxy repeats
    /// the command for as long as the archive is needed.
    pub(super) async fn transfer_archive(
        &self,
        worker: &WorkerConnection,
        digest: Digest,
        epoch: Epoch,
    ) -> Result<(), Failure> {
        let (_, size) = self.local_archive(digest).await?;
        let attached =
            worker.attached().ok_or_else(|| Failure::new(Code::NotConnected, "the worker is not connected"))?;
        let head = encode(&ArchiveHead { epoch, digest, size });
        let reply = attached.session.request(class::FETCH, head, FETCH_TIMEOUT).await;
        if matches!(reply, Err(Failure { code: Code::Corrupt, .. })) {
            self.options.blobs.invalidate(digest);
        }
        if matches!(decode(&reply?), Ok(true)) {
            worker.add_archive(digest);
        }
        Ok(())
    }

    /// Returns the path and size of this node's verified copy. Waits briefly if it must be fetched from another control
    /// node.
    async fn local_archive(&self, digest: Digest) -> Result<(PathBuf, u64), Failure> {
        let ProxyOptions { blobs, replication, group, .. } = &*self.options;
        let mut arrivals = blobs.subscribe_arrivals();
        loop {
            if let Some(size) = blobs.verify(digest).await {
                return Ok((blobs.path(&digest), size));
            }
            if group.read_index().await.is_ok() && !group.state().replicated_blobs().contains(&digest) {
                return Err(Failure::new(Code::NotFound, format!("no app has the archive {digest}")));
            }
            replication.fetch_now();
            if !matches!(timeout(REPLICATION_TIMEOUT, arrivals.changed()).await, Ok(Ok(()))) {
                let message = format!(
                    "archive {digest} is missing or corrupt on this control node, and no other control node has supplied it yet; deploy the app again if this persists"
                );
                return Err(Failure::new(Code::NotFound, message));
            }
        }
    }
}

/// Returns those of the worker's archives that are versions of the requested app, the nearest version first.
fn rank_bases(state: &State, request: &DeltaGet) -> Vec<Digest> {
    let mut bases = Vec::new();
    for app in state.flows().apps().iter() {
        if let Some(target) = app.versions.values().find(|version| version.digest == request.content.digest) {
            let offered = app.versions.values().filter(|version| request.bases.contains(&version.digest));
            bases.extend(offered.map(|version| (version.version.abs_diff(target.version), version.digest)));
        }
    }
    bases.sort();
    bases.into_iter().map(|(_, digest)| digest).collect()
}
