//! Sends a worker a new binary as its difference from one that the worker has.

use super::{CachedFile, Files, binaries};
use crate::resources::deltas::DeltaFiles;
use longshore_delta::Sketch;
use longshore_spawn::spawn_blocking;
use longshore_transport::Stream;
use longshore_wire::file::{DeltaGet, FileContent};
use longshore_wire::{Code, Digest, Failure};
use std::path::PathBuf;
use std::sync::Arc;

/// A worker offers its own binary and its Troy runtime.
const MAX_BASES: usize = 2;

impl Files {
    /// Keeps a copy of a binary as the base of later differences. `digest` is computed if it is not given.
    pub(crate) async fn keep_binary(&self, path: PathBuf, digest: Option<Digest>) {
        let files = self.clone();
        if let Ok(Err(error)) = spawn_blocking(move || files.0.binaries.keep(&path, digest)).await {
            tracing::warn!(%error, "cannot keep a copy of a binary; the next upgrade may download more");
        }
    }

    /// Serves a worker's request for the difference of a binary.
    ///
    /// # Errors
    /// [`Code::NotFound`] if no control node has one of the bases, or the failure of the transfer.
    pub(crate) async fn send_delta(&self, request: &DeltaGet, stream: &mut Stream) -> Result<(), Failure> {
        let _permit = self.0.download_permits.acquire().await;
        let no_base = || Failure::new(Code::NotFound, "no control node has the worker's binary");
        let target = self.get(request.content).await?;
        let target_path = target.path().ok_or_else(no_base)?;
        // A site cannot upgrade nodes, and a kept copy would escape its share.
        if target.charge.is_none() {
            self.keep_binary(target_path.to_owned(), Some(request.content.digest)).await;
        }
        let mut candidates = Vec::new();
        for digest in request.bases.iter().take(MAX_BASES) {
            if let Some(base) = self.find_base(*digest).await {
                // The target may be either of the two executables, and only its content tells which.
                let similarity = if request.bases.len() > 1 { similarity(&base, &target).await } else { None };
                candidates.push((similarity, *digest, base));
            }
        }
        let (_, base_digest, base) = candidates.into_iter().max_by_key(|(score, ..)| *score).ok_or_else(no_base)?;
        let files = DeltaFiles { base_digest, base: base.path().ok_or_else(no_base)?, target: target_path };
        self.deltas().send(files, request, stream).await
    }

    /// Returns a binary that this control node or another one has kept.
    async fn find_base(&self, digest: Digest) -> Option<Arc<CachedFile>> {
        for holder in std::iter::once(self.0.me).chain(self.0.peers.connected()) {
            if let Ok(base) = self.get(FileContent { digest, holder, rate: None }).await {
                return Some(base);
            }
        }
        None
    }
}

async fn similarity(one: &CachedFile, other: &CachedFile) -> Option<usize> {
    Some(sketch(one).await?.similarity(sketch(other).await?))
}

async fn sketch(file: &CachedFile) -> Option<&Sketch> {
    let path = file.path()?.to_owned();
    let build = async || spawn_blocking(move || binaries::sketch(&path)).await?;
    file.sketch.get_or_try_init(build).await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::tests::{connect, secret, start_peers};
    use bytes::Bytes;
    use longshore_spawn::TaskTracker;
    use longshore_storage::DiskSpace;
    use longshore_transport::{Head, Session, SessionHandler, make_verifier};
    use longshore_wire::credential::MIN_ITERATIONS;
    use longshore_wire::{Role, decode};
    use tokio_util::sync::CancellationToken;

    struct FileServer(Files, TaskTracker);

    impl SessionHandler for FileServer {
        fn open(&self, _: &Session, _: Head<'_>, body: Bytes, stream: Stream) {
            let files = self.0.clone();
            self.1.spawn(async move { files.serve(decode(&body).unwrap(), stream).await });
        }
    }

    #[tokio::test]
    async fn two_nodes_that_ask_each_other_for_a_base_get_an_answer() {
        let dir = tempfile::tempdir().unwrap();
        let [first, second] = [1, 2].map(|id| {
            let peers = start_peers(id);
            let disk = DiskSpace::new(dir.path(), 0, CancellationToken::new());
            let files = Files::new(id.into(), peers.clone(), &dir.path().join(id.to_string()), disk);
            peers.set_default_handler(Arc::new(FileServer(files.clone(), TaskTracker::new())));
            files
        });
        let verifier = make_verifier(&secret(), "control", Role::Control, MIN_ITERATIONS);
        connect(&first.0.peers, &second.0.peers, &verifier).await;

        let missing_at = |holder: &Files| FileContent { digest: Digest([1; 32]), holder: holder.0.me, rate: None };
        let (from_second, from_first) = tokio::join!(first.get(missing_at(&second)), second.get(missing_at(&first)));
        assert_eq!([from_second, from_first].map(|result| result.unwrap_err().code), [Code::NotFound; 2]);

        let binary = dir.path().join("binary");
        std::fs::write(&binary, b"\x7fELF").unwrap();
        second.keep_binary(binary, None).await;
        let digest = Digest(<sha2::Sha256 as sha2::Digest>::digest(b"\x7fELF").into());
        assert!(first.find_base(digest).await.is_some());
    }
}
