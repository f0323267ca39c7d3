//! Decides when a run's reports of being blocked and of its backlog enter the task's status. Each change of the status
//! is a write to disk and a Raft command, so flapping and small changes are damped.

use longshore_wire::delivery::{Backlog, Blockage};
use serde::{Deserialize, Serialize};

/// A run that is blocked again within this time counts as blocked intermittently.
const FLAP_WINDOW_MS: u64 = 300_000;
/// An intermittent blockage ends once the run has made progress for this long.
const FLAP_RECOVERY_MS: u64 = 60_000;
/// The bounds of the time between two updates of the backlog or the cause. It grows with the age of a blockage.
const UPDATE_INTERVAL_MS: (u64, u64) = (30_000, 600_000);
/// After a restart of the worker, a task has this long to confirm its earlier report.
const CONFIRM_TIMEOUT_MS: u64 = 30_000;
/// How often the report is read while a blockage or a backlog is published. A report above the rate limit does not wake
/// the supervisor, and a task does not repeat the empty report that ends them.
const POLL_INTERVAL_MS: u64 = 30_000;
/// A smaller backlog is normal for a run that makes progress, and is reported as none.
const MIN_BACKLOG: Backlog = Backlog { bytes: 64 * 1024, lag: 100 };

/// Whether a run is blocked, and its backlog.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Throughput {
    pub(crate) blocked: Option<Blockage>,
    pub(crate) backlog: Backlog,
}

/// Damps the reports of one run. Times are milliseconds of the boot clock.
///
/// What it has published is stored. Otherwise a restart of the worker would look like the end of a blockage.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(from = "Throughput", into = "Throughput")]
pub(crate) struct Damper {
    /// What the task's status shows.
    pub(super) published: Throughput,
    published_at: u64,
    /// When the published blockage began.
    blocked_at: u64,
    /// When the run last made progress again after a blockage.
    unblocked_at: Option<u64>,
    /// Whether the previous report had a blockage.
    was_blocked: bool,
    /// When a withheld change or the next poll is due.
    pub(super) deadline: Option<u64>,
}

impl From<Throughput> for Damper {
    fn from(published: Throughput) -> Self {
        Self { was_blocked: published.blocked.is_some(), published, ..Self::default() }
    }
}

impl From<Damper> for Throughput {
    fn from(damper: Damper) -> Self {
        damper.published
    }
}

impl Damper {
    pub(super) fn is_idle(&self) -> bool {
        self.published == Throughput::default()
    }

    /// Call this instead of [`Damper::update`] while this worker process has no report from the run. It expires what an
    /// earlier process has published, because the run may have recovered since.
    pub(crate) fn await_report(&mut self, now: u64) {
        if !self.is_idle() && now >= *self.deadline.get_or_insert(now + CONFIRM_TIMEOUT_MS) {
            *self = Self::default();
        }
    }

    /// Applies the run's latest report. Call this again at `deadline`, even if the report is unchanged.
    pub(crate) fn update(&mut self, mut report: Throughput, now: u64) {
        if std::mem::replace(&mut self.was_blocked, report.blocked.is_some()) && report.blocked.is_none() {
            self.unblocked_at = Some(now);
        }
        self.deadline = None;
        match (&self.published.blocked, &mut report.blocked) {
            (None, Some(new)) => {
                new.intermittent = self.unblocked_at.is_some_and(|at| now < at + FLAP_WINDOW_MS);
                self.blocked_at = now;
                self.publish(report, now);
            }
            (Some(old), None) => {
                let ends_at = self.unblocked_at.unwrap_or(now) + FLAP_RECOVERY_MS;
                if old.intermittent && now < ends_at {
                    self.deadline = Some(ends_at);
                } else {
                    self.publish(without_small_backlog(report), now);
                }
            }
            (Some(old), Some(new)) => {
                new.since_ms = old.since_ms;
                new.intermittent = old.intermittent && self.unblocked_at.is_some_and(|at| now < at + FLAP_WINDOW_MS);
                let (min, max) = UPDATE_INTERVAL_MS;
                let age = self.published_at.saturating_sub(self.blocked_at);
                self.publish_when_due(report, (age / 2).clamp(min, max), now);
            }
            (None, None) => {
                let report = without_small_backlog(report);
                let has_caught_up = report.backlog == Backlog::default();
                self.publish_when_due(report, if has_caught_up { 0 } else { UPDATE_INTERVAL_MS.0 }, now);
            }
        }
        if !self.is_idle() {
            let poll_at = now + POLL_INTERVAL_MS;
            self.deadline = Some(self.deadline.map_or(poll_at, |due| due.min(poll_at)));
        }
    }

    /// Publishes a report that differs notably, but no sooner than `interval` after the previous one.
    fn publish_when_due(&mut self, report: Throughput, interval: u64, now: u64) {
        let Throughput { blocked, backlog } = &self.published;
        let is_similar = |old: u64, new: u64| old.abs_diff(new) <= old / 8;
        if *blocked == report.blocked
            && is_similar(backlog.bytes, report.backlog.bytes)
            && is_similar(backlog.lag, report.backlog.lag)
        {
            return;
        }
        let due = self.published_at + interval;
        if now >= due {
            self.publish(report, now);
        } else {
            self.deadline = Some(due);
        }
    }

    fn publish(&mut self, report: Throughput, now: u64) {
        self.published = report;
        self.published_at = now;
    }
}

fn without_small_backlog(mut report: Throughput) -> Throughput {
    if report.backlog.bytes < MIN_BACKLOG.bytes && report.backlog.lag < MIN_BACKLOG.lag {
        report.backlog = Backlog::default();
    }
    report
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(cause: Option<&str>, bytes: u64) -> Throughput {
        let blocked = cause.map(|cause| Blockage { cause: cause.to_owned().into(), since_ms: 1, intermittent: false });
        Throughput { blocked, backlog: Backlog { bytes, lag: 0 } }
    }

    /// Feeds in one report per second, and returns the changes of the status with their seconds.
    fn changes(seconds: u64, report_at: impl Fn(u64) -> Throughput) -> Vec<(u64, Throughput)> {
        let mut damper = Damper::default();
        let mut changes = Vec::new();
        for second in 0..seconds {
            let previous = damper.published.clone();
            damper.update(report_at(second), 1_000_000 + second * 1000);
            if damper.published != previous {
                changes.push((second, damper.published.clone()));
            }
        }
        changes
    }

    #[test]
    fn single_outage_is_published_at_once_and_ends_at_once() {
        let outage = |second| report((10..20).contains(&second).then_some("refused"), 5);
        assert_eq!(changes(100, outage), [(10, report(Some("refused"), 5)), (20, Throughput::default())]);
    }

    #[test]
    fn flapping_is_one_intermittent_blockage_that_ends_after_steady_progress() {
        let flapping = |second| report((second < 3600 && second % 30 < 10).then_some("refused"), 0);
        let states = changes(4000, flapping).into_iter().map(|(at, new)| (at, new.blocked.map(|it| it.intermittent)));
        assert_eq!(Vec::from_iter(states), [(0, Some(false)), (10, None), (30, Some(true)), (3640, None)]);
    }

    #[test]
    fn long_outage_with_changing_cause_and_backlog_is_rarely_updated() {
        let day = changes(86_400, |second| report(Some(&format!("{second} bytes over quota")), second * 1000));
        assert!((100..160).contains(&day.len()), "{}", day.len());
    }

    #[test]
    fn small_or_steady_backlog_causes_no_updates() {
        assert_eq!(changes(600, |second| report(None, second * 100)), []);
        assert_eq!(changes(600, |second| report(None, 1_000_000 + second)).len(), 1);
    }

    #[test]
    fn blockage_from_before_a_restart_of_the_worker_expires_unless_it_is_confirmed() {
        let mut damper = Damper::from(report(Some("refused"), 5));
        damper.await_report(1000);
        assert_eq!((damper.published.blocked.is_some(), damper.deadline), (true, Some(31_000)));
        damper.await_report(31_000);
        assert_eq!((damper.published, damper.deadline), (Throughput::default(), None));
    }

    #[test]
    fn withheld_change_sets_a_deadline() {
        let mut damper = Damper::default();
        damper.update(report(Some("refused"), 5), 1000);
        damper.update(report(Some("refused"), 500), 2000);
        assert_eq!((damper.published.backlog.bytes, damper.deadline), (5, Some(31_000)));
        damper.update(report(Some("refused"), 500), 31_000);
        assert_eq!((damper.published.backlog.bytes, damper.deadline), (500, Some(61_000)));
    }

    #[test]
    fn report_is_polled_until_the_blockage_has_ended() {
        let mut damper = Damper::default();
        damper.update(report(Some("refused"), 0), 1000);
        assert_eq!(damper.deadline, Some(31_000));
        damper.update(report(None, 0), 31_000);
        assert_eq!((damper.published, damper.deadline), (Throughput::default(), None));
    }
}
