//! An event in words, as control nodes put it into the Raft log, and the nodes that an event is about.

use longshore_wire::{NodeId, replay, shorten};
use serde::{Deserialize, Serialize};

/// The caller name (`who`) recorded for events that the cluster itself caused.
pub const CLUSTER_ACTOR: &str = "cluster";
/// The kind of the event with which a control node reports that it has lost audit records.
pub const AUDIT_DROPPED_KIND: &str = "audit.dropped";
/// Longer event texts are truncated. The details are always complete.
const MAX_TEXT_BYTES: usize = 512;
/// An event's text lists this many names, and only counts the rest.
const MAX_LISTED_NAMES: usize = 5;

/// The category of an event. Each has its own partition and size limit, so events only evict their own category.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Category {
    /// Operators' actions.
    Audit,
    /// Leaders, feature levels and rollouts.
    Cluster,
    /// Changes of node membership and state, and problems.
    Nodes,
    /// Changes of task state.
    Tasks,
    /// Events that tasks publish.
    Custom,
    /// Operators' writes of keys and records, and their requests to apps.
    Data,
    /// Aggregated counts that replace the `Data` events of a busy caller.
    Summary,
}

/// An event with its text, but without an id, a time and a caller's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[must_use]
pub struct NewEvent {
    pub(crate) category: Category,
    /// The event's kind, such as `node.lost`.
    pub(crate) kind: String,
    /// A human-readable description.
    pub(crate) text: String,
    /// `,"name":JSON` for each additional field. Stored as text, so that user-supplied numbers keep their precision.
    pub(crate) details: String,
}

/// A node that an event is about, with the name that it had then.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NodeRef {
    pub(crate) id: NodeId,
    pub(crate) name: String,
}

/// Several nodes that an event is about.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NodeList {
    pub(crate) names: Vec<String>,
    /// In the same order. Below feature level 9, events have only the names.
    pub(crate) ids: Option<Vec<NodeId>>,
}

impl NewEvent {
    /// Creates an event with a human-readable text.
    pub fn new(category: Category, kind: &str, text: String) -> Self {
        // Custom events are size-limited as a whole, and their text is not repeated in the details.
        let text = if category == Category::Custom { text } else { shorten(text, MAX_TEXT_BYTES) };
        Self { category, kind: kind.to_owned(), text, details: String::new() }
    }

    /// Creates an audit event for an operator's action.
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

    /// Adds the id and name of the affected node.
    pub fn with_node(self, id: NodeId, name: &str) -> Self {
        self.with("node", id).with("node_name", name)
    }

    /// Adds the names of the affected nodes, both as the field `nodes` and at the end of the text.
    pub fn on_nodes(self, names: &[String]) -> Self {
        let suffix = replay::event_nodes_suffix(&list_names(names));
        Self { text: format!("{}{suffix}", self.text), ..self }.with("nodes", names)
    }

    /// Adds the ids of the nodes that [`Self::on_nodes`] has named, in the same order.
    pub fn with_node_ids(self, ids: &[NodeId]) -> Self {
        self.with("node_ids", ids)
    }

    pub(crate) fn about(self, node: &NodeRef) -> Self {
        self.with_node(node.id, &node.name)
    }

    pub(crate) fn about_all(self, nodes: &NodeList) -> Self {
        self.on_nodes(&nodes.names).with("node_ids", &nodes.ids)
    }

    pub(crate) fn with_text(self, text: String) -> Self {
        Self { details: self.details, ..Self::new(self.category, &self.kind, text) }
    }

    /// The event's kind, such as `node.lost`.
    pub fn kind(&self) -> &str {
        &self.kind
    }

    /// The event's approximate size in memory, in bytes.
    pub const fn size(&self) -> usize {
        size_of::<Self>() + self.kind.len() + self.text.len() + self.details.len()
    }
}

/// Formats the first few names, followed by a count of the rest.
pub fn list_names(names: &[String]) -> String {
    match names.split_at(names.len().min(MAX_LISTED_NAMES)) {
        (first, []) => first.join(", "),
        (first, rest) => format!("{} and {} more", first.join(", "), rest.len()),
    }
}

/// Whether `kind` equals `pattern`, or starts with it and a dot. Both `node` and `node.*` match `node.lost`.
pub fn kind_matches(pattern: &str, kind: &str) -> bool {
    let rest = kind.strip_prefix(pattern.strip_suffix(".*").unwrap_or(pattern));
    pattern == "*" || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}
