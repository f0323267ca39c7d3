//! Turns strict mode on and off. `auth::identity` applies it to each registration.

use crate::event::list_names;
use crate::nodes::Nodes;
use crate::nodes::record::Node;
use crate::outcome::{Outcome, Reply};
use longshore_wire::{Code, Failure};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Nodes {
    /// Whether workers are kept from choosing their names and labels.
    pub fn is_strict(&self) -> bool {
        self.cluster().is_some_and(|cluster| cluster.strict)
    }

    /// Turning strict mode on adopts the configured labels, so that every selector matches the same workers as before.
    /// Turning it off leaves them set.
    pub(crate) fn set_strict(&mut self, strict: bool) -> Outcome {
        if strict == self.is_strict() {
            return Ok(Reply::Done);
        }
        let changed = if strict { self.adopted_workers()? } else { self.released_workers() };
        for worker in changed {
            self.insert_node(worker);
        }
        if let Some(cluster) = &mut self.cluster {
            Arc::make_mut(cluster).strict = strict;
        }
        Ok(Reply::Done)
    }

    /// The records of the workers with configured labels, once the cluster has set those labels.
    fn adopted_workers(&self) -> Result<Vec<Node>, Failure> {
        let duplicates = self.workers().filter(|worker| self.workers_with_same_name(worker).next().is_some());
        let names = BTreeSet::from_iter(duplicates.map(|worker| worker.name.clone()));
        if !names.is_empty() {
            let message = format!(
                "strict mode needs unique names, and several workers are named {}; change node.name, or remove the wrong ones by their short ids in `longshore node list`",
                list_names(&Vec::from_iter(names))
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        let mut adopted = Vec::new();
        for worker in self.workers().filter(|worker| !worker.labels.is_empty()) {
            let merged = worker.labels.with_changes(&worker.set_labels, &[]).map_err(|error| {
                Failure::new(Code::TooLarge, format!("cannot adopt the labels of '{}': {error}", worker.name))
            })?;
            adopted.push(Node {
                set_labels: Arc::new(merged),
                labels: Arc::default(),
                ignored_labels: Arc::clone(&worker.labels),
                ..worker.clone()
            });
        }
        Ok(adopted)
    }

    /// The records of the workers with ignored labels, once those count again.
    fn released_workers(&self) -> Vec<Node> {
        let release = |worker: &Node| Node {
            labels: Arc::clone(&worker.ignored_labels),
            ignored_labels: Arc::default(),
            ..worker.clone()
        };
        self.workers().filter(|worker| !worker.ignored_labels.is_empty()).map(release).collect()
    }
}
