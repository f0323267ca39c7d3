//! An event before it has an id. Stored in the Raft log.

use longshore_wire::{NodeId, legacy, shorten};
use serde::{Deserialize, Serialize};
use std::time::{Duration, UNIX_EPOCH};

/// The `who` of what no caller has asked for.
pub const CLUSTER: &str = "cluster";
/// Most bytes of an event's text. The details are complete.
const MAX_TEXT: usize = 512;
/// Names that a text lists before it only counts them.
const MAX_LISTED: usize = 5;

/// Each category has a partition with its own size limit, so events evict only their own category.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Category {
    /// Operators' actions.
    Audit,
    /// Leaders, feature levels and rollouts.
    Cluster,
    /// Nodes.
    Nodes,
    /// Tasks.
    Tasks,
    /// What tasks send.
    Custom,
    /// Operators' writes of keys and records, and their requests to apps.
    Data,
    /// Counts of those that a busy caller makes.
    Summary,
}

/// What happened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[must_use]
pub struct NewEvent {
    pub(crate) category: Category,
    pub(crate) kind: String,
    pub(crate) text: String,
    /// `,"name":JSON` for each further field. As text, so that users' numbers stay exact.
    pub(crate) details: String,
}

impl NewEvent {
    /// An event with a sentence for people.
    pub fn new(category: Category, kind: &str, text: String) -> Self {
        // What a task sends is limited as a whole, and its text is not repeated in the details.
        let text = if category == Category::Custom { text } else { shorten(text, MAX_TEXT) };
        Self { category, kind: kind.to_owned(), text, details: String::new() }
    }

    /// An operator's action.
    pub fn action(kind: &str, text: String) -> Self {
        Self::new(Category::Audit, kind, text)
    }

    /// Adds a field, unless it is null.
    pub fn with(mut self, name: &'static str, value: impl Serialize) -> Self {
        if let Some(json) = serde_json::to_string(&value).ok().filter(|json| json != "null") {
            self.details.extend([",\"", name, "\":", &json]);
        }
        self
    }

    /// Names the node that it concerns.
    pub fn with_node(self, id: NodeId, name: &str) -> Self {
        self.with("node", id).with("node_name", name)
    }

    /// Names several nodes, in `nodes` and at the end of the text.
    pub fn on_nodes(self, names: &[String]) -> Self {
        let suffix = legacy::event_nodes_suffix(&list_names(names));
        Self { text: format!("{}{suffix}", self.text), ..self }.with("nodes", names)
    }

    /// Its kind.
    pub fn kind(&self) -> &str {
        &self.kind
    }

    /// Its size in bytes.
    pub const fn size(&self) -> usize {
        size_of::<Self>() + self.kind.len() + self.text.len() + self.details.len()
    }
}

/// The first few names, and the number of the others.
pub fn list_names(names: &[String]) -> String {
    match names.split_at(names.len().min(MAX_LISTED)) {
        (first, []) => first.join(", "),
        (first, rest) => format!("{} and {} more", first.join(", "), rest.len()),
    }
}

/// RFC 3339 with milliseconds.
pub fn format_time(unix_ms: u64) -> String {
    const END_OF_9999: u64 = 253_402_300_799_999;
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(unix_ms.min(END_OF_9999))).to_string()
}
