//! Filters the state for site tokens.

use crate::flows::tables::Tasks;
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::nodes::Nodes;
use crate::nodes::selector::Selector;
use std::collections::BTreeSet;
use std::sync::Arc;

impl State {
    /// A read-only copy that contains only the nodes that the [trusted selector](Selector::parse_trusted) matches,
    /// their tasks, the instances and apps of those tasks, and apps without flows. No lookup or error can reveal
    /// anything else.
    ///
    /// Keys, topics and credentials are not filtered, because they do not belong to a node. Readers of the queue must
    /// skip the targets whose node is missing.
    #[must_use]
    pub fn filter_for_site(&self, selector: &Selector) -> Self {
        let mut site = self.clone();
        let Nodes { applied, last_revision: stamp, cluster, ring, .. } = self.flows.auth.nodes.clone();
        site.flows.auth.nodes = Nodes { applied, last_revision: stamp, cluster, ring, ..Nodes::default() };
        site.flows.instances.by_name.clear();
        site.flows.tasks = Tasks::default();
        site.flows.vacancies.by_worker.clear();
        site.outboxes.by_node.clear();
        site.incidents.by_key.clear();
        site.problems.cases.clear();
        let mut apps = BTreeSet::new();
        for node in self.nodes().iter().filter(|node| node.matches_trusted(selector)) {
            site.nodes_mut().insert_node(node.clone());
            site.outboxes
                .by_node
                .extend(self.outboxes.by_node.get(&node.id).map(|outbox| (node.id, Arc::clone(outbox))));
            for task in self.flows.tasks.on(node.id) {
                // The original note names the worker that has the data, which may be outside the site.
                let data_note = task.data_note.as_ref().map(|_| "some of its data is on another worker".to_owned());
                site.flows.tasks.insert(Task { data_note, ..task.clone() });
                if let Some(instance) = self.flows.instances.by_name.get(&task.instance) {
                    site.flows
                        .instances
                        .by_name
                        .entry(task.instance.clone())
                        .or_insert_with(|| instance.without_removed_losses());
                }
                apps.insert(&task.app);
            }
        }
        // Other apps are hidden, because a request runs the app's code on the worker with access to the app's keys.
        let has_no_flows = |name: &str| {
            self.flows
                .apps
                .get(name)
                .is_some_and(|app| app.versions.values().all(|version| version.manifest.flows.is_empty()))
        };
        let visible = self.flows.apps.by_name.iter().filter(|(name, _)| apps.contains(name) || has_no_flows(name));
        site.flows.apps.by_name = visible.map(|(name, app)| (name.clone(), Arc::clone(app))).collect();
        site
    }
}
