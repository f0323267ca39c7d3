//! Parses and describes rollout options and maintenance windows.

use crate::api::views::read::parse_selector;
use longshore_api::instances::{self as api, StartRollout};
use longshore_api::requests;
use longshore_http::Problem;
use longshore_state::{Batch, Canary, RolloutOptions, RolloutOverrides, StartFlags};
use longshore_wire::deployment::Window;

/// The shortest deadline of a rollout.
const MIN_DEADLINE_MS: u64 = 1000;
/// The time zone of an instance's first window, unless it names one.
const DEFAULT_TIME_ZONE: &str = "UTC";

/// Parses the options that a request gives, except for those of [`parse_overrides`].
pub(crate) fn parse_given(request: &StartRollout) -> Result<RolloutOptions, Problem> {
    parse_stored(api::RolloutOptions { canary: None, freeze: None, ..request.options() })
}

/// Parses what a rollout waits for: `canary` selects the tasks that change first, before an operator promotes the
/// rollout, `now` ignores the maintenance window, and `freeze` selects the tasks that do not change.
pub(crate) fn parse_overrides(request: &StartRollout) -> Result<RolloutOverrides, Problem> {
    let canary = request.canary.as_deref().map(parse_canary).transpose()?;
    let freeze = request.freeze.as_deref().map(parse_freeze).transpose()?;
    Ok(RolloutOverrides { canary, now: request.now, freeze, undoes_spec: request.undo == Some(api::Undo::Version) })
}

/// Returns `None` for a start that asks for nothing.
pub(crate) fn parse_start_flags(
    request: Option<StartRollout>,
    replaces_options: bool,
) -> Result<Option<Box<StartFlags>>, Problem> {
    let request = request.unwrap_or_default();
    if request.to.is_some() || request.dry_run || request.archive.is_some() {
        return Err(Problem::invalid(
            "flags: `to`, `dry_run` and `archive` are not allowed here; use `version`, `dry_run` and `archive` of the start",
        ));
    }
    let flags = StartFlags { options: parse_given(&request)?, overrides: parse_overrides(&request)?, replaces_options };
    Ok((flags != StartFlags::default()).then(|| Box::new(flags)))
}

/// Parses the rollout options to store with an instance.
pub(crate) fn parse_stored(options: api::RolloutOptions) -> Result<RolloutOptions, Problem> {
    let canary = options.canary.map(|text| parse_canary(&text)).transpose()?;
    Ok(RolloutOptions {
        batch: options.batch.as_ref().map(parse_batch).transpose()?,
        max_failures: options.max_failures,
        deadline_ms: options.deadline_ms.map(check_deadline).transpose()?,
        min_ready_ms: options.min_ready_ms,
        auto_rollback: options.auto_rollback,
        canary: canary.filter(|canary| *canary != Canary::Off),
        freeze: options.freeze.map(|text| parse_freeze(&text)).transpose()?.filter(|text| !text.is_empty()),
    })
}

/// Describes an instance's stored rollout options. Returns `None` if it has none.
pub(crate) fn describe_stored(stored: &RolloutOptions) -> Option<api::RolloutOptions> {
    let options = api::RolloutOptions {
        batch: stored.batch.map(|batch| match batch {
            Batch::Count(count) => requests::Batch::Count(count as u64),
            Batch::Percent(percent) => requests::Batch::Text(format!("{percent}%")),
        }),
        max_failures: stored.max_failures,
        deadline_ms: stored.deadline_ms,
        min_ready_ms: stored.min_ready_ms,
        auto_rollback: stored.auto_rollback,
        canary: describe_canary(stored.canary.as_ref()),
        freeze: stored.freeze.clone(),
    };
    (options != api::RolloutOptions::default()).then_some(options)
}

/// Formats a canary (the tasks that a rollout changes first) as a task count or a worker selector. Returns `None` if
/// there is none.
pub(crate) fn describe_canary(canary: Option<&Canary>) -> Option<String> {
    canary.filter(|canary| **canary != Canary::Off).map(ToString::to_string)
}

/// Parses a maintenance window, and checks that it opens. Without a time zone it keeps that of the `replaced` one.
pub(crate) fn parse_window(
    api::Window { cron, length_ms, time_zone }: api::Window,
    replaced: Option<&Window>,
) -> Result<Window, Problem> {
    let time_zone = time_zone.or_else(|| Some(replaced?.time_zone.clone()));
    let window = Window { cron, length_ms, time_zone: time_zone.unwrap_or_else(|| DEFAULT_TIME_ZONE.to_owned()) };
    longshore_archive::window::check(&window).map_err(|error| Problem::invalid(error.to_string()))?;
    Ok(window)
}

/// Converts a maintenance window to the API's type.
pub(crate) fn describe_window(Window { cron, length_ms, time_zone }: Window) -> api::Window {
    api::Window { cron, length_ms, time_zone: Some(time_zone) }
}

/// Parses the batch size of a rollout: how many tasks it changes at a time.
fn parse_batch(batch: &requests::Batch) -> Result<Batch, Problem> {
    batch.to_string().parse().map_err(|error| Problem::invalid(format!("batch: {error}")))
}

/// Returns a rollout's deadline unchanged, or fails if it is below `MIN_DEADLINE_MS`.
fn check_deadline(deadline_ms: u64) -> Result<u64, Problem> {
    if deadline_ms < MIN_DEADLINE_MS {
        return Err(Problem::invalid("the rollout deadline must be at least 1 s"));
    }
    Ok(deadline_ms)
}

/// Parses a canary, the tasks that a rollout changes first: a number of tasks or a worker selector. An empty text means
/// no canary.
fn parse_canary(text: &str) -> Result<Canary, Problem> {
    if text.trim().is_empty() {
        return Ok(Canary::Off);
    }
    match text.parse().map_err(|error| Problem::invalid(format!("canary: {error}")))? {
        Canary::Selector(selector) => Ok(Canary::Selector(parse_selector(&selector)?.to_string())),
        canary => Ok(canary),
    }
}

/// Returns the canonical form of a selector, which is empty for none.
fn parse_freeze(text: &str) -> Result<String, Problem> {
    Ok(parse_selector(text.trim())?.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_state::UpgradeOptions;

    #[test]
    fn requested_options_override_stored_ones() {
        let stored = UpgradeOptions {
            batch: Batch::Count(3),
            max_failures: 2,
            deadline_ms: 9000,
            min_ready_ms: Some(0),
            auto_rollback: true,
        };
        let request = StartRollout { auto_rollback: Some(false), deadline_ms: Some(5000), ..StartRollout::default() };
        let expected = UpgradeOptions { deadline_ms: 5000, auto_rollback: false, ..stored };
        assert_eq!(parse_given(&request).unwrap().over(stored), expected);
    }

    #[test]
    fn new_hours_keep_the_time_zone() {
        let hours = || api::Window { cron: "0 2 * * *".into(), length_ms: 3_600_000, time_zone: None };
        let first = parse_window(hours(), None).unwrap();
        assert_eq!(first.time_zone, "UTC");
        let replaced = Window { time_zone: "Asia/Tokyo".into(), ..first };
        assert_eq!(parse_window(hours(), Some(&replaced)).unwrap(), replaced);
    }
}
