//! Measures for how long this node was without a quorum, including the time in which it did not run.

use crate::consensus::Group;
use longshore_spawn::spawn_blocking;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, sleep};

/// An empty file whose modification time is when this node last had a quorum.
const FILE_NAME: &str = "last-quorum";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const STORE_INTERVAL: Duration = Duration::from_secs(10);
/// A shorter gap is an election.
const MIN_GAP: Duration = Duration::from_secs(10);
/// For how long a gap is reported after its end. The leader scans at least twice in that time.
const REPORT_TIME: Duration = Duration::from_secs(40);

/// Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct QuorumWatch {
    path: PathBuf,
    times: Arc<Mutex<Times>>,
}

#[derive(Debug)]
struct Times {
    /// When this process last had a quorum, or else when it started.
    seen_at: Instant,
    /// Until it first has one: how long before its start the previous process last had one.
    downtime: Duration,
    /// The length and the end of the latest gap.
    gap: Option<(Duration, Instant)>,
}

impl QuorumWatch {
    pub(crate) fn new(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE_NAME);
        let stored = fs::metadata(&path).and_then(|metadata| metadata.modified()).ok();
        let downtime = stored.and_then(|time| time.elapsed().ok()).unwrap_or_default();
        Self { path, times: Arc::new(Mutex::new(Times { seen_at: Instant::now(), downtime, gap: None })) }
    }

    pub(crate) async fn run(self, group: Group) {
        let mut store_at = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            if !group.is_fresh() {
                continue;
            }
            self.times().record_quorum();
            if Instant::now() >= store_at {
                store_at = Instant::now() + STORE_INTERVAL;
                let path = self.path.clone();
                let touch = move || File::create(path)?.set_modified(SystemTime::now());
                if let Ok(Err(error)) = spawn_blocking(touch).await {
                    tracing::debug!(%error, "failed to store the time of the quorum");
                }
            }
        }
    }

    /// The length of a gap that continues, or has just ended.
    pub(crate) fn gap_ms(&self) -> Option<u64> {
        let times = self.times();
        let recent = times.gap.filter(|(_, end)| end.elapsed() < REPORT_TIME).map(|(length, _)| length);
        u64::try_from(times.open_gap().or(recent)?.as_millis()).ok()
    }

    fn times(&self) -> MutexGuard<'_, Times> {
        self.times.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Times {
    fn open_gap(&self) -> Option<Duration> {
        Some(self.downtime + self.seen_at.elapsed()).filter(|length| *length >= MIN_GAP)
    }

    fn record_quorum(&mut self) {
        let gap = self.open_gap().map(|length| (length, Instant::now())).or(self.gap);
        *self = Self { seen_at: Instant::now(), downtime: Duration::ZERO, gap };
    }
}
