//! The worker's labels, for `/v1/self` and templates. Labels set by operators are persisted, so that tasks also see
//! them when the worker starts offline.

use crate::background::Background;
use crate::data_dir::replace_file;
use longshore_spawn::spawn_blocking;
use longshore_wire::Labels;
use longshore_wire::rights::SiteKeys;
use longshore_wire::service::SITE_LABEL;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

const WRITE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The labels from the configuration, and those that operators have set through the cluster.
#[derive(Default)]
pub(crate) struct NodeLabels {
    configured: Labels,
    /// The labels that operators have set through the cluster.
    assigned: watch::Sender<Labels>,
}

impl NodeLabels {
    /// Loads the persisted labels. A corrupt file is ignored, because every session delivers the labels again.
    pub(crate) async fn open(data_dir: &Path, configured: Labels, background: &Background) -> Arc<Self> {
        let file = data_dir.join("labels");
        let assigned: Labels = tokio::fs::read_to_string(&file).await.unwrap_or_default().parse().unwrap_or_default();
        let labels = Arc::new(Self { configured, assigned: watch::Sender::new(assigned) });
        background.spawn("labels", Arc::clone(&labels).persist_loop(file, labels.changes()));
        labels
    }

    /// Returns a receiver that is signaled whenever the owner sends different labels.
    pub(crate) fn changes(&self) -> watch::Receiver<Labels> {
        self.assigned.subscribe()
    }

    /// Returns the configured labels, overridden by those that operators have set.
    pub(crate) fn merged(&self) -> Labels {
        self.configured.merged(&self.assigned.borrow(), &[])
    }

    /// The keys of this worker's site. Only the cluster knows the site for certain.
    pub(super) fn site_keys(&self) -> SiteKeys {
        SiteKeys::new("", self.assigned.borrow().get(SITE_LABEL).flatten())
    }

    /// Replaces the assigned labels. They take effect immediately, and are persisted in the background.
    pub(crate) fn set(&self, labels: Labels) {
        self.assigned.send_if_modified(|current| std::mem::replace(current, labels) != *current);
    }

    /// Writes every change to the file, retrying on errors. Holds `self`, and with it the sender, so the loop never
    /// exits.
    async fn persist_loop(self: Arc<Self>, file: PathBuf, mut changes: watch::Receiver<Labels>) {
        while changes.changed().await.is_ok() {
            loop {
                let file = file.clone();
                let text = changes.borrow_and_update().to_string();
                let result = spawn_blocking(move || replace_file(&file, text.as_bytes())).await;
                let Err(error) = result.unwrap_or_else(|panic| Err(io::Error::other(panic))) else { break };
                tracing::warn!(%error, "cannot write this worker's labels to disk; retrying");
                sleep(WRITE_RETRY_DELAY).await;
            }
        }
    }
}
