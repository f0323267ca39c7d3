//! Serves a worker's downloads: its apps' archives, the files that are queued for it, and cached files.
//!
//! A cached file belongs to no worker. Its digest, which only its recipients are told, is the permission.

use super::WorkerSession;
use crate::resources::blobs::SendOptions;
use longshore_transport::Stream;
use longshore_wire::file::{DeltaGet, FileContent};
use longshore_wire::{Code, Digest, Failure};

impl WorkerSession {
    /// Sends a queued or cached file, or else an app's archive with that digest.
    pub(super) async fn serve_download(&self, content: FileContent, options: SendOptions, stream: Stream) {
        let _permit = self.limits.download_permits.acquire().await;
        let context = &self.context;
        let state = context.attacher.group.state();
        let is_queued = state.queue().has_file(self.peer.node, content.digest);
        let is_archive = !context.files.can_serve(content)
            && state.flows().archives().version(self.peer.node, content.digest).is_some();
        drop(state);
        if !is_queued {
            if !is_archive {
                return context.files.serve_worker(content, options, stream).await;
            }
            if let Err(failure) = self.authorize_archive(content.digest).await {
                return stream.reset(failure);
            }
        }
        context.attacher.proxies.send_archive(content.digest, options, stream).await;
    }

    /// Sends an archive or a binary as a difference.
    pub(super) async fn serve_delta(&self, request: &DeltaGet, mut stream: Stream) {
        let _permit = self.limits.download_permits.acquire().await;
        let context = &self.context;
        let digest = request.content.digest;
        let transfer = async {
            if context.attacher.group.state().flows().archives().version(self.peer.node, digest).is_none() {
                return context.files.send_delta(request, &mut stream).await;
            }
            self.authorize_archive(digest).await?;
            context.attacher.proxies.send_archive_delta(context.files.deltas(), request, &mut stream).await
        };
        if let Err(failure) = transfer.await {
            tracing::debug!(%digest, %failure, "failed to send a difference");
            stream.reset(failure);
        }
    }

    async fn authorize_archive(&self, digest: Digest) -> Result<(), Failure> {
        let group = &self.context.attacher.group;
        let is_allowed = || group.state().flows().archives().may_download(self.peer.node, digest);
        if !is_allowed() {
            // This node may only be behind.
            group.read_index().await?;
            if !is_allowed() {
                return Err(Failure::new(Code::NotFound, format!("no app has the archive {digest} for this worker")));
            }
        }
        Ok(())
    }
}
