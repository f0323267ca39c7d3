//! The worker's labels, for `/v1/self` and templates. Those that operators have set are kept in a file, so tasks also see them after an offline start.

use crate::background::Background;
use crate::data_folder::replace;
use longshore_wire::Labels;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// Pause before a write that has failed is tried again.
const RETRY: Duration = Duration::from_secs(10);

/// The configured labels, and those that the owner has sent.
#[derive(Default)]
pub(crate) struct NodeLabels {
    configured: Labels,
    set: watch::Sender<Labels>,
}

impl NodeLabels {
    /// Every session brings the labels again, so a damaged file is ignored.
    pub(crate) async fn open(data_dir: &Path, configured: Labels, background: &Background) -> Arc<Self> {
        let file = data_dir.join("labels");
        let set: Labels = tokio::fs::read_to_string(&file).await.unwrap_or_default().parse().unwrap_or_default();
        let labels = Arc::new(Self { configured, set: watch::Sender::new(set) });
        background.spawn("labels", Arc::clone(&labels).store(file, labels.changes()));
        labels
    }

    /// Marked as changed whenever the owner sends other labels.
    pub(crate) fn changes(&self) -> watch::Receiver<Labels> {
        self.set.subscribe()
    }

    pub(crate) fn merged(&self) -> Labels {
        self.configured.merged(&self.set.borrow(), &[])
    }

    /// Takes effect at once, and is stored in the background.
    pub(crate) fn set(&self, labels: Labels) {
        self.set.send_if_modified(|known| std::mem::replace(known, labels) != *known);
    }

    /// Writes each change to the file, and retries until that succeeds. Holds the sender, so that the loop never ends.
    async fn store(self: Arc<Self>, file: PathBuf, mut changes: watch::Receiver<Labels>) {
        while changes.changed().await.is_ok() {
            loop {
                let (file, text) = (file.clone(), changes.borrow_and_update().to_string());
                let written = spawn_blocking(move || replace(&file, text.as_bytes())).await;
                let Err(error) = written.unwrap_or_else(|panic| Err(io::Error::other(panic))) else { break };
                tracing::warn!(%error, "cannot store this worker's labels for an offline start; trying again");
                sleep(RETRY).await;
            }
        }
    }
}
