//! Matches events against the nodes that they are about.
//!
//! Workers choose their own names, and a removed worker's name can be used again, so only ids decide what a site sees.

use super::read::Event;
use crate::event::list_names;
use crate::nodes::Nodes;
use crate::nodes::record::Node;
use crate::nodes::selector::Selector;
use longshore_wire::NodeId;
use longshore_wire::replay::event_nodes_suffix;
use longshore_wire::task::NodeState;
use serde::Deserialize;
use serde_json::json;

/// The fields of a problem's event that are the same for all of its sites.
const SHARED_PROBLEM_FIELDS: [&str; 6] = ["problem", "severity", "subject", "name", "instance", "ending"];

impl Event {
    /// Whether the event concerns a node that currently matches the selector. Removed nodes match only by id and name.
    pub fn concerns(&self, selector: &Selector, nodes: &Nodes) -> bool {
        let matches = |node: &Node| selector.matches(node, nodes.node_state(node));
        let matches_removed =
            |id, name: &str| selector.matches(&Node::new(id, name.to_owned()), NodeState::NotConnected);
        let matches_id = |id, name: &str| nodes.node(id).map_or_else(|| matches_removed(id, name), matches);
        if let Some(id) = self.detail("node").and_then(|id| id.parse().ok()) {
            return matches_id(id, self.detail("node_name").unwrap_or_default());
        }
        let names: Vec<String> = self.list("nodes").unwrap_or_default();
        if let Some(ids) = self.node_ids() {
            return ids.into_iter().zip(&names).any(|(id, name)| matches_id(id, name));
        }
        names.iter().any(|name| match nodes.nodes_named(name).next() {
            Some(_) => nodes.nodes_named(name).any(matches),
            None => matches_removed(NodeId::default(), name),
        })
    }

    /// Filters the event for a token that is limited to the nodes matching `selector`. Returns `None` unless the event
    /// has the id of a node that currently matches, and removes all other nodes from it.
    pub fn filter_for_site(mut self, selector: &Selector, nodes: &Nodes) -> Option<Self> {
        let is_at_site = |id| nodes.node(id).is_some_and(|node| node.matches_trusted(selector));
        if let Some(id) = self.detail("node") {
            return is_at_site(id.parse().ok()?).then_some(self);
        }
        let all_names: Vec<String> = self.list("nodes")?;
        // A dismissal has the field `problem` too, but it is an action.
        let action = match self.detail("problem") {
            Some(kind) if self.kind.starts_with("problem.") => self.describe_problem(kind),
            _ => self.text.strip_suffix(&event_nodes_suffix(&list_names(&all_names)))?.to_owned(),
        };
        let (ids, names): (Vec<NodeId>, Vec<String>) =
            self.node_ids()?.into_iter().zip(all_names).filter(|(id, _)| is_at_site(*id)).unzip();
        self.text = format!("{action}{}", event_nodes_suffix(&list_names(&names)));
        if self.details.contains_key("problem") {
            self.details.retain(|field, _| SHARED_PROBLEM_FIELDS.contains(&field.as_str()));
        }
        self.details.insert("nodes".to_owned(), json!(names));
        self.details.insert("node_ids".to_owned(), json!(ids));
        (!ids.is_empty()).then_some(self)
    }

    /// Describes a problem of several sites without its counts and its example, which may be those of another site.
    fn describe_problem(&self, kind: &str) -> String {
        let prefix = match self.detail("ending") {
            Some("recovered") => "resolved: ".to_owned(),
            Some(ending) => format!("closed ({ending}): "),
            None => String::new(),
        };
        let name = self.detail("name").map(|name| format!("{name}: ")).unwrap_or_default();
        format!("{prefix}{name}{}", kind.replace('_', " "))
    }

    /// The ids that belong to the names in `nodes`, in the same order. Earlier releases recorded only the names.
    fn node_ids(&self) -> Option<Vec<NodeId>> {
        self.list("node_ids")?.iter().map(|id| id.parse().ok()).collect()
    }

    /// Returns the detail with this name, if it is a list of strings.
    pub(super) fn list(&self, name: &str) -> Option<Vec<String>> {
        Vec::deserialize(self.details.get(name)?).ok()
    }
}
