//! Computes when a maintenance window is open. The API and workers share this code, so they accept the same windows.
//!
//! A window opens at each tick of its cron expression, and stays open for its length in elapsed time, also across
//! midnight or a daylight saving transition. Occurrences that overlap merge.

use crate::timetable::{self, CronError, CronSchedule, LocalZone, UnknownTimeZone};

use longshore_wire::deployment::{LOCAL_TIME_ZONE, Window};

/// Cron ticks have a resolution of one second.
const MIN_LENGTH_MS: u64 = 1000;
/// The longest month. A greater length is most likely a mistaken unit.
const MAX_LENGTH_MS: u64 = 31 * 24 * 60 * 60 * 1000;

/// Whether a recurring maintenance window is open at a given time, and when that changes. Times are Unix milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WindowState {
    pub is_open: bool,
    /// When the next occurrence begins, whether or not the window is open now.
    pub next_open_ms: Option<u64>,
    /// When to compute the state again: `is_open` does not change before this time.
    pub changes_ms: Option<u64>,
}

/// An invalid maintenance window.
#[derive(Debug, thiserror::Error)]
pub enum WindowError {
    #[error("the window's length must be from 1 second to 31 days")]
    Length,
    #[error("the window {0:?} never opens: {1}; for example, \"0 2 * * *\" opens daily at 02:00")]
    Cron(String, CronError),
    #[error("the window's time zone {0:?} is invalid: {1}")]
    TimeZone(String, UnknownTimeZone),
}

/// Validates a window.
///
/// # Errors
/// Fails if the window never opens, or its cron expression, length or time zone is invalid.
pub fn check(window: &Window) -> Result<(), WindowError> {
    parse(window, &LocalZone::default()).map(drop)
}

/// Returns the state of a window at `unix_ms`. A window is closed while the clock is not set.
///
/// # Errors
/// As [`check`].
pub fn state(window: &Window, unix_ms: u64, local: &LocalZone) -> Result<WindowState, WindowError> {
    let openings = parse(window, local)?;
    if !timetable::is_clock_set(unix_ms) {
        return Ok(WindowState { is_open: false, next_open_ms: None, changes_ms: None });
    }
    let next_open_ms = openings.next_tick_after(unix_ms);
    // All occurrences have the same length, so the one that began last also ends last.
    let last_close_ms = openings.last_tick_until(unix_ms).map(|opened_ms| opened_ms + window.length_ms);
    let is_open = last_close_ms.is_some_and(|close_ms| unix_ms < close_ms);
    Ok(WindowState { is_open, next_open_ms, changes_ms: if is_open { last_close_ms } else { next_open_ms } })
}

/// Returns when the second of the occurrences that begin after `unix_ms` ends.
pub fn second_close_ms(window: &Window, unix_ms: u64, local: &LocalZone) -> Option<u64> {
    let openings = parse(window, local).ok().filter(|_| timetable::is_clock_set(unix_ms))?;
    Some(openings.next_tick_after(openings.next_tick_after(unix_ms)?)? + window.length_ms)
}

/// Returns the times at which a window opens.
fn parse(Window { cron, length_ms, time_zone }: &Window, local: &LocalZone) -> Result<CronSchedule, WindowError> {
    if !(MIN_LENGTH_MS..=MAX_LENGTH_MS).contains(length_ms) {
        return Err(WindowError::Length);
    }
    let cron = timetable::parse_cron(cron).map_err(|error| WindowError::Cron(cron.clone(), error))?;
    let zone =
        timetable::find_time_zone(time_zone, local).map_err(|error| WindowError::TimeZone(time_zone.clone(), error))?;
    Ok(CronSchedule { cron, zone, is_local: time_zone == LOCAL_TIME_ZONE })
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::Timestamp;

    /// Returns a maintenance window that opens at each time matching `cron`, and stays open for `minutes`.
    fn window(cron: &str, minutes: u64, time_zone: &str) -> Window {
        Window { cron: cron.to_owned(), length_ms: minutes * 60_000, time_zone: time_zone.to_owned() }
    }

    /// Describes the state of a maintenance window at a time, as `open until DAY HH:MM` in UTC.
    fn describe(window: &Window, time: &str) -> String {
        let state =
            state(window, time.parse::<Timestamp>().unwrap().as_millisecond().unsigned_abs(), &LocalZone::system())
                .unwrap();
        let changes = Timestamp::from_millisecond(state.changes_ms.unwrap().cast_signed()).unwrap();
        format!("{} until {}", if state.is_open { "open" } else { "closed" }, changes.strftime("%d %H:%M"))
    }

    #[test]
    fn window_spans_midnight_and_excludes_its_end() {
        let friday_night = window("0 23 * * FRI", 180, "UTC");
        assert_eq!(describe(&friday_night, "2027-01-01T22:59:59.999Z"), "closed until 01 23:00");
        assert_eq!(describe(&friday_night, "2027-01-01T23:00Z"), "open until 02 02:00");
        assert_eq!(describe(&friday_night, "2027-01-02T01:59:59.999Z"), "open until 02 02:00");
        assert_eq!(describe(&friday_night, "2027-01-02T02:00Z"), "closed until 08 23:00");
    }

    #[test]
    fn overlapping_occurrences_merge() {
        let overlapping = window("0 1,2 * * *", 90, "UTC");
        assert_eq!(describe(&overlapping, "2027-01-01T01:30Z"), "open until 01 02:30");
        assert_eq!(describe(&overlapping, "2027-01-01T02:30Z"), "open until 01 03:30");
        assert_eq!(describe(&overlapping, "2027-01-01T03:30Z"), "closed until 02 01:00");
    }

    #[test]
    fn window_opens_once_for_its_full_length_on_dst_nights() {
        let nightly = window("30 2 * * *", 20, "Europe/Berlin");
        // 02:30 does not exist on 28 March, and occurs twice on 31 October.
        assert_eq!(describe(&nightly, "2027-03-28T00:59Z"), "closed until 28 01:00");
        assert_eq!(describe(&nightly, "2027-03-28T01:10Z"), "open until 28 01:20");
        assert_eq!(describe(&nightly, "2027-10-31T00:40Z"), "open until 31 00:50");
        assert_eq!(describe(&nightly, "2027-10-31T01:40Z"), "closed until 01 01:30");
        let longer = window("30 2 * * *", 60, "Europe/Berlin");
        assert_eq!(describe(&longer, "2027-10-31T01:10Z"), "open until 31 01:30");
    }

    #[test]
    fn window_is_closed_after_a_boot_in_1970() {
        assert!(!state(&window("0 0 * * *", 180, "UTC"), 30_000, &LocalZone::default()).unwrap().is_open);
    }

    #[test]
    fn local_time_zone_is_accepted() {
        assert!(describe(&window("* * * * *", 1, LOCAL_TIME_ZONE), "2027-01-01T12:00:30Z").starts_with("open"));
    }

    #[test]
    fn invalid_windows_are_rejected() {
        for (invalid, expected) in [
            (window("0 0 30 2 *", 60, "UTC"), "never opens"),
            (window("at night", 60, "UTC"), "never opens"),
            (window("0 2 * * *", 0, "UTC"), "length"),
            (window("0 2 * * *", 32 * 24 * 60, "UTC"), "length"),
            (window("0 2 * * *", 60, "Europe/Berln"), "IANA"),
        ] {
            let error = check(&invalid).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
