//! Parses a flow's `health` and `schedule` keys.

use super::{RawRestart, Source, parse_duration_ms};
use crate::{ArchiveError, timetable};
use longshore_wire::health::{HealthCheck, Probe};
use longshore_wire::schedule::Schedule;
use longshore_wire::task::RestartPolicy;
use serde::Deserialize;
use toml::Spanned;

const DEFAULT_HEALTH_INTERVAL_MS: u64 = 10_000;
const DEFAULT_HEALTH_TIMEOUT_MS: u64 = 2000;
/// The default number of consecutive failed health checks after which a task is unhealthy.
const DEFAULT_FAILURE_THRESHOLD: u32 = 3;

/// A flow's `health` table, before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct RawHealth {
    /// The URL of an HTTP check.
    http: Option<Spanned<String>>,
    /// The `HOST:PORT` of a TCP check.
    tcp: Option<Spanned<String>>,
    pub(super) command: Option<Spanned<Vec<String>>>,
    interval: Option<Spanned<String>>,
    timeout: Option<Spanned<String>>,
    /// The number of consecutive failed checks after which the task is unhealthy.
    failures: Option<Spanned<i64>>,
    start_timeout: Option<Spanned<String>>,
}

/// A flow's `schedule` table, before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct RawSchedule {
    cron: Option<Spanned<String>>,
    time_zone: Option<Spanned<String>>,
    timeout: Option<Spanned<String>>,
    overdue: Option<Spanned<String>>,
}

impl Source<'_> {
    /// Validates a flow's `health` table. Errors that concern no single key are reported at the byte `flow_offset`.
    pub(super) fn health(&self, flow_offset: usize, raw: RawHealth) -> Result<HealthCheck, ArchiveError> {
        let validate = |probe: Probe| crate::probe::check(&probe).map(|()| probe);
        let http = self.parse_value(raw.http, "a URL", |text| validate(Probe::Http(text.to_owned())))?;
        let tcp = self.parse_value(raw.tcp, "an address", |text| validate(Probe::Tcp(text.to_owned())))?;
        let command = raw.command.map(|words| {
            validate(Probe::Command(words.get_ref().clone()))
                .map_err(|reason| self.error_at(words.span().start, reason))
        });
        let mut probes = [http, tcp, command.transpose()?].into_iter().flatten();
        let (Some(probe), None) = (probes.next(), probes.next()) else {
            return Err(self.error_at(flow_offset, "health must set exactly one of http, tcp and command"));
        };
        let count = |count: &i64| u32::try_from(*count).ok().filter(|count| *count > 0);
        Ok(HealthCheck {
            probe,
            interval_ms: self
                .parse_value(raw.interval, "a duration", parse_positive_duration_ms)?
                .unwrap_or(DEFAULT_HEALTH_INTERVAL_MS),
            timeout_ms: self
                .parse_value(raw.timeout, "a duration", parse_positive_duration_ms)?
                .unwrap_or(DEFAULT_HEALTH_TIMEOUT_MS),
            failures: self
                .convert_value(raw.failures, "a number of at least 1", count)?
                .unwrap_or(DEFAULT_FAILURE_THRESHOLD),
            start_timeout_ms: self.parse_value(raw.start_timeout, "a duration", parse_positive_duration_ms)?,
        })
    }

    /// Validates a flow's `schedule` table, and rejects a restart policy that conflicts with it.
    pub(super) fn schedule(
        &self,
        flow_offset: usize,
        raw: RawSchedule,
        restart: &RawRestart,
    ) -> Result<Schedule, ArchiveError> {
        if let Some(policy) = restart.policy.as_ref().filter(|policy| *policy.get_ref() != RestartPolicy::Never) {
            let reason = "a scheduled flow runs once at each scheduled time and is not restarted; remove this line";
            return Err(self.error_at(policy.span().start, reason));
        }
        let cron = self
            .parse_value(raw.cron, "a cron expression", |text| timetable::parse_cron(text).map(|_| text.to_owned()))?;
        let zone = self.parse_value(raw.time_zone, "a time zone", |text| {
            timetable::find_time_zone(text, &crate::LocalZone::default()).map(|_| text.to_owned())
        })?;
        let missing = || self.error_at(flow_offset, "schedule.cron is missing; for example, use cron = \"0 3 * * *\"");
        Ok(Schedule {
            cron: cron.ok_or_else(missing)?,
            time_zone: zone.unwrap_or_else(|| "UTC".to_owned()),
            timeout_ms: self.parse_value(raw.timeout, "a duration", parse_positive_duration_ms)?,
            overdue_ms: self.parse_value(raw.overdue, "a duration", parse_positive_duration_ms)?,
        })
    }
}

fn parse_positive_duration_ms(text: &str) -> Result<u64, String> {
    match parse_duration_ms(text)? {
        0 => Err("the duration must be at least 1ms".to_owned()),
        duration_ms => Ok(duration_ms),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::app::Flow;

    /// Parses an `app.toml` whose `[flows.main]` table has these extra lines, and returns that flow.
    fn flow(lines: &str) -> Result<Flow, String> {
        let app = crate::app_toml::parse("app.toml".as_ref(), &format!("[flows.main]\nentry = ['x']\n{lines}\n"));
        app.map(|app| app.flows["main"].clone()).map_err(|error| error.to_string())
    }

    #[test]
    fn health_and_schedule_have_defaults() {
        let parsed = flow("health.tcp = '[::1]:80'\nschedule.cron = '@daily'").unwrap();
        let probe = Probe::Tcp("[::1]:80".into());
        let health = HealthCheck { probe, interval_ms: 10_000, timeout_ms: 2000, failures: 3, start_timeout_ms: None };
        assert_eq!(parsed.settings.health, Some(health));
        assert_eq!(
            parsed.settings.schedule,
            Some(Schedule { cron: "@daily".into(), time_zone: "UTC".into(), timeout_ms: None, overdue_ms: None })
        );
    }

    #[test]
    fn invalid_health_and_schedule_keys_are_reported() {
        for (lines, expected) in [
            ("health = {}", "exactly one"),
            ("health = { tcp = 'a:1', command = ['x'] }", "exactly one"),
            ("health = { tcp = '8080' }", "HOST:PORT"),
            ("health = { tcp = 'a:99999' }", "HOST:PORT"),
            ("health = { http = 'localhost:80/x' }", "http://"),
            ("health = { http = 'http://a:99999/' }", "port"),
            ("health = { http = 'https://a/' }", "command"),
            ("health = { http = 'http://me:pw@a/' }", "command"),
            ("health = { command = [] }", "empty"),
            ("health = { tcp = 'a:1', interval = '0s' }", "health.interval"),
            ("health = { tcp = 'a:1', failures = 0 }", "health.failures"),
            ("health = { tcp = 'a:1', timout = '1s' }", "did you mean 'timeout'"),
            ("schedule = {}", "cron is missing"),
            ("schedule = { cron = '@daily', overdue = '0h' }", "schedule.overdue"),
            ("schedule.cron = '0 3 * *'", "schedule.cron"),
            ("schedule.cron = '0 25 * * *'", "schedule.cron"),
            ("schedule.cron = '@reboot'", "schedule.cron"),
            ("schedule.cron = '0 0 30 2 *'", "matches no date"),
            ("schedule = { cron = '@daily', time_zone = 'Europe/Berln' }", "IANA"),
            ("schedule = { cron = '@daily', time_zone = 'localtime' }", "IANA"),
            ("schedule.cron = '@daily'\nrestart.policy = 'always'", "not restarted"),
        ] {
            let error = flow(lines).unwrap_err();
            assert!(error.contains(expected), "{lines}: {error}");
        }
    }
}
