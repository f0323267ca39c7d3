//! Implements openraft's state machine traits on top of [`StateMachine`].

use super::convert;
use super::types::{LogId, Outcomes, SnapshotMeta, StoredMembership, Types};
use crate::consensus::machine::{StateImage, StateMachine};
use crate::consensus::segment_writer::SegmentWriter;
use crate::consensus::snapshot_transfer::RetainedSnapshot;
use futures_util::stream::{Stream, StreamExt as _};
use longshore_storage::{DiskSpace, SnapshotFile, SnapshotFileError};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::SmSnapshotOf;
use openraft::{OptionalSend, RaftSnapshotBuilder};
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

pub(in crate::consensus) type Raft = openraft::Raft<Types, MachineStore>;
pub(in crate::consensus) type Snapshot = SmSnapshotOf<Types, MachineStore>;

/// Maximum number of entries that are applied before the state is published to readers.
const MAX_APPLY_BATCH: usize = 256;

/// Adapts the state machine to openraft, which is its only writer.
#[derive(Debug)]
pub(crate) struct MachineStore {
    pub(in crate::consensus) machine: StateMachine,
    /// The snapshot that is retained while it is being sent to a follower.
    pub(in crate::consensus) retained_snapshot: RetainedSnapshot,
    /// Monitors the free space on the disk that holds the snapshots.
    pub(in crate::consensus) disk: DiskSpace,
    pub(in crate::consensus) segments: SegmentWriter,
}

/// Writes one snapshot.
pub(crate) struct SnapshotBuilder {
    /// The point-in-time copy of the state that the snapshot will contain.
    image: StateImage,
    /// The newest state. It replaces `image` on a full disk, because the data may have been deleted in the meantime.
    latest: Arc<Mutex<StateImage>>,
    disk: DiskSpace,
}

fn to_raft_snapshot(file: SnapshotFile) -> Snapshot {
    Snapshot { meta: convert::to_raft_snapshot_meta(&file.meta), snapshot: file }
}

/// Runs file I/O on a blocking thread. Retries while the disk is full, because an error would stop the Raft engine.
async fn run_blocking<T: Send + 'static>(
    disk: &DiskSpace,
    operation: &str,
    work: impl Fn() -> Result<T, SnapshotFileError> + Clone + Send + 'static,
) -> Result<T, io::Error> {
    let attempt = || {
        let task = longshore_spawn::spawn_blocking(work.clone());
        async move { task.await.map_err(io::Error::other)?.map_err(SnapshotFileError::into_io) }
    };
    disk.retry_while_full(operation, attempt).await
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let Self { image, latest, disk } = self;
        let mut is_first = true;
        let attempt = || {
            let is_retry = !std::mem::take(&mut is_first);
            // The latest image waits for the next attempt, by which time openraft knows that its entries are applied.
            let image = std::mem::replace(image, latest.lock().unwrap_or_else(PoisonError::into_inner).clone());
            let disk = disk.clone();
            let task = longshore_spawn::spawn_blocking(move || {
                if is_retry {
                    image.snapshots().remove_previous();
                    // An attempt that cannot succeed would only take the last free bytes from the log.
                    if disk.free_and_total_bytes().is_some_and(|(free, _)| free < image.min_bytes()) {
                        return Err(io::ErrorKind::StorageFull.into());
                    }
                }
                image.save().map_err(SnapshotFileError::into_io)
            });
            async move { task.await.map_err(io::Error::other)? }
        };
        disk.retry_while_full("writing a snapshot", attempt).await.map(to_raft_snapshot)
    }
}

impl RaftStateMachine<Types> for MachineStore {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let meta = self.machine.meta();
        Ok((meta.applied.map(convert::to_log_id), convert::stored_membership(meta)))
    }

    /// Applies the ready entries, publishes the state once, and only then responds, so that a client that has its
    /// response can read its own write.
    async fn apply<Entries>(&mut self, entries: Entries) -> Result<(), io::Error>
    where
        Entries: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let mut batches = entries.ready_chunks(MAX_APPLY_BATCH);
        while let Some(batch) = batches.next().await {
            let mut responses = Vec::with_capacity(batch.len());
            for item in batch {
                let (entry, responder) = item?;
                let outcomes = self.machine.apply(convert::to_stored_entry(entry)).map_err(io::Error::other)?;
                if let Some(responder) = responder {
                    responses.push((responder, Outcomes(outcomes)));
                }
            }
            self.machine.publish();
            for (responder, outcomes) in responses {
                responder.send(outcomes);
            }
            self.segments.write_new(self.machine.topics()).await;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { image: self.machine.image(), latest: self.machine.track_image(), disk: self.disk.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotFile) -> Result<(), io::Error> {
        let meta = convert::to_stored_snapshot_meta(meta);
        let snapshots = self.machine.snapshots().clone();
        let disk = self.disk.clone();
        let (state, meta) = run_blocking(&disk, "installing a snapshot", move || {
            let state = snapshot.state()?;
            snapshots.save(&state, &meta)?;
            Ok((state, meta.clone()))
        })
        .await?;
        self.machine.replace(state, meta);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        if self.machine.snapshots().is_newest_corrupt() {
            let image = self.machine.image();
            return run_blocking(&self.disk, "writing a snapshot", move || image.save())
                .await
                .map(to_raft_snapshot)
                .map(Some);
        }
        Ok(self.retained_snapshot.choose(self.machine.snapshots().newest()).map(to_raft_snapshot))
    }
}
