//! Turns strict mode on and off. `identity` applies it to each registration.

use crate::auth::Auth;
use crate::event::list_names;
use crate::nodes::record::Node;
use crate::outcome::{Outcome, Reply};
use longshore_wire::{Code, Failure};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Auth {
    /// Turning strict mode on adopts the configured labels, so that every selector matches the same workers as before.
    /// Turning it off leaves them set.
    pub(crate) fn set_strict(&mut self, strict: bool) -> Outcome {
        if strict == self.nodes.is_strict() {
            return Ok(Reply::Done);
        }
        let adopted = if strict { self.adopted_workers()? } else { Vec::new() };
        if let Some(cluster) = &mut self.nodes.cluster {
            Arc::make_mut(cluster).strict = strict;
        }
        for worker in if strict { adopted } else { self.released_workers() } {
            self.nodes.insert_node(worker);
        }
        Ok(Reply::Done)
    }

    /// The records of the workers with configured labels, once the cluster has set those labels.
    fn adopted_workers(&self) -> Result<Vec<Node>, Failure> {
        let duplicates =
            self.nodes.workers().filter(|worker| self.nodes.workers_with_same_name(worker).next().is_some());
        let names = BTreeSet::from_iter(duplicates.map(|worker| worker.name.clone()));
        if !names.is_empty() {
            let message = format!(
                "strict mode needs unique names, and several workers are named {}; change node.name, or remove the wrong ones by their short ids in `longshore node list`",
                list_names(&Vec::from_iter(names))
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        let mut adopted = Vec::new();
        for worker in self.nodes.workers().filter(|worker| !worker.labels.is_empty()) {
            let merged = worker.labels.with_changes(&worker.set_labels, &[]).map_err(|error| {
                Failure::new(Code::TooLarge, format!("cannot adopt the labels of '{}': {error}", worker.name))
            })?;
            adopted.push(Node {
                set_labels: Arc::new(merged),
                labels: Arc::default(),
                ignored_labels: Some(Arc::clone(worker.ignored_labels.as_ref().unwrap_or(&worker.labels)))
                    .filter(|it| !it.is_empty()),
                ..worker.clone()
            });
        }
        Ok(adopted)
    }

    /// The records of the workers that describe themselves again, once their ignored labels count.
    fn released_workers(&self) -> Vec<Node> {
        let release = |worker: &Node| {
            Some(Node { labels: worker.ignored_labels.clone()?, ignored_labels: None, ..worker.clone() })
        };
        self.nodes.workers().filter(|worker| self.describes_itself(&worker.credential)).filter_map(release).collect()
    }
}
