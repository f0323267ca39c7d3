//! Determines, in bounded time, whether a `grok` pattern is too slow on a given input.
//!
//! Tremor's matcher backtracks and cannot be interrupted. Most inputs are cleared by a copy of the pattern with a
//! backtracking limit. That limit must assume the worst case, so the remaining inputs are timed in a child process,
//! which can be terminated.

mod trial;

pub(crate) use trial::serve_trials;

use anyhow::{Result, ensure};
use grok::parser::{GrokComponent, grok_split};
use onig::{MatchParam, Regex, SearchOptions};
use rustix::time::{ClockId, clock_gettime};
use std::path::Path;
use std::time::Duration;

/// The maximum input size for a `grok` pattern. It is large enough for a syslog datagram.
const MAX_INPUT_BYTES: usize = 64 << 10;
/// The CPU time budget for the patterns of one `match`. It is shorter than the time after which the matcher gives up,
/// which would be indistinguishable from a mismatch.
pub(super) const MAX_MATCH_TIME: Duration = Duration::from_millis(50);
/// Limits backtracking retries times input length, because each retry may scan the whole input. This takes a few
/// milliseconds at worst.
const FAST_PATH_MAX_STEPS: usize = 1 << 23;
/// If this file exists, Tremor prefers its definitions to the built-in ones.
const SYSTEM_PATTERNS_FILE: &str = "/etc/tremor/grok.patterns";

/// Enforces the input size and CPU time limits for one `grok` pattern.
pub(super) struct GrokLimiter {
    /// The `grok` pattern as it is written in the script.
    rule: String,
    /// Searches the whole input in a single match attempt, because the backtracking limit applies per attempt.
    bounded_regex: Option<Regex>,
}

impl GrokLimiter {
    pub(super) fn new(rule: &str) -> Self {
        let expanded = if Path::new(SYSTEM_PATTERNS_FILE).exists() { None } else { expand(rule) };
        let start = if rule.starts_with('^') && !rule.contains('|') { r"(?:.*\n)*?" } else { "(?m:.*?)" };
        Self {
            rule: rule.to_owned(),
            bounded_regex: expanded.and_then(|regex| Regex::new(&format!("{start}(?:{regex})")).ok()),
        }
    }

    /// Subtracts the pattern's run time from the budget, and fails if the budget is exhausted.
    pub(super) fn check(&self, text: &str, time_budget: &mut Duration) -> Result<()> {
        ensure!(text.len() <= MAX_INPUT_BYTES, "grok||: the input exceeds {MAX_INPUT_BYTES} bytes");
        let start = cpu_time(ClockId::ThreadCPUTime);
        let time = if self.passes_fast_path(text) {
            cpu_time(ClockId::ThreadCPUTime).saturating_sub(start)
        } else {
            trial::measure_match(&self.rule, text, *time_budget)?
        };
        *time_budget = time_budget.saturating_sub(time);
        ensure!(
            !time_budget.is_zero(),
            "grok||: matching takes more than {MAX_MATCH_TIME:?}; anchor the pattern with ^, or use `re` or `dissect`"
        );
        Ok(())
    }

    /// Whether matching finishes within the backtracking limit, so that no child process has to time it.
    fn passes_fast_path(&self, text: &str) -> bool {
        let mut limit = MatchParam::default();
        limit.set_retry_limit_in_match((FAST_PATH_MAX_STEPS / text.len().max(256)) as u32);
        let options = SearchOptions::SEARCH_OPTION_NONE;
        self.bounded_regex
            .as_ref()
            .is_some_and(|bounded_regex| bounded_regex.match_with_param(text, 0, options, None, limit).is_ok())
    }
}

/// Expands a rule into a regular expression. Returns `None` unless it uses only built-in definitions.
fn expand(rule: &str) -> Option<String> {
    let part = |part: GrokComponent<'_>| match part {
        GrokComponent::RegularExpression { string, .. } => Some(string.to_owned()),
        GrokComponent::GrokPattern { name, definition: "", .. } => {
            let (_, definition) = grok::patterns().iter().find(|(known, _)| *known == name)?;
            Some(format!("(?:{})", expand(definition)?))
        }
        _ => None,
    };
    grok_split(rule).map(part).collect()
}

/// Reads a CPU time clock. Limits use CPU time, so that events do not fail just because the machine is busy.
fn cpu_time(clock: ClockId) -> Duration {
    clock_gettime(clock).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_lines_need_no_child_process() {
        let line = r#"10.0.0.1 - - [10/Oct/2026:13:55:36 +0000] "GET /a/b?c=d HTTP/1.1" 200 2326 "-" "curl/8""#;
        for rule in ["%{COMBINEDAPACHELOG}", "%{SYSLOGBASE} %{GREEDYDATA:text}", "^%{WORD:a} %{INT:b}$"] {
            assert!(GrokLimiter::new(rule).passes_fast_path(line), "{rule}");
        }
        assert!(!GrokLimiter::new("%{DATA:a} %{DATA:b} %{DATA:c} %{INT:d}$").passes_fast_path(&"a ".repeat(500)));
    }
}
