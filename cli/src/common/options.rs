//! Converts rollout options and maintenance windows from the command line to the API's types, and describes them.

use crate::args::rollout::{ConsentFlags, RolloutFlags, StorableFlags, WindowOptions};
use crate::error::CliError;
use crate::output;
use longshore_api::instances::{self, StartRollout, Window};
use longshore_api::requests::Batch;
use longshore_api::{Client, Consent};
use longshore_input::format_millis;
use longshore_wire::deployment;
use serde_json::{Value, json};
use std::time::Duration;

/// The time zone of a window that names none.
const DEFAULT_TIME_ZONE: &str = "UTC";

/// Returns a client whose requests carry the consents of these flags.
pub(crate) fn consenting(client: &Client, flags: ConsentFlags) -> Client {
    let consents = client.consents().with(Consent::Empty, flags.empty).with(Consent::Purge, flags.purge);
    client.with_consents(consents.with(Consent::Force, flags.force))
}

/// Converts the options of one rollout to an API request without a target version.
pub(crate) fn to_request(waves: &RolloutFlags) -> StartRollout {
    let mut request = StartRollout { now: waves.now, ..to_stored(&waves.storable).unwrap_or_default().into() };
    if waves.no_auto_rollback {
        request.auto_rollback = Some(false);
    }
    if waves.no_canary {
        request.canary = Some(String::new());
    }
    if waves.no_freeze {
        request.freeze = Some(String::new());
    }
    request
}

/// Converts options to the form in which an instance stores them. Returns `None` if no option is set.
pub(crate) fn to_stored(options: &StorableFlags) -> Option<instances::RolloutOptions> {
    let stored = instances::RolloutOptions {
        batch: options.batch.clone().map(Batch::Text),
        max_failures: options.max_failures.map(|count| count as usize),
        deadline_ms: options.deadline.map(to_millis),
        min_ready_ms: options.min_ready.map(to_millis),
        auto_rollback: options.auto_rollback.then_some(true),
        canary: options.canary.clone(),
        freeze: options.freeze.clone(),
    };
    (stored != instances::RolloutOptions::default()).then_some(stored)
}

/// Returns the maintenance window that the command line sets, if any. Without `--time-zone` it keeps the zone of the
/// `replaced` one.
pub(crate) fn to_window(options: &WindowOptions, replaced: Option<&Window>) -> Result<Option<Window>, CliError> {
    let Some(text) = &options.window else { return Ok(None) };
    let (cron, length) = match (parse_hours(text), options.window_length) {
        (Some(daily), None) => daily,
        (None, Some(length)) => (text.clone(), length),
        _ => {
            return Err(CliError::usage(
                "--window takes either hours such as 02:00-05:00, or a cron expression with --window-length",
            ));
        }
    };
    let window = build_window(&cron, length, options.time_zone.as_deref().or_else(|| replaced?.time_zone.as_deref()));
    let window = window.map_err(|reason| CliError::usage(output::sanitize(&reason)))?;
    warn_about_cron(&window);
    Ok(Some(window))
}

/// Converts daily hours such as `22:30-05:00` to a cron expression and a length.
fn parse_hours(text: &str) -> Option<(String, Duration)> {
    const DAY_MINUTES: u64 = 24 * 60;
    let minute_of_day = |time: &str| {
        let (hour, minute) = time.trim().split_once(':')?;
        let (hour, minute): (u64, u64) = (hour.parse().ok()?, minute.parse().ok()?);
        matches!((hour, minute), (..24, ..60) | (24, 0)).then(|| hour * 60 + minute)
    };
    let (start, end) = text.split_once('-')?;
    let (start, end) = (minute_of_day(start)? % DAY_MINUTES, minute_of_day(end)?);
    let minutes = if end < start { end + DAY_MINUTES - start } else { end - start };
    Some((format!("{} {} * * *", start % 60, start / 60), Duration::from_secs(60 * minutes)))
}

/// Prints a warning if another scheduler would read a window's cron expression differently.
pub(crate) fn warn_about_cron(window: &Window) {
    if let Some(warning) = longshore_archive::cron_warning(&window.cron) {
        output::message(&format!("warning: window: {}", output::sanitize(&warning)));
    }
}

/// Builds a window. Fails with a message for the operator if it is invalid or ambiguous, or never opens.
pub(crate) fn build_window(cron: &str, length: Duration, time_zone: Option<&str>) -> Result<Window, String> {
    let window = deployment::Window {
        cron: cron.trim().to_owned(),
        length_ms: to_millis(length),
        time_zone: time_zone.unwrap_or(DEFAULT_TIME_ZONE).trim().to_owned(),
    };
    longshore_archive::window::check(&window).map_err(|error| error.to_string())?;
    if let Some(mistake) = longshore_archive::cron_mistake(&window.cron) {
        return Err(mistake);
    }
    Ok(Window { cron: window.cron, length_ms: window.length_ms, time_zone: Some(window.time_zone) })
}

/// Describes a window as `0 2 * * * (UTC) for 3h`.
pub(crate) fn describe_window(window: &Window) -> String {
    let zone = window.time_zone.as_deref().unwrap_or(DEFAULT_TIME_ZONE);
    output::sanitize(&format!("{} ({zone}) for {}", window.cron, format_millis(window.length_ms)))
}

/// Lists stored options by their keys in an apply file. An option that is not set is null.
pub(crate) fn list_stored(options: Option<&instances::RolloutOptions>) -> Vec<(&'static str, Value)> {
    let instances::RolloutOptions { batch, max_failures, deadline_ms, min_ready_ms, auto_rollback, canary, freeze } =
        options.cloned().unwrap_or_default();
    vec![
        ("batch", json!(batch.map(|batch| batch.to_string()))),
        ("max_failures", json!(max_failures)),
        ("deadline", json!(deadline_ms.map(format_millis))),
        ("min_ready", json!(min_ready_ms.map(format_millis))),
        ("auto_rollback", json!(auto_rollback)),
        ("canary", json!(canary)),
        ("freeze", json!(freeze)),
    ]
}

/// Describes stored options as the flags that set them.
pub(crate) fn describe_stored(options: &instances::RolloutOptions) -> String {
    let flags = list_stored(Some(options)).into_iter().filter_map(|(key, value)| {
        let name = key.replace('_', "-");
        Some(match value {
            Value::Null => return None,
            Value::Bool(true) => format!("--{name}"),
            Value::Bool(false) => format!("--no-{name}"),
            Value::String(selector) if matches!(key, "canary" | "freeze") => format!("--{name} '{selector}'"),
            Value::String(text) => format!("--{name} {}", text.replace(' ', "")),
            number => format!("--{name} {number}"),
        })
    });
    output::sanitize(&Vec::from_iter(flags).join(" "))
}

fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_is_daily_hours_or_a_cron_expression_with_a_length() {
        let window = |text: &str, window_length| {
            let options = WindowOptions { window: Some(text.to_owned()), window_length, ..WindowOptions::default() };
            to_window(&options, None).ok().flatten().map(|window| (window.cron, window.length_ms / 60_000))
        };
        assert_eq!(window("02:00-05:00", None), Some(("0 2 * * *".to_owned(), 180)));
        assert_eq!(window("22:30 - 5:00", None), Some(("30 22 * * *".to_owned(), 390)));
        assert_eq!(window("02:00-05:00", Some(Duration::from_secs(60))), None);
        for invalid in ["@daily", "2-5", "02:00-02:00", "02:00-24:01", "02:60-05:00"] {
            assert_eq!(window(invalid, None), None, "{invalid}");
        }
    }
}
