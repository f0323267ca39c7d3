//! Runs the health checks of one run in a background task, which wakes the supervisor only when the verdict changes.

mod probe;

use crate::clock::boot_ms;
use crate::tasks::machine::{HealthVerdict, Run};
use crate::tasks::process::blocking;
use crate::tasks::setup::Context;
use longshore_input::format_millis;
use longshore_spawn::JoinSet;
use longshore_wire::health::HealthCheck;
use longshore_wire::task::TaskSpec;
use probe::PreparedProbe;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// How long a run has to pass its first check, unless its flow sets `start_timeout`.
const DEFAULT_START_TIMEOUT_MS: u64 = 60_000;
/// The maximum interval until the first check has passed, so that a long interval does not delay readiness.
const MAX_START_INTERVAL_MS: u64 = 1000;
/// Delay before another attempt to prepare a check.
const PREPARE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// A handle to the health checks of one run. Dropping it stops the checks.
pub(super) struct HealthMonitor {
    /// The latest health state derived from the checks. `None` until there is one.
    verdicts: watch::Receiver<Option<HealthVerdict>>,
    _checks: JoinSet<()>,
}

impl HealthMonitor {
    /// Starts checking a run that has just started, resumed or been adopted. Returns `None` if it has no health check.
    /// The check's templates are rendered from `spec`.
    pub(super) fn start(run: &Run, spec: TaskSpec, context: Arc<Context>) -> Option<Self> {
        let mut tracker = HealthTracker {
            check: spec.settings.health.clone()?,
            started_at: 0,
            has_passed: run.has_passed(),
            is_unknown: run.is_health_unknown(),
            failures: run.is_check_failing().into(),
            missed: 0,
        };
        let (sender, verdicts) = watch::channel(None);
        let mut checks = JoinSet::new();
        checks.spawn(async move {
            let publish = |verdict: HealthVerdict| {
                sender.send_replace(Some(verdict));
                context.sockets.supervisor_wakeup().notify_one();
            };
            // Retry while a template fails, as when its renderer cannot be started.
            let probe = loop {
                match prepare(&tracker.check, &spec, &context).await {
                    Ok(probe) => break probe,
                    Err(error) => {
                        tracing::warn!(task = %spec.task, %error, "cannot prepare the health check");
                        publish(tracker.mark_unknown(&error));
                    }
                }
                sleep(PREPARE_RETRY_DELAY).await;
            };
            tracker.started_at = boot_ms();
            loop {
                sleep(tracker.next_delay()).await;
                let verdict = match probe.run(tracker.check.timeout_ms).await {
                    Ok(result) => tracker.record_result(result, boot_ms()),
                    Err(error) => {
                        tracing::warn!(task = %spec.task, %error, "cannot run the health check");
                        tracker.record_missed(&error)
                    }
                };
                if let Some(verdict) = verdict {
                    publish(verdict);
                }
            }
        });
        Some(Self { verdicts, _checks: checks })
    }

    /// Returns the latest verdict, unless an earlier call has returned it.
    pub(super) fn take_verdict(&mut self) -> Option<HealthVerdict> {
        let verdict = self.verdicts.borrow_and_update();
        if verdict.has_changed() { verdict.clone() } else { None }
    }

    /// Whether the background task has panicked.
    pub(super) fn has_panicked(&self) -> bool {
        self.verdicts.has_changed().is_err()
    }
}

/// Renders the templates of a health check on a blocking thread.
async fn prepare(check: &HealthCheck, spec: &TaskSpec, context: &Arc<Context>) -> io::Result<PreparedProbe> {
    let check = check.clone();
    let spec = spec.clone();
    let context = Arc::clone(context);
    blocking(move || PreparedProbe::new(&check, &spec, &context)).await
}

/// Counts the results of individual checks, and derives verdicts from them.
struct HealthTracker {
    check: HealthCheck,
    /// When checking began, in boot-clock milliseconds. The start timeout counts from this time.
    started_at: u64,
    /// Whether any health check of this run has passed.
    has_passed: bool,
    /// Whether a check could not run, and none has passed since.
    is_unknown: bool,
    /// The number of consecutive failed checks.
    failures: u32,
    /// The number of consecutive checks that the worker could not run.
    missed: u32,
}

impl HealthTracker {
    /// Returns the delay until the next health check.
    fn next_delay(&self) -> Duration {
        let configured = self.check.interval_ms;
        let interval = if self.has_passed { configured } else { configured.min(MAX_START_INTERVAL_MS) };
        Duration::from_millis(interval.max(1))
    }

    /// Records that the worker cannot run the check, and returns the verdict for that.
    fn mark_unknown(&mut self, error: &io::Error) -> HealthVerdict {
        self.is_unknown = true;
        HealthVerdict::Unknown(error.to_string())
    }

    /// Records a check that the worker could not run. A brief shortage of descriptors or memory is tolerated as often
    /// as a failed check is.
    fn record_missed(&mut self, error: &io::Error) -> Option<HealthVerdict> {
        self.missed = self.missed.saturating_add(1);
        if self.missed == self.check.failures { Some(self.mark_unknown(error)) } else { None }
    }

    /// Records the result of a check. Returns a verdict if there is a new one to report.
    fn record_result(&mut self, result: Result<(), String>, now: u64) -> Option<HealthVerdict> {
        self.missed = 0;
        let Err(reason) = result else {
            let has_changed = self.is_unknown || !self.has_passed || self.failures > 0;
            self.failures = 0;
            self.has_passed = true;
            self.is_unknown = false;
            return has_changed.then_some(HealthVerdict::Healthy);
        };
        self.failures = self.failures.saturating_add(1);
        if self.has_passed {
            if self.failures >= self.check.failures {
                return Some(HealthVerdict::Unhealthy(reason));
            }
            return (self.failures == 1 && !self.is_unknown).then_some(HealthVerdict::Failing);
        }
        let start_timeout = self.check.start_timeout_ms.unwrap_or(DEFAULT_START_TIMEOUT_MS);
        if now.saturating_sub(self.started_at) >= start_timeout {
            return Some(HealthVerdict::Unhealthy(format!(
                "no check passed within {}: {reason}",
                format_millis(start_timeout)
            )));
        }
        // Report with exponential backoff: the output may differ each time, and each new reason is a Raft log entry.
        self.failures.is_power_of_two().then_some(HealthVerdict::Starting(reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::health::Probe;

    /// Feeds in one result per second, `+` for a pass and `-` for a failure. Returns one letter per result, or `.` if
    /// it yields no verdict.
    fn verdicts(results: &str) -> String {
        let probe = Probe::Tcp(String::new());
        let check = HealthCheck { probe, interval_ms: 1, timeout_ms: 1, failures: 3, start_timeout_ms: Some(7000) };
        let mut tracker =
            HealthTracker { check, started_at: 0, has_passed: false, is_unknown: false, failures: 0, missed: 0 };
        let record = |(symbol, second): (char, u64)| {
            let result = if symbol == '+' { Ok(()) } else { Err("x".into()) };
            match tracker.record_result(result, second * 1000) {
                None => '.',
                Some(HealthVerdict::Starting(_)) => 's',
                Some(HealthVerdict::Healthy) => 'H',
                Some(HealthVerdict::Failing) => 'f',
                Some(HealthVerdict::Unhealthy(_)) => 'U',
                Some(HealthVerdict::Unknown(_)) => '?',
            }
        };
        results.chars().zip(1..).map(record).collect()
    }

    #[test]
    fn only_consecutive_failures_make_a_task_unhealthy() {
        assert_eq!(verdicts("++--+--+---"), "H.f.Hf.Hf.U");
    }

    #[test]
    fn failures_before_the_first_pass_are_tolerated_until_the_start_timeout() {
        assert_eq!(verdicts("------+"), "ss.s..H");
        assert_eq!(verdicts("-------"), "ss.s..U");
    }
}
