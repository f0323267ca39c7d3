//! Finds the tasks that lack the newest value of a secret.

use crate::api::views::changes;
use longshore_state::{SecretName, State};
use longshore_wire::NodeId;
use std::collections::{BTreeSet, HashMap};

/// The tasks that lack the newest value of one entry of a secret.
#[derive(Debug, Default)]
pub(super) struct Outdated {
    /// The number of tasks that lack the newest value.
    pub(super) tasks: usize,
    /// The instances from which a rollback withdrew the value.
    pub(super) withdrawn_from: BTreeSet<String>,
}

/// The tasks that lack the newest value of each secret, keyed by the text form of its `SecretName`. It is built in one
/// pass, because there may be an entry for each task.
#[derive(Debug)]
pub(super) struct OutdatedIndex(HashMap<String, Outdated>);

impl OutdatedIndex {
    pub(super) fn new(state: &State) -> Self {
        let mut entries = HashMap::<String, Outdated>::new();
        for task in state.flows().tasks().iter() {
            for outdated in state.flows().resolver().outdated_secrets(task) {
                let entry = entries.entry(outdated.newest.to_string()).or_default();
                entry.tasks += 1;
                if outdated.is_withdrawn {
                    entry.withdrawn_from.insert(task.instance.clone());
                }
            }
        }
        Self(entries)
    }

    pub(super) fn get(&self, secret: &SecretName) -> Option<&Outdated> {
        self.0.get(&secret.to_string())
    }
}

/// Returns the names of the workers that take no changes now, and on which a task lacks the newest value of a secret.
pub(super) fn unreached_workers(state: &State, secret: &SecretName) -> Vec<String> {
    let is_outdated = |worker: &NodeId| {
        let mut outdated =
            state.flows().tasks().on(*worker).flat_map(|task| state.flows().resolver().outdated_secrets(task));
        outdated.any(|outdated| outdated.newest.app == secret.app && outdated.newest.name == secret.name)
    };
    let unreached = state.nodes().workers().filter(|worker| !worker.takes_changes()).map(|worker| worker.id);
    changes::sorted_names(state, unreached.filter(is_outdated))
}
