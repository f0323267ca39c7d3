//! The outbox: stores apps' records on disk, and delivers them to their topics exactly once and in order.
//!
//! ```text
//! task ─▶ access ─▶ writer ─▶ outbox/APP/TOPIC/ ─▶ sender ─▶ owner       one queue for each app and topic
//!                                     └──────────▶ report ─▶ owner
//! ```
//!
//! It is independent of tasks: none waits for it to start, and only an operator deletes undelivered records. Delivered
//! ones stay for a day while there is room, and are sent again after a restore of the cluster.

mod access;
mod delivered;
mod log;
mod queue;
mod recent;
mod report;
mod sender;
mod writer;

pub(super) use access::TaskOutbox;

use super::Uplink;
use crate::background::Background;
use crate::budget::{Budget, Evictable, Kind};
use crate::clock::ClusterClock;
use longshore_wire::data::{DataCopy, DataFilter, DataPolicy};
use longshore_wire::outbox::{OutboxBacklog, parse_data_name};
use longshore_wire::{Code, Failure, app, topic};
use queue::{Queue, Quota};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};
use tokio::sync::{Mutex, OnceCell, Semaphore, watch};

/// Maximum number of topics in one app's outbox. Each takes a file descriptor.
const MAX_TOPICS_PER_APP: usize = 256;
/// Maximum number of batches in flight, which bounds their memory and their share of the link.
const MAX_BATCHES_IN_FLIGHT: usize = 4;
const LOAD_RETRY_DELAY: Duration = Duration::from_secs(30);

pub(crate) struct OutboxOptions {
    pub(crate) dir: PathBuf,
    /// The unpacked archives, whose manifests say which topics a flow may use.
    pub(crate) archives_dir: PathBuf,
    pub(crate) budget: Arc<Budget>,
    /// The limit on each app's undelivered records.
    pub(crate) max_bytes: u64,
    pub(crate) metered: bool,
    pub(crate) clock: Arc<ClusterClock>,
}

/// The outboxes of all apps on this worker.
pub(crate) struct Outbox {
    options: OutboxOptions,
    uplink: Uplink,
    background: Background,
    /// By app and topic.
    queues: watch::Sender<BTreeMap<(String, String), Arc<Queue>>>,
    /// Set once the queues of earlier runs are known.
    loaded: OnceCell<()>,
    batch_permits: Semaphore,
    /// The backlogs that the owner has in this session, if that is known. Locked while a report is made and sent.
    reported: Mutex<Option<Vec<OutboxBacklog>>>,
}

impl Outbox {
    /// Returns at once, and opens the stored queues in the background.
    pub(crate) fn start(options: OutboxOptions, uplink: Uplink, background: &Background) -> Arc<Self> {
        let outbox = Arc::new(Self {
            options,
            uplink,
            background: background.clone(),
            queues: watch::Sender::default(),
            loaded: OnceCell::new(),
            batch_permits: Semaphore::new(MAX_BATCHES_IN_FLIGHT),
            reported: Mutex::default(),
        });
        outbox.options.budget.register(Kind::DeliveredRecords, &outbox, Self::delivered_chunks);
        let this = Arc::clone(&outbox);
        background.spawn("outbox", async move {
            while let Err(failure) = this.load().await {
                tracing::error!(%failure, "cannot deliver buffered records");
                tokio::time::sleep(LOAD_RETRY_DELAY).await;
            }
            report::run(&this).await;
        });
        outbox
    }

    /// Lists the queues that hold records, for `longshore data list`.
    pub(crate) async fn list(self: &Arc<Self>) -> Result<Vec<DataCopy>, Failure> {
        self.load().await?;
        Ok(self.backlogs().into_iter().map(|backlog| self.describe(backlog)).collect())
    }

    /// Deletes the undelivered records that `filter` names, if any, and lists them.
    pub(crate) async fn remove(self: &Arc<Self>, filter: &DataFilter) -> Result<Vec<DataCopy>, Failure> {
        let mut removed = Vec::new();
        let Some((app, topic)) = parse_data_name(&filter.instance) else { return Ok(removed) };
        if filter.copy.is_some() || filter.app.as_ref().is_some_and(|other| other != app) {
            return Ok(removed);
        }
        self.load().await?;
        let is_selected = |queue_app: &str, name: &str| queue_app == app && topic.is_none_or(|topic| topic == name);
        // Locked until the files are gone, so that no report names their records again.
        let mut reported = self.reported.lock().await;
        report::retract(self, &mut reported, |backlog| is_selected(&backlog.app, &backlog.topic)).await;
        let queues = self.queues.borrow().clone();
        for queue in queues.values().filter(|queue| is_selected(&queue.app, &queue.topic)) {
            let failure = |error| Failure::unknown(Code::Internal, format!("cannot delete the outbox: {error}"));
            removed.extend(queue.delete().await.map_err(failure)?.map(|backlog| self.describe(backlog)));
        }
        Ok(removed)
    }

    fn delivered_chunks(self: &Arc<Self>) -> Vec<Evictable> {
        let queues = self.queues.borrow().clone();
        queues.values().flat_map(Queue::delivered_chunks).collect()
    }

    fn backlogs(&self) -> Vec<OutboxBacklog> {
        self.queues.borrow().values().filter_map(|queue| queue.backlog()).collect()
    }

    fn describe(&self, backlog: OutboxBacklog) -> DataCopy {
        DataCopy {
            app: backlog.app.clone(),
            instance: backlog.data_name(),
            policy: DataPolicy::Keep,
            size: backlog.bytes,
            last_used: unix_ms(),
            in_use: true,
            copy: None,
            path: self.options.dir.join(&backlog.app).join(&backlog.topic).display().to_string(),
            removal: None,
            outbox: Some(backlog),
        }
    }

    async fn load(self: &Arc<Self>) -> Result<(), Failure> {
        let load = async || {
            let dir = self.options.dir.clone();
            let stored = blocking(move || stored_queues(&dir)).await.map_err(|error| {
                Failure::new(Code::Internal, format!("cannot read {}: {error}", self.options.dir.display()))
            })?;
            for (app, topic) in stored {
                // Opening counts the records against the quota. The queue's sender retries and reports a failure.
                let _ = self.queue(&app, &topic)?.with_log(|_| Ok(())).await;
            }
            Ok(())
        };
        self.loaded.get_or_try_init(load).await.copied()
    }

    /// Returns the queue of an app and topic, and starts it if it is new. Both names must be valid.
    fn queue(self: &Arc<Self>, app: &str, topic: &str) -> Result<Arc<Queue>, Failure> {
        let key = (app.to_owned(), topic.to_owned());
        self.queues.send_if_modified(|queues| {
            let siblings = || queues.values().filter(|queue| queue.app == app);
            if queues.contains_key(&key) || siblings().count() >= MAX_TOPICS_PER_APP {
                return false;
            }
            let quota = match siblings().next() {
                Some(sibling) => Arc::clone(&sibling.quota),
                None => Arc::new(Quota::new(self.options.max_bytes, Arc::clone(&self.options.budget))),
            };
            let queue = Arc::new(Queue::new(&self.options.dir, key.clone(), quota));
            self.background.spawn("outbox sender", sender::run(Arc::clone(self), Arc::clone(&queue)));
            queues.insert(key.clone(), queue);
            true
        });
        self.queues.borrow().get(&key).cloned().ok_or_else(|| {
            Failure::new(Code::NoSpace, format!("the outbox of '{app}' already has {MAX_TOPICS_PER_APP} topics"))
        })
    }
}

/// Lists the app and topic of each queue in `dir`.
fn stored_queues(dir: &Path) -> io::Result<Vec<(String, String)>> {
    let mut queues = Vec::new();
    if !dir.try_exists()? {
        return Ok(queues);
    }
    for app in subdirs(dir)?.into_iter().filter(|name| app::check_name("app", name).is_ok()) {
        let topics = subdirs(&dir.join(&app))?.into_iter().filter(|name| topic::check_name(name).is_ok());
        queues.extend(topics.map(|topic| (app.clone(), topic)));
    }
    Ok(queues)
}

fn subdirs(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            names.extend(entry.file_name().into_string());
        }
    }
    Ok(names)
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    longshore_spawn::spawn_blocking(work).await?
}

fn unix_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_millis() as u64)
}

#[cfg(test)]
mod tests;
