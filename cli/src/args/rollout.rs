//! Arguments that the commands for rollouts share: rollout options and the maintenance window.

use clap::Args;
use std::time::Duration;

// Headings in the help.
pub(super) const ROLLOUTS: &str = "Rollouts";
const WINDOW: &str = "Maintenance window";

/// The flags that accept the dangers of a change to an instance.
#[derive(Debug, Default, Clone, Copy, Args)]
pub struct ConsentFlags {
    /// Go ahead even if a task would start without its data
    #[arg(long)]
    pub empty: bool,
    /// Go ahead even if data would be deleted
    #[arg(long)]
    pub purge: bool,
    /// Go ahead despite any other danger, such as the return of a change that was rolled back
    #[arg(long)]
    pub force: bool,
}

/// The rollout options that can also be stored with an instance.
#[derive(Debug, Default, Args)]
pub struct StorableFlags {
    /// Tasks per wave, for example 5 or 25% [default: 10%; for a rollback, as in the last upgrade]
    #[arg(long, value_name = "N", help_heading = ROLLOUTS)]
    pub batch: Option<String>,
    /// Stop the rollout when more than this many tasks have failed [default: 0]
    #[arg(long, value_name = "N", help_heading = ROLLOUTS)]
    pub max_failures: Option<u32>,
    /// Consider a task failed if it is not ready within this time, or its download stalls for this long [default: 2m]
    #[arg(long, value_name = "DURATION", value_parser = super::parse_duration, help_heading = ROLLOUTS)]
    pub deadline: Option<Duration>,
    /// Consider a task healthy once it has stayed ready for this long; the deadline does not include it [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = parse_min_ready, help_heading = ROLLOUTS)]
    pub min_ready: Option<Duration>,
    /// Roll back automatically if the rollout fails; the exit code is still 1. A worker on which the change fails
    /// later returns to its last good version
    #[arg(long, help_heading = ROLLOUTS)]
    pub auto_rollback: bool,
    /// Change only the tasks on matching workers, or N tasks, and then wait for `flow promote`
    #[arg(long, value_name = "SELECTOR|N", value_parser = parse_canary, help_heading = ROLLOUTS)]
    pub canary: Option<String>,
    /// Keep the tasks on matching workers at their version and arguments; unless stored, until the next change
    #[arg(long, value_name = "SELECTOR", value_parser = super::parse_selector, help_heading = ROLLOUTS)]
    pub freeze: Option<String>,
}

/// Options that control one rollout. They take precedence over the instance's stored options.
#[derive(Debug, Default, Args)]
// clap does not fill the group of a struct that flattens another one.
#[group(id = "rollout", args = [
    "batch", "max_failures", "deadline", "min_ready", "auto_rollback", "canary", "freeze", "no_auto_rollback",
    "no_canary", "no_freeze", "now", "wait", "detach", "empty", "purge", "force",
])]
pub struct RolloutFlags {
    #[command(flatten)]
    pub storable: StorableFlags,
    #[command(flatten)]
    pub consents: ConsentFlags,
    /// Do not roll back automatically, even if the instance's stored options say so
    #[arg(long, conflicts_with = "auto_rollback", help_heading = ROLLOUTS)]
    pub no_auto_rollback: bool,
    /// Skip the canary of the instance's stored options
    #[arg(long, conflicts_with = "canary", help_heading = ROLLOUTS)]
    pub no_canary: bool,
    /// End the `--freeze` of an earlier command. A `freeze` among the stored options still applies
    #[arg(long, conflicts_with = "freeze", help_heading = ROLLOUTS)]
    pub no_freeze: bool,
    /// Ignore the instance's maintenance window
    #[arg(long, help_heading = ROLLOUTS)]
    pub now: bool,
    /// Show progress until the rollout has finished, or waits for promotion or its window (the default)
    #[arg(long, overrides_with = "detach", help_heading = ROLLOUTS)]
    wait: bool,
    /// Return immediately; use `flow show` to check the progress
    #[arg(long, help_heading = ROLLOUTS)]
    pub detach: bool,
}

/// The command-line arguments that set an instance's maintenance window.
#[derive(Debug, Default, Args)]
pub struct WindowOptions {
    /// Switch tasks to a new specification only in a maintenance window: daily hours such as 02:00-05:00, or a cron
    /// expression such as '0 2 * * SUN' with --window-length
    #[arg(long, value_name = "HOURS|CRON", help_heading = WINDOW)]
    pub window: Option<String>,
    /// How long the window stays open, for example 2h
    #[arg(long, value_name = "DURATION", value_parser = super::parse_duration, requires = "window")]
    #[arg(help_heading = WINDOW)]
    pub window_length: Option<Duration>,
    /// Time zone of the window: a name such as Europe/Berlin, or `local` for each worker's own; an existing window
    /// keeps its zone [default: UTC]
    #[arg(long, value_name = "ZONE", requires = "window", help_heading = WINDOW)]
    pub time_zone: Option<String>,
    /// Use no maintenance window, so that tasks switch at any time
    #[arg(long, conflicts_with_all = ["window", "window_length", "time_zone"], help_heading = WINDOW)]
    pub no_window: bool,
}

/// Parses `min_ready`. Unlike other durations it may be 0, with which a task is healthy as soon as it is ready.
pub fn parse_min_ready(text: &str) -> Result<Duration, String> {
    match longshore_input::parse_duration(text) {
        Ok(Duration::ZERO) => Ok(Duration::ZERO),
        _ => super::parse_duration(text),
    }
}

/// Parses a canary, which is a number of tasks or a selector, and returns its canonical form.
pub fn parse_canary(text: &str) -> Result<String, String> {
    let text = text.trim();
    match text.parse::<u32>() {
        Ok(count @ 1..) => Ok(count.to_string()),
        // Text such as `10%` or `-1` must not be taken for the name of a label.
        _ if text.chars().all(|character| character.is_ascii_digit() || "%-+., ".contains(character)) => {
            Err("expected a number of tasks, at least 1, or a selector such as site=a".to_owned())
        }
        _ => super::parse_selector(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    fn is_accepted(line: &str) -> bool {
        crate::args::Args::try_parse_from(["longshore"].into_iter().chain(line.split(' '))).is_ok()
    }

    #[test]
    fn canary_is_a_positive_count_or_a_selector() {
        assert_eq!([" 02", "site=a"].map(|text| parse_canary(text).unwrap()), ["2", "site=a"]);
        for invalid in ["", "0", "-1", "10%", "1.5", "99999999999", "site=a &&"] {
            assert!(parse_canary(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn rollout_options_of_app_deploy_require_upgrade() {
        for option in
            ["--batch=1", "--min-ready=0s", "--canary=1", "--no-canary", "--auto-rollback", "--now", "--detach"]
        {
            assert!(!is_accepted(&format!("app deploy dir {option}")), "{option}");
            assert!(is_accepted(&format!("app deploy dir --upgrade {option}")), "{option}");
        }
    }

    #[test]
    fn window_or_stored_options_alone_are_a_valid_update() {
        for options in ["--window=@daily --window-length=1h", "--no-window", "--store-options --batch=1"] {
            assert!(is_accepted(&format!("flow update web {options}")), "{options}");
        }
        for options in ["--window-length=1h", "--no-window --time-zone=UTC", "--batch=1"] {
            assert!(!is_accepted(&format!("flow update web {options}")), "{options}");
        }
    }
}
