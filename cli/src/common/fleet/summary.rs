//! Summarizes a fan-out request: counts the outcomes, and names the nodes on which it did not succeed.

use super::node_label;
use crate::error::{CliError, Exit};
use crate::output;
use longshore_api::requests::NodeResult;
use longshore_api::{Code, Outcome};
use std::collections::{BTreeMap, HashSet};

/// The maximum number of names in one list.
const MAX_LISTED_NAMES: usize = 20;

/// What became of a request that has not succeeded, in the order of the summary.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum FailureKind {
    /// It took effect, and ended with an error.
    Failed,
    NotDone,
    Unknown,
}

impl FailureKind {
    const fn name(self) -> &'static str {
        match self {
            Self::Failed => "failed",
            Self::NotDone => "not done",
            Self::Unknown => "unknown",
        }
    }
}

/// Collects the final result of each node.
pub(crate) struct Summary {
    /// The plural noun for the targets in messages: "workers" or "nodes".
    noun: &'static str,
    /// The number of targeted nodes.
    total: usize,
    /// The number of nodes on which the request succeeded.
    done: usize,
    /// The ids of the nodes that have responded.
    responded: HashSet<String>,
    /// The names of the failed nodes and the first node's error message, by outcome and error code.
    failures: BTreeMap<(FailureKind, String), (Vec<String>, String)>,
    /// The names of the nodes whose command exited with a non-zero code, by that code.
    names_by_exit_code: BTreeMap<u8, Vec<String>>,
    /// The highest exit code so far, which becomes the CLI's exit code.
    exit_code: u8,
    /// Whether to suggest `--queue` if workers were not connected.
    pub(crate) can_queue: bool,
}

impl Summary {
    /// Creates a summary for a request to `total` workers.
    pub(crate) fn new(total: usize) -> Self {
        Self::with_noun("workers", total)
    }

    pub(crate) fn with_noun(noun: &'static str, total: usize) -> Self {
        Self {
            noun,
            total,
            done: 0,
            responded: HashSet::new(),
            failures: BTreeMap::new(),
            names_by_exit_code: BTreeMap::new(),
            exit_code: 0,
            can_queue: false,
        }
    }

    /// Records a node's final result.
    pub(crate) fn add(&mut self, result: &NodeResult) {
        self.responded.insert(result.node.clone());
        let Some(error) = &result.error else {
            self.done += 1;
            return;
        };
        let outcome = match result.outcome {
            Some(Outcome::Done) => FailureKind::Failed,
            Some(Outcome::NotDone) => FailureKind::NotDone,
            Some(Outcome::Unknown) | None => FailureKind::Unknown,
        };
        self.exit_code = self.exit_code.max(Exit::from(error.code) as u8);
        let group = self.failures.entry((outcome, output::cell(&error.code)));
        group.or_insert_with(|| (Vec::new(), error.detail.clone())).0.push(node_label(result));
    }

    /// Records a node's final result and the exit code of its command.
    pub(crate) fn add_exit(&mut self, result: &NodeResult, code: Option<i32>) {
        self.add(result);
        // A command killed by a signal reports 128 plus the signal number. That is at most 192, so it fits.
        let code = code.map_or(0, |code| u8::try_from(code).unwrap_or(u8::MAX));
        if code != 0 {
            self.exit_code = self.exit_code.max(code);
            self.names_by_exit_code.entry(code).or_default().push(node_label(result));
        }
    }

    pub(crate) fn has_responded(&self, node: &str) -> bool {
        self.responded.contains(node)
    }

    /// Prints the summary, unless the only target succeeded. If the stream ended early, `stop_reason` is set and
    /// `pending` lists the nodes that are known not to have responded.
    ///
    /// # Errors
    /// Fails with the highest exit code unless the request succeeded on every node.
    pub(crate) fn finish(self, stop_reason: Option<&str>, pending: &[String]) -> anyhow::Result<()> {
        for line in self.lines(stop_reason, pending) {
            output::message(&line);
        }
        let exit = if stop_reason.is_some() { self.exit_code.max(Exit::Failed as u8) } else { self.exit_code };
        if exit == 0 { Ok(()) } else { Err(CliError::with_code(exit).into()) }
    }

    /// Formats the summary: the outcome counts, the failures by cause, and the nodes that have not responded.
    fn lines(&self, stop_reason: Option<&str>, pending: &[String]) -> Vec<String> {
        let mut counts = BTreeMap::<FailureKind, usize>::new();
        for ((kind, _), (names, _)) in &self.failures {
            *counts.entry(*kind).or_default() += names.len();
        }
        let responded = self.done + counts.values().sum::<usize>();
        let mut lines = Vec::new();
        if self.total > 1 || responded > 1 {
            let mut parts = vec![format!("{} done", self.done)];
            parts.extend(counts.iter().map(|(kind, count)| format!("{count} {}", kind.name())));
            lines.push(format!("{} {}: {}", self.total.max(responded), self.noun, parts.join(", ")));
            lines.extend(
                self.names_by_exit_code
                    .iter()
                    .map(|(code, names)| format!("exit code {code}: {}", abbreviate_names(names))),
            );
        }
        for ((kind, _), (names, reason)) in &self.failures {
            let outcome = kind.name();
            let example = if names.len() > 1 { "for example: " } else { "" };
            lines.push(format!("{outcome}: {}: {example}{}", abbreviate_names(names), output::sanitize(reason)));
        }
        if self.can_queue && self.failures.contains_key(&(FailureKind::NotDone, output::cell(&Code::NotConnected))) {
            lines.push("to reach workers when they return, repeat this for them with --queue".to_owned());
        }
        if let Some(stop_reason) = stop_reason {
            let names = if pending.is_empty() { String::new() } else { format!(": {}", abbreviate_names(pending)) };
            let count = self.total.saturating_sub(responded);
            lines.push(format!("{stop_reason}; {count} of {} {} had not responded{names}", self.total, self.noun));
        }
        lines
    }
}

/// Joins the first [`MAX_LISTED_NAMES`] names with commas, and appends the number of omitted names.
pub(crate) fn abbreviate_names(names: &[String]) -> String {
    let listed = names.iter().take(MAX_LISTED_NAMES).map(String::as_str).collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(MAX_LISTED_NAMES) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_api::requests::NodeError;

    /// Builds the result of the node `name` for a test.
    fn result(name: &str, outcome: Outcome, error: Option<(Code, &str)>) -> NodeResult {
        let error = error.map(|(code, detail)| NodeError { code, detail: detail.into(), outcome: None });
        NodeResult { node: format!("id-{name}"), node_name: Some(name.into()), outcome: Some(outcome), error }
    }

    #[test]
    fn summary_names_failed_and_pending_workers_with_reasons() {
        let mut summary = Summary::new(6);
        summary.add_exit(&result("a", Outcome::Done, None), Some(0));
        summary.add_exit(&result("b", Outcome::Done, None), Some(3));
        for name in ["c", "d"] {
            let detail = format!("worker '{name}' is not connected");
            summary.add(&result(name, Outcome::NotDone, Some((Code::NotConnected, &detail))));
        }
        summary.add(&result("e", Outcome::Unknown, Some((Code::Timeout, "late"))));
        let expected = [
            "6 workers: 2 done, 2 not done, 1 unknown",
            "exit code 3: b",
            "not done: c, d: for example: worker 'c' is not connected",
            "unknown: e: late",
            "stopped by Ctrl-C; 1 of 6 workers had not responded: f",
        ];
        assert_eq!(summary.lines(Some("stopped by Ctrl-C"), &["f".to_owned()]), expected);
        assert_eq!(summary.exit_code, Exit::Unreachable as u8);
    }

    #[test]
    fn single_successful_worker_prints_no_summary() {
        let mut summary = Summary::new(1);
        summary.add(&result("a", Outcome::Done, None));
        assert!(summary.lines(None, &[]).is_empty());
        assert_eq!(summary.exit_code, 0);
    }
}
