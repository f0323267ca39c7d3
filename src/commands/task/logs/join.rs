//! The items of the log API, and how the pieces of a long line become one item again.

use crate::output::PartialLines;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::Deserialize;
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// Guards cut long lines into pieces of about 16 KiB. A shorter piece was written because the task fell silent, as at a prompt.
const FULL_PIECE: usize = 16_000;

/// A line of the API.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Item {
    task: String,
    pub(super) node_name: String,
    pub(super) time: String,
    pub(super) run: u32,
    pub(super) stream: String,
    text: String,
    text_base64: Option<String>,
    pub(super) partial: bool,
    pub(super) notice: Option<String>,
    pub(super) detail: String,
    pub(super) bytes: u64,
    /// What the task wrote.
    #[serde(skip)]
    pub(super) content: Vec<u8>,
    /// The API's line, for the fields that are only passed on.
    #[serde(skip)]
    source: Vec<u8>,
}

impl Item {
    pub(super) fn parse(line: &[u8]) -> serde_json::Result<Self> {
        let mut item: Self = serde_json::from_slice(line)?;
        let exact = item.text_base64.take().and_then(|text| BASE64_STANDARD.decode(text).ok());
        item.content = exact.unwrap_or_else(|| std::mem::take(&mut item.text).into_bytes());
        Ok(Self { source: line.to_vec(), ..item })
    }

    pub(super) fn to_json(&self) -> serde_json::Result<Value> {
        let mut fields: Map<String, Value> = serde_json::from_slice(&self.source)?;
        if let Some(time) = fields.get_mut("time") {
            *time = self.time.as_str().into();
        }
        fields.insert("text".into(), String::from_utf8_lossy(&self.content).into());
        match str::from_utf8(&self.content) {
            Ok(_) => fields.shift_remove("text_base64"),
            Err(_) => fields.insert("text_base64".into(), BASE64_STANDARD.encode(&self.content).into()),
        };
        Ok(fields.into())
    }
}

/// Holds pieces back until their line ends.
#[derive(Default)]
pub(super) struct Joiner {
    lines: PartialLines<(String, String)>,
    /// The latest piece of each unfinished line, by task and stream.
    latest: BTreeMap<(String, String), Item>,
}

impl Joiner {
    /// Takes an item, and returns those that can be printed now.
    pub(super) fn push(&mut self, mut item: Item) -> Vec<Item> {
        if item.notice.is_some() || item.stream == "event" {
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
            true => self.lines.push(&key, &item.content),
            false => [self.lines.take(&key), std::mem::take(&mut item.content)].concat(),
        };
        if item.partial && content.is_empty() {
            self.latest.insert(key, item);
            return Vec::new();
        }
        self.latest.remove(&key);
        vec![Item { content, ..item }]
    }

    /// The unfinished lines whose rest is not simply still in transit.
    pub(super) fn prompts(&mut self) -> Vec<Item> {
        self.flush(|held| held.content.len() < FULL_PIECE)
    }

    /// All unfinished lines.
    pub(super) fn rest(&mut self) -> Vec<Item> {
        self.flush(|_| true)
    }

    fn flush(&mut self, select: impl Fn(&Item) -> bool) -> Vec<Item> {
        let keys: Vec<_> = self.latest.iter().filter(|(_, held)| select(held)).map(|(key, _)| key.clone()).collect();
        keys.iter().filter_map(|key| Some(Item { content: self.lines.take(key), ..self.latest.remove(key)? })).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn pieces_are_joined_for_each_task_but_not_over_the_end_of_a_run() {
        let mut joiner = Joiner::default();
        let mut push = |line: Value| -> Vec<Value> {
            let ready = joiner.push(Item::parse(line.to_string().as_bytes()).unwrap());
            ready.iter().map(|item| item.to_json().unwrap()).collect()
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
