//! Reassembles a long log line from its chunks.

use crate::output::PartialLines;
use longshore_api::logs::LogEntry;
use std::collections::BTreeMap;

/// Guards split long lines into chunks of about 16 KiB. A shorter chunk means that the task stopped writing, as it does
/// at a prompt.
const FULL_CHUNK_BYTES: usize = 16_000;

/// Buffers chunks until their line is complete.
#[derive(Default)]
pub(super) struct LineAssembler {
    /// The buffered bytes of each incomplete line, by task and stream.
    lines: PartialLines<(String, Option<String>)>,
    /// The latest chunk of each incomplete line, by task and stream.
    latest: BTreeMap<(String, Option<String>), LogEntry>,
}

impl LineAssembler {
    /// Adds an entry, and returns the entries that are ready to be printed.
    pub(super) fn push(&mut self, item: LogEntry) -> Vec<LogEntry> {
        if item.notice.is_some() || item.is_event() {
            // A line never continues across the end of a run or a gap in the log.
            let mut ready = self.flush(|buffered| buffered.task == item.task);
            if item.notice.is_none() {
                // A line is stamped with the time at which it ended, which keeps the merged output in order.
                for entry in &mut ready {
                    entry.time.clone_from(&item.time);
                }
            }
            ready.push(item);
            return ready;
        }
        let key = (item.task.clone(), item.stream.clone());
        let content = if item.partial {
            self.lines.push(&key, &item.content())
        } else {
            [self.lines.take(&key), item.content()].concat()
        };
        if item.partial && content.is_empty() {
            self.latest.insert(key, item);
            return Vec::new();
        }
        self.latest.remove(&key);
        vec![item.with_content(&content)]
    }

    /// Takes the incomplete lines whose last chunk is short. After a full chunk, the rest is probably still in transit.
    pub(super) fn take_prompts(&mut self) -> Vec<LogEntry> {
        self.flush(|buffered| buffered.content().len() < FULL_CHUNK_BYTES)
    }

    /// Takes all incomplete lines.
    pub(super) fn take_all(&mut self) -> Vec<LogEntry> {
        self.flush(|_| true)
    }

    /// Removes and returns the incomplete lines whose latest chunk matches `select`.
    fn flush(&mut self, select: impl Fn(&LogEntry) -> bool) -> Vec<LogEntry> {
        let keys: Vec<_> =
            self.latest.iter().filter(|(_, buffered)| select(buffered)).map(|(key, _)| key.clone()).collect();
        keys.iter().filter_map(|key| Some(self.latest.remove(key)?.with_content(&self.lines.take(key)))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn chunks_are_joined_per_task_but_not_across_runs() {
        let mut joiner = LineAssembler::default();
        let mut push = |mut line: Value| -> Vec<Value> {
            line["node"] = "n".into();
            line["node_name"] = "w".into();
            let mut ready = json!(joiner.push(serde_json::from_value(line).unwrap())).as_array().unwrap().clone();
            for item in &mut ready {
                item.as_object_mut().unwrap().retain(|key, _| !key.starts_with("node"));
            }
            ready
        };
        let prompt = json!({"task": "b", "text": "> ", "partial": true});
        let end = json!({"task": "b", "stream": "event", "text": "ended"});
        assert!(push(json!({"task": "a", "text": "S\u{fffd}", "text_base64": "U/w=", "partial": true})).is_empty());
        assert!(push(prompt.clone()).is_empty());
        assert_eq!(push(end.clone()), [prompt, end]);
        let joined = json!({"task": "a", "text": "S\u{fffd}d", "text_base64": "U/xk"});
        assert_eq!(push(json!({"task": "a", "text": "d"})), [joined]);
    }
}
