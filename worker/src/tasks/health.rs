//! Runs the health checks of one run in a background task, which wakes the supervisor only when the verdict changes.

mod probe;

use super::clock::boot_ms;
use super::machine::{Run, Verdict};
use super::{Context, blocking};
use longshore_wire::health::HealthCheck;
use longshore_wire::task::TaskSpec;
use probe::Prepared;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// How long a run has to pass its first check, unless its flow sets `start_timeout`.
const START_TIMEOUT: u64 = 60_000;
/// The maximum interval until the first check has passed, so that a long interval does not delay readiness.
const START_INTERVAL: u64 = 1000;
/// Delay before another attempt to prepare a check.
const RETRY: Duration = Duration::from_secs(10);

/// A handle to the health checks of one run. Dropping it stops the checks.
pub(super) struct Monitor {
    verdicts: watch::Receiver<Option<Verdict>>,
    _checks: JoinSet<()>,
}

impl Monitor {
    /// Starts checking a run that has just started, resumed or been adopted. Returns `None` if it has no health check.
    pub(super) fn start(run: &Run, context: Arc<Context>) -> Option<Self> {
        let spec = run.spec().clone();
        let mut tally = Tally {
            check: spec.settings.health.clone()?,
            begun: 0,
            has_passed: run.has_passed(),
            is_unknown: run.is_unchecked(),
            failures: 0,
            missed: 0,
        };
        let (sender, verdicts) = watch::channel(None);
        let mut checks = JoinSet::new();
        checks.spawn(async move {
            let tell = |verdict: Verdict| {
                sender.send_replace(Some(verdict));
                context.sockets.news().notify_one();
            };
            let mut labels = context.sockets.labels().changes();
            // Retry while a template fails, as after a label is removed. The task could not restart then anyway.
            let probe = loop {
                match prepare(&tally.check, &spec, &context).await {
                    Ok(probe) => break probe,
                    Err(error) => {
                        tracing::warn!(task = %spec.task, %error, "cannot prepare the health check");
                        tell(tally.unknown(&error));
                    }
                }
                let _ = timeout(RETRY, labels.changed()).await;
            };
            tally.begun = boot_ms();
            loop {
                sleep(tally.pause()).await;
                let verdict = match probe.run(tally.check.timeout_ms).await {
                    Ok(result) => tally.count(result, boot_ms()),
                    Err(error) => {
                        tracing::warn!(task = %spec.task, %error, "cannot run the health check");
                        tally.miss(&error)
                    }
                };
                if let Some(verdict) = verdict {
                    tell(verdict);
                }
            }
        });
        Some(Self { verdicts, _checks: checks })
    }

    /// Returns the latest verdict, unless an earlier call has returned it.
    pub(super) fn take(&mut self) -> Option<Verdict> {
        let verdict = self.verdicts.borrow_and_update();
        if verdict.has_changed() { verdict.clone() } else { None }
    }

    /// Whether the background task has panicked.
    pub(super) fn has_ended(&self) -> bool {
        self.verdicts.has_changed().is_err()
    }
}

async fn prepare(check: &HealthCheck, spec: &TaskSpec, context: &Arc<Context>) -> io::Result<Prepared> {
    let check = check.clone();
    let spec = spec.clone();
    let context = Arc::clone(context);
    blocking(move || Prepared::new(&check, &spec, &context)).await
}

/// Counts the results of individual checks, and derives verdicts from them.
struct Tally {
    check: HealthCheck,
    begun: u64,
    has_passed: bool,
    /// Whether a check could not run, and none has passed since.
    is_unknown: bool,
    /// The number of consecutive failed checks.
    failures: u32,
    /// The number of consecutive checks that the worker could not run.
    missed: u32,
}

impl Tally {
    fn pause(&self) -> Duration {
        let configured = self.check.interval_ms;
        let interval = if self.has_passed { configured } else { configured.min(START_INTERVAL) };
        Duration::from_millis(interval.max(1))
    }

    fn unknown(&mut self, error: &io::Error) -> Verdict {
        self.is_unknown = true;
        Verdict::Unknown(error.to_string())
    }

    /// Records a check that the worker could not run. A brief shortage of descriptors or memory is tolerated as often
    /// as a failed check is.
    fn miss(&mut self, error: &io::Error) -> Option<Verdict> {
        self.missed = self.missed.saturating_add(1);
        if self.missed == self.check.failures { Some(self.unknown(error)) } else { None }
    }

    /// Records the result of a check. Returns a verdict if there is a new one to report.
    fn count(&mut self, result: Result<(), String>, now: u64) -> Option<Verdict> {
        self.missed = 0;
        let Err(why) = result else {
            let has_changed = self.is_unknown || !self.has_passed;
            self.failures = 0;
            self.has_passed = true;
            self.is_unknown = false;
            return has_changed.then_some(Verdict::Healthy);
        };
        self.failures = self.failures.saturating_add(1);
        if self.has_passed {
            return (self.failures >= self.check.failures).then_some(Verdict::Unhealthy(why));
        }
        let allowed = self.check.start_timeout_ms.unwrap_or(START_TIMEOUT);
        if now.saturating_sub(self.begun) >= allowed {
            return Some(Verdict::Unhealthy(format!("no check passed within {}: {why}", duration(allowed))));
        }
        // Report with exponential backoff: the output may differ each time, and each new reason is a Raft log entry.
        self.failures.is_power_of_two().then_some(Verdict::Starting(why))
    }
}

fn duration(millis: u64) -> humantime::FormattedDuration {
    humantime::format_duration(Duration::from_millis(millis))
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::health::Probe;

    /// Feeds in one result per second, `+` for a pass and `-` for a failure. Returns one letter per verdict.
    fn verdicts(results: &str) -> String {
        let probe = Probe::Tcp(String::new());
        let check = HealthCheck { probe, interval_ms: 1, timeout_ms: 1, failures: 3, start_timeout_ms: Some(7000) };
        let mut tally = Tally { check, begun: 0, has_passed: false, is_unknown: false, failures: 0, missed: 0 };
        let record = |(symbol, second): (char, u64)| {
            let result = if symbol == '+' { Ok(()) } else { Err("x".into()) };
            match tally.count(result, second * 1000) {
                None => '.',
                Some(Verdict::Starting(_)) => 's',
                Some(Verdict::Healthy) => 'H',
                Some(Verdict::Unhealthy(_)) => 'U',
                Some(Verdict::Unknown(_)) => '?',
            }
        };
        results.chars().zip(1..).map(record).collect()
    }

    #[test]
    fn only_consecutive_failures_make_a_task_unhealthy() {
        assert_eq!(verdicts("++--+--+---"), "H.........U");
    }

    #[test]
    fn failures_before_the_first_pass_are_tolerated_until_the_start_timeout() {
        assert_eq!(verdicts("------+"), "ss.s..H");
        assert_eq!(verdicts("-------"), "ss.s..U");
    }
}
