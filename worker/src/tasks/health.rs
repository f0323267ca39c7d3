//! Checks the health of one run, beside the supervisor's loop. That is woken only when the verdict changes.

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

/// Time for a run to pass its first check, unless its flow sets `start_timeout`.
const START_TIMEOUT: u64 = 60_000;
/// Longest interval until the first check has passed, so that a long one does not delay readiness.
const START_INTERVAL: u64 = 1000;
/// Pause before a check that cannot be prepared is tried again.
const RETRY: Duration = Duration::from_secs(10);

/// The checks end when this is dropped.
pub(super) struct Monitor {
    verdicts: watch::Receiver<Option<Verdict>>,
    _checks: JoinSet<()>,
}

impl Monitor {
    /// For a run that has just started or resumed, or that a new worker has found.
    pub(super) fn start(run: &Run, context: Arc<Context>) -> Option<Self> {
        let (spec, has_passed, is_unknown) = (run.spec().clone(), run.has_passed(), run.is_unchecked());
        let mut tally =
            Tally { check: spec.settings.health.clone()?, begun: 0, has_passed, is_unknown, failures: 0, missed: 0 };
        let ((sender, verdicts), mut checks) = (watch::channel(None), JoinSet::new());
        checks.spawn(async move {
            let tell = |verdict: Verdict| {
                sender.send_replace(Some(verdict));
                context.sockets.news().notify_one();
            };
            let mut labels = context.sockets.labels().changes();
            // Retries while a template fails, as after the removal of a label. The task could not be restarted then anyway.
            let probe = loop {
                match prepare(&tally.check, &spec, &context).await {
                    Ok(probe) => break probe,
                    Err(error) => {
                        tracing::warn!(task = %spec.task, %error, "a health check cannot be prepared");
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
                        tracing::warn!(task = %spec.task, %error, "a health check cannot be made");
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

    /// The verdict, if there is a new one.
    pub(super) fn take(&mut self) -> Option<Verdict> {
        let verdict = self.verdicts.borrow_and_update();
        verdict.has_changed().then(|| verdict.clone())?
    }

    /// Whether the checks have panicked.
    pub(super) fn has_ended(&self) -> bool {
        self.verdicts.has_changed().is_err()
    }
}

async fn prepare(check: &HealthCheck, spec: &TaskSpec, context: &Arc<Context>) -> io::Result<Prepared> {
    let (check, spec, context) = (check.clone(), spec.clone(), Arc::clone(context));
    blocking(move || Prepared::new(&check, &spec, &context)).await
}

/// Turns results into verdicts.
struct Tally {
    check: HealthCheck,
    begun: u64,
    has_passed: bool,
    /// No check has passed since one could not run.
    is_unknown: bool,
    /// In a row.
    failures: u32,
    /// Attempts in a row that the worker could not make.
    missed: u32,
}

impl Tally {
    fn pause(&self) -> Duration {
        let interval = self.check.interval_ms;
        Duration::from_millis(if self.has_passed { interval } else { interval.min(START_INTERVAL) }.max(1))
    }

    fn unknown(&mut self, error: &io::Error) -> Verdict {
        self.is_unknown = true;
        Verdict::Unknown(error.to_string())
    }

    /// A short lack of descriptors or memory is tolerated like a short failure.
    fn miss(&mut self, error: &io::Error) -> Option<Verdict> {
        self.missed = self.missed.saturating_add(1);
        (self.missed == self.check.failures).then(|| self.unknown(error))
    }

    fn count(&mut self, result: Result<(), String>, now: u64) -> Option<Verdict> {
        self.missed = 0;
        let Err(why) = result else {
            let is_news = self.is_unknown || !self.has_passed;
            (self.failures, self.has_passed, self.is_unknown) = (0, true, false);
            return is_news.then_some(Verdict::Healthy);
        };
        self.failures = self.failures.saturating_add(1);
        if self.has_passed {
            return (self.failures >= self.check.failures).then_some(Verdict::Unhealthy(why));
        }
        let allowed = self.check.start_timeout_ms.unwrap_or(START_TIMEOUT);
        if now.saturating_sub(self.begun) >= allowed {
            return Some(Verdict::Unhealthy(format!("no check passed within {}: {why}", duration(allowed))));
        }
        // A command may print something new each time, and each new reason is an entry in the cluster's log.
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

    /// One result a second, `+` or `-`; gives the first letter of each verdict.
    fn verdicts(results: &str) -> String {
        let probe = Probe::Tcp(String::new());
        let check = HealthCheck { probe, interval_ms: 1, timeout_ms: 1, failures: 3, start_timeout_ms: Some(7000) };
        let mut tally = Tally { check, begun: 0, has_passed: false, is_unknown: false, failures: 0, missed: 0 };
        let judge = |(result, second): (char, u64)| match tally
            .count(if result == '+' { Ok(()) } else { Err("x".into()) }, second * 1000)
        {
            None => '.',
            Some(Verdict::Starting(_)) => 's',
            Some(Verdict::Healthy) => 'H',
            Some(Verdict::Unhealthy(_)) => 'U',
            Some(Verdict::Unknown(_)) => '?',
        };
        results.chars().zip(1..).map(judge).collect()
    }

    #[test]
    fn only_consecutive_failures_make_a_task_unhealthy() {
        assert_eq!(verdicts("++--+--+---"), "H.........U");
    }

    #[test]
    fn a_slow_start_has_its_own_allowance() {
        assert_eq!(verdicts("------+"), "ss.s..H");
        assert_eq!(verdicts("-------"), "ss.s..U");
    }
}
