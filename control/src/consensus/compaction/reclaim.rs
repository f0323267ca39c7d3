//! Decides when to give disk space back. Deleted data stays in the log and in two snapshots until it is compacted, and
//! ordinary compaction is driven by new writes, which a full disk rejects.

use std::time::Duration;
use tokio::time::Instant;

/// The data must shrink by this much, and by a quarter of its size, before its space is reclaimed.
const MIN_SHRINK_BYTES: u64 = 16 * 1024 * 1024;
/// On a nearly full disk, this much deleted data is worth a snapshot. So is this much new log, if that is also a
/// quarter of the data.
const LOW_DISK_STEP_BYTES: u64 = 1024 * 1024;
/// Limits the snapshots of a queue that fills and drains all the time.
const MIN_INTERVAL: Duration = Duration::from_secs(30);

/// The measurements of one compaction check.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Usage {
    /// The size of the keys and records in the applied state.
    pub(super) data_bytes: u64,
    /// The part of those that is not in segments, which is a lower bound for a snapshot.
    pub(super) snapshot_bytes: u64,
    /// The size of the log after the newest snapshot.
    pub(super) new_log_bytes: u64,
    /// The free space if the disk is nearly full, otherwise `None`.
    pub(super) low_disk_free: Option<u64>,
}

/// Tracks how much the data has shrunk.
pub(super) struct Reclaimer {
    /// The largest size of the data since space was last reclaimed.
    peak_bytes: u64,
    last_started: Option<Instant>,
}

impl Reclaimer {
    /// `snapshot_bytes` is the size of the newest snapshot, which may hold data that was deleted before a restart.
    pub(super) const fn new(snapshot_bytes: u64) -> Self {
        Self { peak_bytes: snapshot_bytes, last_started: None }
    }

    /// Whether to take a snapshot now, and then delete everything before it.
    pub(super) fn is_due(&mut self, usage: Usage, now: Instant) -> bool {
        self.peak_bytes = self.peak_bytes.max(usage.data_bytes);
        let freed = self.peak_bytes - usage.data_bytes;
        let is_due = match usage.low_disk_free {
            Some(free) => {
                // A follower can stay nearly full for months, and must not rewrite all its data for each MiB of log.
                let has_long_log = usage.new_log_bytes >= LOW_DISK_STEP_BYTES.max(usage.snapshot_bytes / 4);
                usage.snapshot_bytes < free && (freed >= LOW_DISK_STEP_BYTES || has_long_log)
            }
            None => {
                freed >= MIN_SHRINK_BYTES.max(self.peak_bytes / 4)
                    && self.last_started.is_none_or(|started| now >= started + MIN_INTERVAL)
            }
        };
        if is_due {
            *self = Self { peak_bytes: usage.data_bytes, last_started: Some(now) };
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_reclaimed_after_the_data_has_shrunk() {
        let start = Instant::now();
        let mut reclaimer = Reclaimer::new(0);
        for (second, data_mib, is_due) in
            [(0, 400_u64, false), (1, 320, false), (2, 290, true), (3, 0, false), (32, 0, true), (99, 0, false)]
        {
            let usage = Usage { data_bytes: data_mib << 20, ..Usage::default() };
            assert_eq!(reclaimer.is_due(usage, start + Duration::from_secs(second)), is_due, "at {second} s");
        }
    }

    #[test]
    fn a_nearly_full_disk_gets_a_snapshot_as_soon_as_it_fits() {
        let mut reclaimer = Reclaimer::new(0);
        for (data_mib, new_log_mib, is_due) in
            [(200_u64, 90_u64, false), (70, 90, false), (9, 90, true), (9, 0, false), (40, 9, false), (40, 10, true)]
        {
            let usage = Usage {
                data_bytes: data_mib << 20,
                snapshot_bytes: data_mib << 20,
                new_log_bytes: new_log_mib << 20,
                low_disk_free: Some(60 << 20),
            };
            assert_eq!(reclaimer.is_due(usage, Instant::now()), is_due, "with {data_mib} MiB");
        }
    }
}
