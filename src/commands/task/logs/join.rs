//! Joins the pieces of a long line into one entry again.

use crate::output::PartialLines;
use longshore_api::logs::LogEntry;
use std::collections::BTreeMap;

/// Guards cut long lines into pieces of about 16 KiB. A shorter piece was written because the task fell silent, as at a prompt.
const FULL_PIECE: usize = 16_000;

/// Holds pieces back until their line ends.
#[derive(Default)]
pub(super) struct Joiner {
    lines: PartialLines<(String, Option<String>)>,
    /// The latest piece of each unfinished line, by task and stream.
    latest: BTreeMap<(String, Option<String>), LogEntry>,
}

impl Joiner {
    /// Takes an item, and returns those that can be printed now.
    pub(super) fn push(&mut self, item: LogEntry) -> Vec<LogEntry> {
        if item.notice.is_some() || item.is_event() {
            // No line continues over the end of a run or a gap.
            let mut ready = self.flush(|held| held.task == item.task);
            if item.notice.is_none() {
                // A line has the time of its end, which keeps the merged output in order.
                ready.iter_mut().for_each(|held| held.time.clone_from(&item.time));
            }
            ready.push(item);
            return ready;
        }
        let key = (item.task.clone(), item.stream.clone());
        let content = match item.partial {
            true => self.lines.push(&key, &item.content()),
            false => [self.lines.take(&key), item.content()].concat(),
        };
        if item.partial && content.is_empty() {
            self.latest.insert(key, item);
            return Vec::new();
        }
        self.latest.remove(&key);
        vec![item.with_content(&content)]
    }

    /// The unfinished lines whose rest is not simply still in transit.
    pub(super) fn prompts(&mut self) -> Vec<LogEntry> {
        self.flush(|held| held.content().len() < FULL_PIECE)
    }

    /// All unfinished lines.
    pub(super) fn rest(&mut self) -> Vec<LogEntry> {
        self.flush(|_| true)
    }

    fn flush(&mut self, select: impl Fn(&LogEntry) -> bool) -> Vec<LogEntry> {
        let keys: Vec<_> = self.latest.iter().filter(|(_, held)| select(held)).map(|(key, _)| key.clone()).collect();
        keys.iter().filter_map(|key| Some(self.latest.remove(key)?.with_content(&self.lines.take(key)))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn pieces_are_joined_for_each_task_but_not_over_the_end_of_a_run() {
        let mut joiner = Joiner::default();
        let mut push = |mut line: Value| -> Vec<Value> {
            (line["node"], line["node_name"]) = ("n".into(), "w".into());
            let mut ready = json!(joiner.push(serde_json::from_value(line).unwrap())).as_array().unwrap().clone();
            ready.iter_mut().for_each(|item| item.as_object_mut().unwrap().retain(|key, _| !key.starts_with("node")));
            ready
        };
        let (prompt, end) = (
            json!({"task": "b", "text": "> ", "partial": true}),
            json!({"task": "b", "stream": "event", "text": "ended"}),
        );
        assert!(push(json!({"task": "a", "text": "S\u{fffd}", "text_base64": "U/w=", "partial": true})).is_empty());
        assert!(push(prompt.clone()).is_empty());
        assert_eq!(push(end.clone()), [prompt, end]);
        let joined = json!({"task": "a", "text": "S\u{fffd}d", "text_base64": "U/xk"});
        assert_eq!(push(json!({"task": "a", "text": "d"})), [joined]);
    }
}
