//! The worker's labels, for `/v1/self` and templates. Those that operators have set are kept in a file, so tasks also see them after an offline start.

use crate::data_folder::replace;
use longshore_wire::Labels;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

/// The configured labels, and those that the owner has sent.
#[derive(Default)]
pub(crate) struct NodeLabels {
    configured: Labels,
    set: watch::Sender<Labels>,
    file: PathBuf,
    /// What the file holds. Locked while it is written.
    stored: Mutex<Labels>,
}

impl NodeLabels {
    /// Every session brings the labels again, so a damaged file is ignored.
    pub(crate) async fn open(data_dir: &Path, configured: Labels) -> Arc<Self> {
        let file = data_dir.join("labels");
        let set: Labels = tokio::fs::read_to_string(&file).await.unwrap_or_default().parse().unwrap_or_default();
        Arc::new(Self { configured, set: watch::Sender::new(set.clone()), file, stored: Mutex::new(set) })
    }

    /// Marked as changed whenever the owner sends other labels.
    pub(crate) fn changes(&self) -> watch::Receiver<Labels> {
        self.set.subscribe()
    }

    pub(crate) fn merged(&self) -> Labels {
        self.configured.merged(&self.set.borrow(), &[])
    }

    /// Takes effect at once, and is stored in the background.
    pub(crate) fn set(self: &Arc<Self>, labels: Labels, tracker: &TaskTracker) {
        self.set.send_if_modified(|known| std::mem::replace(known, labels) != *known);
        let this = Arc::clone(self);
        tracker.spawn_blocking(move || this.store());
    }

    fn store(&self) {
        let mut stored = self.stored.lock().unwrap_or_else(PoisonError::into_inner);
        let newest = self.set.borrow().clone();
        if *stored != newest {
            match replace(&self.file, newest.to_string().as_bytes()) {
                Ok(()) => *stored = newest,
                Err(error) => tracing::warn!(%error, "cannot store this worker's labels for an offline start"),
            }
        }
    }
}
