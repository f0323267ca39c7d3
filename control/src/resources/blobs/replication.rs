//! Replicates archives between control nodes. A new archive is pushed to a majority, and each node fetches the
//! archives that the state references and that it lacks. Archives that are no longer referenced are removed.
//! Queued files are treated like archives.

use super::{Blobs, push_file, send_file};
use crate::consensus::Group;
use crate::peers::Peers;
use futures_util::future::join_all;
use longshore_spawn::{JoinSet, spawn_blocking};
use longshore_transport::Stream;
use longshore_wire::{Code, Digest, Failure, NodeId, class, encode};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

/// The interval between scans for missing and unreferenced archives, and between age resets during a deployment.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How long another control node may take to verify each 256 MiB of its copy of an archive.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(10);

/// Copies archives between control nodes.
#[derive(Debug)]
pub(crate) struct Replication {
    me: NodeId,
    pub(super) blobs: Blobs,
    group: Group,
    pub(super) peers: Peers,
    /// Wakes the loop that fetches missing archives from other control nodes.
    fetch_requested: Notify,
}

impl Replication {
    pub(crate) fn new(me: NodeId, blobs: Blobs, group: Group, peers: Peers) -> Self {
        Self { me, blobs, group, peers, fetch_requested: Notify::new() }
    }

    /// Triggers an immediate scan for missing archives.
    pub(crate) fn fetch_now(&self) {
        self.fetch_requested.notify_one();
    }

    /// Copies an archive to other control nodes until a majority of the voters hold it, this node included.
    ///
    /// # Errors
    /// [`Code::NoQuorum`] if too few voters store it.
    pub(crate) async fn replicate(&self, digest: Digest) -> Result<(), Failure> {
        let voters = self.group.status().voters;
        let needed = voters.len() / 2 + 1;
        let mut holders = Vec::new();
        if voters.contains(&self.me) {
            holders.push(self.me);
        }
        let mut transfers = JoinSet::new();
        for peer in voters.into_iter().filter(|voter| *voter != self.me) {
            transfers.spawn(push_to_peer(self.peers.clone(), peer, digest, self.blobs.path(&digest)));
        }
        let mut last_error = None;
        while holders.len() < needed {
            self.reset_age_on_holders(digest, &holders).await?;
            let Ok(finished) = timeout(CHECK_INTERVAL, transfers.join_next()).await else { continue };
            match finished {
                Some(Ok(Ok(peer))) => holders.push(peer),
                Some(Ok(Err(failure))) => last_error = Some(failure.message),
                Some(Err(_)) => last_error = Some("a transfer panicked".to_owned()),
                None => return Err(no_quorum_failure(holders.len(), needed, last_error)),
            }
        }
        Ok(())
    }

    /// Copies this node's archives to the other connected voters that lack them, before this node leaves the cluster.
    ///
    /// # Errors
    /// [`Code::Unavailable`] if no other voter holds one of the archives afterwards.
    pub(crate) async fn hand_over(&self) -> Result<(), Failure> {
        let referenced = self.group.state().replicated_blobs();
        for digest in referenced {
            let Some(size) = self.blobs.verify(digest).await else { continue };
            let voters = self.group.status().voters;
            let peers = self.peers.connected().into_iter().filter(|peer| voters.contains(peer));
            let results = join_all(peers.map(|peer| self.ensure_copy(peer, digest, size))).await;
            if !results.iter().any(Result::is_ok) {
                let failure = results.into_iter().find_map(Result::err);
                let reason = failure.map_or_else(|| "none is connected".to_owned(), |failure| failure.message);
                let message = format!("no other voter has the archive {digest} ({reason})");
                return Err(Failure::new(Code::Unavailable, message));
            }
        }
        Ok(())
    }

    /// Sends an archive to `peer`, unless that node has an intact copy.
    async fn ensure_copy(&self, peer: NodeId, digest: Digest, size: u64) -> Result<(), Failure> {
        // Every release verifies its copy before it sends the first byte. Dropping the stream cancels the rest.
        let mut download = self.peers.open(peer, class::BLOB_GET, encode(&digest)).await?;
        let has_copy = matches!(
            timeout(VERIFY_TIMEOUT * size.div_ceil(256 << 20).max(1) as u32, download.read_u8()).await,
            Ok(Ok(_))
        );
        drop(download);
        if !has_copy {
            push_to_peer(self.peers.clone(), peer, digest, self.blobs.path(&digest)).await?;
            tracing::info!(%digest, %peer, "handed an archive over");
        }
        Ok(())
    }

    /// Resets the archive's age on all holders. No app references it yet, so they would otherwise remove it while a
    /// slow node is still receiving its copy.
    async fn reset_age_on_holders(&self, digest: Digest, holders: &[NodeId]) -> Result<(), Failure> {
        for peer in holders.iter().filter(|holder| **holder != self.me) {
            let mut stream = self.peers.open(*peer, class::BLOB_KEEP, encode(&digest)).await?;
            let _ = stream.shutdown().await;
            if let Ok(Err(error)) = timeout(CHECK_INTERVAL, stream.read(&mut [0])).await {
                return Err(Failure::new(
                    Code::Unavailable,
                    format!("control node {peer} failed to retain the archive: {error}"),
                ));
            }
        }
        self.blobs.reset_age(&digest)
    }

    /// Resets the age of an archive that another control node is deploying.
    pub(crate) async fn serve_keep(&self, mut stream: Stream, digest: Digest) {
        // Wait for the sender's EOF: dropping the stream earlier would reset it.
        let _ = timeout(CHECK_INTERVAL, stream.read(&mut [0])).await;
        match self.blobs.reset_age(&digest) {
            Ok(()) => drop(stream.shutdown().await),
            Err(failure) => stream.reset(failure),
        }
    }

    /// Stores an archive that another control node sends, and confirms it by closing the stream.
    pub(crate) async fn serve_put(&self, mut stream: Stream, digest: Digest) {
        if let Err(failure) = self.blobs.store_copy(&mut stream, digest).await {
            return stream.reset(failure);
        }
        if let Err(error) = stream.shutdown().await {
            tracing::debug!(%digest, %error, "failed to acknowledge a replicated archive: the sending control node disconnected");
        }
    }

    /// Sends an archive to another control node.
    pub(crate) async fn serve_get(&self, mut stream: Stream, digest: Digest) {
        if self.blobs.verify(digest).await.is_none() {
            return stream.reset(Failure::new(Code::NotFound, format!("archive {digest} is not on this node")));
        }
        if let Err(failure) = send_file(&self.blobs.path(&digest), &mut stream).await {
            tracing::debug!(%digest, %failure, "failed to send an archive");
            stream.reset(failure);
        }
    }

    /// Fetches missing archives and removes unreferenced ones. The loops run concurrently, so that a long transfer does
    /// not delay removal.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(self.fetch_loop(), self.gc_loop());
    }

    /// Repeatedly fetches the archives that apps reference and this node lacks.
    async fn fetch_loop(&self) {
        loop {
            let _ = timeout(CHECK_INTERVAL, self.fetch_requested.notified()).await;
            let referenced = self.group.state().replicated_blobs();
            for digest in referenced.iter().filter(|digest| !self.blobs.contains(digest)) {
                self.fetch(*digest).await;
            }
        }
    }

    async fn gc_loop(&self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if let Err(error) = self.remove_unreferenced().await {
                tracing::warn!(%error, "failed to remove unused archives");
            }
        }
    }

    async fn remove_unreferenced(&self) -> io::Result<()> {
        let filter_unreferenced = |mut digests: Vec<Digest>| {
            let referenced = self.group.state().replicated_blobs();
            digests.retain(|digest| !referenced.contains(digest));
            digests
        };
        let blobs = self.blobs.clone();
        let list_expired = move || blobs.remove_abandoned_differences().and_then(|()| blobs.list_expired());
        let unused = filter_unreferenced(spawn_blocking(list_expired).await??);
        // A lagging or partitioned node does not know all apps, and may hold the last copy of an archive.
        if unused.is_empty() || self.group.read_index().await.is_err() {
            return Ok(());
        }
        let blobs = self.blobs.clone();
        let unused = filter_unreferenced(unused);
        spawn_blocking(move || unused.iter().try_for_each(|digest| blobs.remove_if_expired(digest))).await?
    }

    /// Fetches an archive from the first connected control node that can supply it.
    async fn fetch(&self, digest: Digest) {
        for peer in self.peers.connected() {
            match self.fetch_from(peer, digest).await {
                Ok(()) => return tracing::info!(%digest, %peer, "archive fetched"),
                Err(failure) => tracing::debug!(%digest, %peer, %failure, "failed to fetch an archive"),
            }
        }
    }

    async fn fetch_from(&self, peer: NodeId, digest: Digest) -> Result<(), Failure> {
        let stream = self.peers.open(peer, class::BLOB_GET, encode(&digest)).await?;
        self.blobs.store_copy(stream, digest).await
    }
}

/// Sends an archive to `peer`, and returns `peer` once it has stored the archive.
async fn push_to_peer(peers: Peers, peer: NodeId, digest: Digest, path: PathBuf) -> Result<NodeId, Failure> {
    let stream = peers.open(peer, class::BLOB_PUT, encode(&digest)).await?;
    push_file(&path, stream).await?;
    Ok(peer)
}

/// Builds the error for an archive that reached only `holders` of the `needed` control nodes.
fn no_quorum_failure(holders: usize, needed: usize, last_error: Option<String>) -> Failure {
    let reason = last_error.map(|reason| format!(" ({reason})")).unwrap_or_default();
    let message = format!(
        "failed to replicate the archive: it is on {holders} of the {needed} control nodes that must hold it{reason}"
    );
    Failure::new(Code::NoQuorum, message)
}
