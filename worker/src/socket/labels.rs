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
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

const WRITE_RETRY_DELAY: Duration = Duration::from_secs(10);
const LABELS_FILE: &str = "labels";
/// Exists while the cluster ignores the configured labels.
const STRICT_FILE: &str = "labels.strict";

/// The labels from the configuration, and those that operators have set through the cluster.
#[derive(Default)]
pub(crate) struct NodeLabels {
    configured: Labels,
    /// The labels that operators have set through the cluster.
    assigned: watch::Sender<Labels>,
    /// Whether the configured labels are ignored. Changes only under the lock of `assigned`.
    is_strict: AtomicBool,
}

impl NodeLabels {
    /// Loads the persisted labels. A corrupt file is ignored, because every session brings the labels again.
    pub(crate) async fn open(data_dir: &Path, configured: Labels, background: &Background) -> Arc<Self> {
        let labels = Arc::new(Self::read(data_dir, configured).await);
        background.spawn("labels", Arc::clone(&labels).persist_loop(data_dir.to_owned(), labels.changes()));
        labels
    }

    /// Like [`Self::open`], but stores no changes.
    pub(crate) async fn read(data_dir: &Path, configured: Labels) -> Self {
        let file = data_dir.join(LABELS_FILE);
        let assigned: Labels = tokio::fs::read_to_string(&file).await.unwrap_or_default().parse().unwrap_or_default();
        let is_strict = tokio::fs::try_exists(data_dir.join(STRICT_FILE)).await.unwrap_or(false).into();
        Self { configured, assigned: watch::Sender::new(assigned), is_strict }
    }

    /// Returns a receiver that is signaled whenever the owner sends different labels.
    pub(crate) fn changes(&self) -> watch::Receiver<Labels> {
        self.assigned.subscribe()
    }

    /// Returns the configured labels, overridden by those that operators have set. If the cluster ignores the former, only what it has sent.
    pub(crate) fn merged(&self) -> Labels {
        let assigned = self.assigned.borrow();
        if self.is_strict.load(Ordering::Relaxed) { assigned.clone() } else { self.configured.merged(&assigned, &[]) }
    }

    /// The keys of this worker's site. Only the cluster knows the site for certain.
    pub(super) fn site_keys(&self) -> SiteKeys {
        SiteKeys::new("", self.assigned.borrow().get(SITE_LABEL).flatten())
    }

    /// Replaces the assigned labels. They take effect immediately, and are persisted in the background.
    pub(crate) fn set(&self, labels: Labels) {
        self.replace(labels, false);
    }

    /// Like [`Self::set`], and ignores the configured labels from now on.
    pub(crate) fn set_strict(&self, labels: Labels) {
        let ignored = Vec::from_iter(self.configured.items().filter(|name| labels.get(name).is_none()));
        if !ignored.is_empty() {
            let labels = ignored.join(", ");
            tracing::warn!(labels, "the cluster ignores node.labels; set them with `longshore node label`");
        }
        self.replace(labels, true);
    }

    fn replace(&self, labels: Labels, is_strict: bool) {
        self.assigned.send_if_modified(|current| {
            let was_strict = self.is_strict.swap(is_strict, Ordering::Relaxed);
            std::mem::replace(current, labels) != *current || was_strict != is_strict
        });
    }

    /// Writes every change to the file, retrying on errors. Holds `self`, and with it the sender, so the loop never
    /// exits.
    async fn persist_loop(self: Arc<Self>, dir: PathBuf, mut changes: watch::Receiver<Labels>) {
        while changes.changed().await.is_ok() {
            loop {
                let dir = dir.clone();
                let text = changes.borrow_and_update().to_string();
                let is_strict = self.is_strict.load(Ordering::Relaxed);
                let result = spawn_blocking(move || store(&dir, &text, is_strict)).await;
                let Err(error) = result.unwrap_or_else(|panic| Err(io::Error::other(panic))) else { break };
                tracing::warn!(%error, "cannot write this worker's labels to disk; retrying");
                sleep(WRITE_RETRY_DELAY).await;
            }
        }
    }
}

/// Writes the labels first: they include the adopted ones, so a crash in between loses no label.
fn store(dir: &Path, labels: &str, is_strict: bool) -> io::Result<()> {
    replace_file(&dir.join(LABELS_FILE), labels.as_bytes())?;
    if is_strict {
        return replace_file(&dir.join(STRICT_FILE), b"");
    }
    match std::fs::remove_file(dir.join(STRICT_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
