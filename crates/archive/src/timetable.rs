//! Computes the ticks of a cron schedule. Packing and workers share this parser, so a schedule that packs also runs.

mod pitfalls;
mod zones;

pub use pitfalls::{cron_mistake, cron_warning};
pub(crate) use zones::find_time_zone;
pub use zones::{LocalZone, UnknownTimeZone};

use croner::parser::{CronParser, FixedTimeRule, Year};
use croner::{Cron, JobType};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use longshore_wire::deployment::LOCAL_TIME_ZONE;
use longshore_wire::schedule::Schedule;

/// The start of 2020, in Unix milliseconds. A machine without a hardware clock boots in an earlier year, mostly 1970.
const MIN_PLAUSIBLE_TIME_MS: u64 = 1_577_836_800_000;

/// Whether a clock that shows this Unix time, in milliseconds, has been set since the machine booted.
pub const fn is_clock_set(time: u64) -> bool {
    time >= MIN_PLAUSIBLE_TIME_MS
}

/// A parsed schedule. Times are Unix milliseconds.
#[derive(Debug, Clone)]
pub struct CronSchedule {
    pub(crate) cron: Cron,
    pub(crate) zone: TimeZone,
    /// Whether `zone` is the local one.
    pub(crate) is_local: bool,
}

/// A schedule that cannot be followed.
#[derive(Debug, thiserror::Error)]
pub enum ScheduleError {
    #[error("cron {0:?}: {1}")]
    Cron(String, CronError),
    #[error("time zone {0:?}: {1}")]
    TimeZone(String, UnknownTimeZone),
}

/// Why a cron expression is invalid.
#[derive(Debug, thiserror::Error)]
pub enum CronError {
    #[error(transparent)]
    Syntax(croner::errors::CronError),
    /// A syntax error in an expression that may have been written for another dialect.
    #[error("{}; of six fields the first is seconds, and there is no field for the year", .0.to_string().trim_end_matches('.'))]
    SixFields(croner::errors::CronError),
    #[error("set the time zone with `time_zone`, not in the expression")]
    HasTimeZone,
    #[error("the cron expression matches no date")]
    NoDate,
}

impl CronSchedule {
    /// Parses a schedule.
    ///
    /// # Errors
    /// Fails if the cron expression or the time zone is invalid.
    pub fn new(Schedule { cron, time_zone, .. }: &Schedule, local: &LocalZone) -> Result<Self, ScheduleError> {
        let cron = parse_cron(cron).map_err(|error| ScheduleError::Cron(cron.clone(), error))?;
        let zone =
            find_time_zone(time_zone, local).map_err(|error| ScheduleError::TimeZone(time_zone.clone(), error))?;
        Ok(Self { cron, zone, is_local: time_zone == LOCAL_TIME_ZONE })
    }

    /// Whether the schedule uses the local time zone, and that has changed since the schedule was parsed.
    pub fn is_time_zone_outdated(&self, local: &LocalZone) -> bool {
        self.is_local && local.rules() != self.zone
    }

    /// Whether the schedule describes an interval, with `*` or `/` in a time field, and not fixed times.
    pub fn is_interval(&self) -> bool {
        self.cron.determine_job_type() != JobType::FixedTime
    }

    /// Whether the schedule names certain hours, so that it cannot be followed without knowing the time of day.
    pub fn needs_time_of_day(&self) -> bool {
        let hours = self.cron.as_str().split_whitespace().nth_back(3).unwrap_or_default();
        !hours.starts_with('*') && !hours.starts_with("0/")
    }

    /// Formats the next `count` ticks after `time` as wall-clock times in the schedule's zone.
    pub(crate) fn format_ticks_after(&self, time: u64, count: usize) -> Vec<String> {
        let ticks = std::iter::successors(self.next_tick_after(time), |tick| self.next_tick_after(*tick));
        let format = |tick: u64| {
            let tick = Timestamp::from_millisecond(tick.cast_signed()).ok()?;
            Some(self.zone.to_datetime(tick).strftime("%a %Y-%m-%d %H:%M:%S").to_string())
        };
        ticks.take(count).filter_map(format).collect()
    }

    /// Returns the first scheduled time after `time`, both in Unix milliseconds.
    pub fn next_tick_after(&self, time: u64) -> Option<u64> {
        to_unix_ms(&self.cron.find_next_occurrence(&self.to_zoned(time)?, false).ok()?)
    }

    /// Returns the last scheduled time at or before `time`, both in Unix milliseconds.
    pub fn last_tick_until(&self, time: u64) -> Option<u64> {
        to_unix_ms(&self.cron.find_previous_occurrence(&self.to_zoned(time)?, true).ok()?)
    }

    /// Converts to the schedule's time zone, truncated to a whole second.
    fn to_zoned(&self, time: u64) -> Option<ZonedDateTime> {
        Some(Timestamp::from_second(i64::try_from(time / 1000).ok()?).ok()?.to_zoned_datetime(self.zone.clone()))
    }
}

/// Parses a cron expression that matches at least one date.
pub(crate) fn parse_cron(text: &str) -> Result<Cron, CronError> {
    // As in Vixie cron, `30 2,14 * * *` specifies fixed times, which DST transitions neither skip nor repeat.
    let parser = CronParser::builder().year(Year::Disallowed).fixed_time_rule(FixedTimeRule::NoWildcard);
    let cron =
        parser.sloppy_ranges(true).build().parse(text).map_err(|error| match text.split_whitespace().count() {
            _ if text.contains("TZ=") => CronError::HasTimeZone,
            6.. => CronError::SixFields(error),
            _ => CronError::Syntax(error),
        })?;
    match cron.find_next_occurrence(&Timestamp::UNIX_EPOCH.to_zoned_datetime(TimeZone::UTC), false) {
        Ok(_) => Ok(cron),
        Err(_) => Err(CronError::NoDate),
    }
}

/// Whether a valid schedule has the time zone `local` or a step such as `0/5`, which workers before level 9 reject.
pub(crate) fn needs_extended_syntax(schedule: &Schedule) -> bool {
    schedule.time_zone == LOCAL_TIME_ZONE || CronParser::new().parse(&schedule.cron).is_err()
}

fn to_unix_ms(time: &ZonedDateTime) -> Option<u64> {
    time.timestamp().as_millisecond().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::tz::TimeZoneDatabase;

    /// Returns the next ticks in Europe/Berlin, using the bundled database, formatted in UTC.
    fn ticks(expression: &str, from: &str, count: usize) -> String {
        let zone = TimeZoneDatabase::bundled().get("Europe/Berlin").unwrap();
        let schedule = CronSchedule { cron: parse_cron(expression).unwrap(), zone, is_local: false };
        let mut time = from.parse::<Timestamp>().unwrap().as_millisecond().unsigned_abs();
        let next = |_| {
            let tick = schedule.next_tick_after(time).unwrap();
            assert!(schedule.last_tick_until(tick - 1).unwrap() <= time, "a tick was skipped");
            assert_eq!([tick, tick + 999].map(|at| schedule.last_tick_until(at)), [Some(tick); 2]);
            time = tick;
            Timestamp::from_millisecond(tick.cast_signed()).unwrap().strftime("%d %H:%M").to_string()
        };
        (0..count).map(next).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn fixed_time_skipped_by_dst_runs_after_the_gap() {
        assert_eq!(ticks("30 2 * * *", "2027-03-27T00:00Z", 3), "27 01:30, 28 01:00, 29 00:30");
        assert_eq!(ticks("30 2,14 * * *", "2027-03-28T00:00Z", 2), "28 01:00, 28 12:30");
    }

    #[test]
    fn fixed_time_repeated_by_dst_runs_once() {
        assert_eq!(ticks("30 2 * * *", "2027-10-30T00:00Z", 3), "30 00:30, 31 00:30, 01 01:30");
    }

    #[test]
    fn step_may_follow_a_single_number() {
        assert_eq!(ticks("0/5 * * * *", "2027-01-01T00:52Z", 3), "01 00:55, 01 01:00, 01 01:05");
        assert_eq!(ticks("10/20 * * * *", "2027-01-01T00:20Z", 3), "01 00:30, 01 00:50, 01 01:10");
    }

    #[test]
    fn step_from_a_weekday_ends_on_saturday() {
        assert_eq!(ticks("0 3 * * 1/2", "2027-01-04T00:00Z", 4), "04 02:00, 06 02:00, 08 02:00, 11 02:00");
        assert_eq!(ticks("0 3 * * 1-7/2", "2027-01-08T00:00Z", 2), "08 02:00, 10 02:00");
    }

    #[test]
    fn wildcard_interval_is_unaffected_by_dst() {
        assert_eq!(ticks("30 * * * *", "2027-03-28T00:00Z", 3), "28 00:30, 28 01:30, 28 02:30");
        assert_eq!(ticks("30 * * * *", "2027-10-31T00:00Z", 3), "31 00:30, 31 01:30, 31 02:30");
    }
}
