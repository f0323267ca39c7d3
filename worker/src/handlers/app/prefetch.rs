//! Decides how many jobs a lane takes ahead of its slots.
//!
//! Short jobs must already be here when a slot becomes free, or the slot is idle for a round trip to the caller. A long
//! job must not wait here, because another worker may be idle. So the prefetch grows whenever a short job has left a
//! slot without a successor, and jobs go back when none has started for much longer than the last one took.

use std::time::Duration;

/// It also bounds the jobs whose outcome is unknown if the worker is lost.
const MAX_PREFETCH: u32 = 128;
/// A round trip matters little to a longer job.
const MAX_SHORT_JOB: Duration = Duration::from_secs(1);
const MIN_RETURN_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Prefetch {
    /// The total number of jobs that have arrived, and that the lane takes.
    received: u32,
    limit: u32,
    depth: u32,
    /// The short jobs that have ended, and whose slots have no successor yet.
    vacated: u32,
    last_duration: Duration,
}

impl Prefetch {
    pub(super) const fn limit(&self) -> u32 {
        self.limit
    }

    /// How long queued jobs wait for any of them to start.
    pub(super) fn return_timeout(&self) -> Duration {
        if self.last_duration < MAX_SHORT_JOB {
            MIN_RETURN_TIMEOUT.max(2 * self.last_duration)
        } else {
            MIN_RETURN_TIMEOUT
        }
    }

    pub(super) const fn on_receive(&mut self) {
        self.received = self.received.wrapping_add(1);
    }

    /// A job has started, and `queued` still wait.
    pub(super) fn on_start(&mut self, queued: usize) {
        self.vacated = self.vacated.saturating_sub(1);
        let limit = self.received.wrapping_add(self.depth.saturating_sub(saturate(queued)));
        if limit.wrapping_sub(self.limit).cast_signed() > 0 {
            self.limit = limit;
        }
    }

    pub(super) fn on_end(&mut self, duration: Duration) {
        self.last_duration = duration;
        self.vacated += u32::from(duration < MAX_SHORT_JOB);
    }

    /// Slots are free, and no job waits.
    pub(super) fn on_idle(&mut self, free_slots: usize) {
        self.depth = MAX_PREFETCH.min(self.depth + std::mem::take(&mut self.vacated));
        self.limit = self.received.wrapping_add(self.depth + saturate(free_slots));
    }

    /// Jobs go back. No more are taken until a slot is free.
    pub(super) const fn on_return(&mut self) {
        self.depth /= 2;
        self.limit = self.received;
    }
}

fn saturate(count: usize) -> u32 {
    u16::try_from(count).unwrap_or(u16::MAX).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs one job on one slot, and returns how many further jobs the lane takes once that slot is free again.
    fn run_job(prefetch: &mut Prefetch, duration: Duration) -> u32 {
        prefetch.on_receive();
        prefetch.on_start(0);
        prefetch.on_end(duration);
        prefetch.on_idle(1);
        prefetch.limit() - prefetch.received
    }

    #[test]
    fn only_short_jobs_are_taken_ahead() {
        let mut prefetch = Prefetch::default();
        assert_eq!([(); 3].map(|()| run_job(&mut prefetch, Duration::from_secs(10))), [1, 1, 1]);
        assert_eq!([(); 3].map(|()| run_job(&mut prefetch, Duration::from_millis(10))), [2, 3, 4]);
        prefetch.on_return();
        assert_eq!(prefetch.limit(), prefetch.received);
        assert_eq!(run_job(&mut prefetch, Duration::from_secs(10)), 2);
    }
}
