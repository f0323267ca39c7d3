//! Writes the segments that apply has built, beside apply. Until then they are in memory, and in every snapshot.

use futures_util::FutureExt as _;
use longshore_spawn::{BlockingHandle, spawn_blocking};
use longshore_state::Topics;
use longshore_storage::TopicFiles;

/// Apply waits for the disk while more than this is waiting to be written.
const MAX_WAITING_BYTES: u64 = 32 << 20;

#[derive(Debug)]
pub(super) struct SegmentWriter {
    files: TopicFiles,
    /// The segments below this number were handed to a write.
    next: u64,
    writing: Option<BlockingHandle<()>>,
}

impl SegmentWriter {
    pub(super) const fn new(files: TopicFiles) -> Self {
        Self { files, next: 0, writing: None }
    }

    /// Starts to write the new segments. What this leaves out, or fails to write, the sweep of the files writes.
    pub(super) async fn write_new(&mut self, topics: &Topics) {
        let waiting = topics.next_segment().saturating_sub(self.next);
        self.writing.take_if(|writing| writing.now_or_never().is_some());
        if waiting == 0 || (self.writing.is_some() && waiting < MAX_WAITING_BYTES) {
            return;
        }
        if let Some(writing) = self.writing.take() {
            let _ = writing.await;
        }
        let (files, topics, from) = (self.files.clone(), topics.clone(), self.next);
        self.next = topics.next_segment();
        self.writing = Some(spawn_blocking(move || drop(files.write_new(&topics, from))));
    }
}
