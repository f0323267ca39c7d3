//! Summarizes a fan-out request: counts the outcomes, and names the nodes on which it did not succeed.

use super::name;
use crate::error::{Exit, Failed};
use crate::output;
use longshore_api::Outcome;
use longshore_api::requests::NodeResult;
use std::collections::{BTreeMap, HashSet};

/// The maximum number of names in one list.
const MAX_NAMED: usize = 20;

/// Collects the final result of each node.
pub(super) struct Summary {
    /// The plural noun for the targets in messages: "workers" or "nodes".
    who: &'static str,
    total: usize,
    done: usize,
    /// The ids of the nodes that have responded.
    answered: HashSet<String>,
    /// The names of the failed nodes and the first node's error message, by outcome and error code.
    others: BTreeMap<(&'static str, String), (Vec<String>, String)>,
    /// The names of the nodes whose command exited with a non-zero code, by that code.
    codes: BTreeMap<u8, Vec<String>>,
    exit: u8,
}

impl Summary {
    /// Creates a summary for a request to `total` workers.
    pub(super) fn new(total: usize) -> Self {
        Self::of("workers", total)
    }

    pub(super) fn of(who: &'static str, total: usize) -> Self {
        Self { who, total, done: 0, answered: HashSet::new(), others: BTreeMap::new(), codes: BTreeMap::new(), exit: 0 }
    }

    /// Records a node's final result.
    pub(super) fn add(&mut self, result: &NodeResult) {
        self.answered.insert(result.node.clone());
        let Some(error) = &result.error else {
            self.done += 1;
            return;
        };
        let outcome = match result.outcome {
            Some(Outcome::Done) => "done",
            Some(Outcome::NotDone) => "not done",
            Some(Outcome::Unknown) | None => "unknown",
        };
        self.exit = self.exit.max(Exit::from(error.code) as u8);
        let group = self.others.entry((outcome, output::cell(&error.code)));
        group.or_insert_with(|| (Vec::new(), error.detail.clone())).0.push(name(result));
    }

    /// Records a node's final result and the exit code of its command.
    pub(super) fn add_exit(&mut self, result: &NodeResult, code: Option<i32>) {
        self.add(result);
        // A command killed by a signal reports 128 plus the signal number. That is at most 192, so it fits.
        let code = code.map_or(0, |code| u8::try_from(code).unwrap_or(u8::MAX));
        if code != 0 {
            self.exit = self.exit.max(code);
            self.codes.entry(code).or_default().push(name(result));
        }
    }

    pub(super) fn has(&self, node: &str) -> bool {
        self.answered.contains(node)
    }

    /// Prints the summary, unless the only target succeeded. `why` is set if the stream ended early, and `left` then
    /// lists the nodes that are known not to have responded.
    ///
    /// # Errors
    /// Fails with the highest exit code unless the request succeeded on every node.
    pub(super) fn finish(self, why: Option<&str>, left: &[String]) -> anyhow::Result<()> {
        for line in self.lines(why, left) {
            output::say(&line);
        }
        let exit = if why.is_some() { self.exit.max(Exit::Failed as u8) } else { self.exit };
        if exit == 0 { Ok(()) } else { Err(Failed::with_code(exit).into()) }
    }

    fn lines(&self, why: Option<&str>, left: &[String]) -> Vec<String> {
        let count = |outcome: &str| {
            let groups = self.others.iter().filter(|((group_outcome, _), _)| *group_outcome == outcome);
            groups.map(|(_, (names, _))| names.len()).sum::<usize>()
        };
        let outcomes = ["done", "not done", "unknown"].map(|outcome| (outcome, count(outcome)));
        let answered = self.done + outcomes.iter().map(|(_, count)| count).sum::<usize>();
        let mut lines = Vec::new();
        if self.total > 1 || answered > 1 {
            let mut parts = vec![format!("{} done", self.done)];
            let failed = outcomes.iter().filter(|(_, count)| *count > 0);
            parts.extend(failed.map(|(outcome, count)| match *outcome {
                "done" => format!("{count} failed"),
                outcome => format!("{count} {outcome}"),
            }));
            lines.push(format!("{} {}: {}", self.total.max(answered), self.who, parts.join(", ")));
            lines.extend(self.codes.iter().map(|(code, names)| format!("exit code {code}: {}", some(names))));
        }
        for ((outcome, _), (names, reason)) in &self.others {
            let outcome = if *outcome == "done" { "failed" } else { outcome };
            let example = if names.len() > 1 { "for example: " } else { "" };
            lines.push(format!("{outcome}: {}: {example}{}", some(names), output::plain(reason)));
        }
        if let Some(why) = why {
            let names = if left.is_empty() { String::new() } else { format!(": {}", some(left)) };
            let count = self.total.saturating_sub(answered);
            lines.push(format!("{why}; {count} of {} {} had not responded{names}", self.total, self.who));
        }
        lines
    }
}

/// Joins the first [`MAX_NAMED`] names with commas, and appends the number of omitted names.
pub(crate) fn some(names: &[String]) -> String {
    let shown = names.iter().take(MAX_NAMED).map(String::as_str).collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(MAX_NAMED) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_api::Code;
    use longshore_api::requests::NodeError;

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
        assert_eq!(summary.exit, Exit::Unreachable as u8);
    }

    #[test]
    fn single_successful_worker_prints_no_summary() {
        let mut summary = Summary::new(1);
        summary.add(&result("a", Outcome::Done, None));
        assert!(summary.lines(None, &[]).is_empty());
        assert_eq!(summary.exit, 0);
    }
}
