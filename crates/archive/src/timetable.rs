//! Computes the ticks of a cron schedule. Packing and workers share this parser, so a schedule that packs also runs.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Year};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Timestamp, ZonedDateTime};
use longshore_wire::schedule::Schedule;

/// A parsed schedule. Times are Unix milliseconds.
#[derive(Debug, Clone)]
pub struct CronSchedule {
    pub(crate) cron: Cron,
    pub(crate) zone: TimeZone,
}

impl CronSchedule {
    /// Parses a schedule.
    ///
    /// # Errors
    /// Returns a user-facing message if the cron expression or the time zone is invalid.
    pub fn new(schedule: &Schedule) -> Result<Self, String> {
        let cron = parse_cron(&schedule.cron).map_err(|reason| format!("cron {:?}: {reason}", schedule.cron))?;
        let zone = find_time_zone(&schedule.time_zone)
            .map_err(|reason| format!("time zone {:?}: {reason}", schedule.time_zone))?;
        Ok(Self { cron, zone })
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

pub(crate) fn parse_cron(text: &str) -> Result<Cron, String> {
    // As in Vixie cron, `30 2,14 * * *` specifies fixed times, which DST transitions neither skip nor repeat.
    let parser = CronParser::builder().year(Year::Disallowed).fixed_time_rule(FixedTimeRule::NoWildcard).build();
    let cron = parser.parse(text).map_err(|error| error.to_string())?;
    match cron.find_next_occurrence(&Timestamp::UNIX_EPOCH.to_zoned_datetime(TimeZone::UTC), false) {
        Ok(_) => Ok(cron),
        Err(_) => Err("the cron expression matches no date".to_owned()),
    }
}

/// Looks up a time zone. The system's tzdata takes precedence because it receives updates; the bundled copy is the
/// fallback if it is missing or incomplete.
pub(crate) fn find_time_zone(name: &str) -> Result<TimeZone, String> {
    let found = TimeZone::get(name).or_else(|_| TimeZoneDatabase::bundled().get(name)).ok();
    // Some systems list their local zone as `localtime`.
    let found = found.filter(|zone| !zone.is_unknown() && !name.eq_ignore_ascii_case("localtime"));
    found.ok_or_else(|| {
        "the name is not in the IANA time zone database; expected a name such as \"Europe/Berlin\"".to_owned()
    })
}

fn to_unix_ms(time: &ZonedDateTime) -> Option<u64> {
    time.timestamp().as_millisecond().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the next ticks in Europe/Berlin, using the bundled database, formatted in UTC.
    fn ticks(expression: &str, from: &str, count: usize) -> String {
        let zone = TimeZoneDatabase::bundled().get("Europe/Berlin").unwrap();
        let schedule = CronSchedule { cron: parse_cron(expression).unwrap(), zone };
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
    fn wildcard_interval_is_unaffected_by_dst() {
        assert_eq!(ticks("30 * * * *", "2027-03-28T00:00Z", 3), "28 00:30, 28 01:30, 28 02:30");
        assert_eq!(ticks("30 * * * *", "2027-10-31T00:00Z", 3), "31 00:30, 31 01:30, 31 02:30");
    }
}
