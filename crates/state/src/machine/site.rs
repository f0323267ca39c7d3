//! The state as a site token sees it.

use crate::flows::tasks::Task;
use crate::machine::State;
use crate::nodes::Nodes;
use crate::nodes::selector::Selector;
use std::collections::BTreeSet;
use std::sync::Arc;

impl State {
    /// A copy for reading in which only these exist: the nodes that the [trusted selector](Selector::parse_trusted) matches, their
    /// tasks, the instances and apps of those tasks, and apps without flows. So no look-up or error can name anything else.
    ///
    /// Keys, topics and credentials are not filtered: they belong to no node.
    #[must_use]
    pub fn of_site(&self, selector: &Selector) -> Self {
        let mut site = self.clone();
        let Nodes { applied, stamp, cluster, ring, .. } = self.below.below.below.clone();
        site.below.below.below = Nodes { applied, stamp, cluster, ring, ..Nodes::default() };
        (site.instances, site.tasks, site.tasks_by_node) = Default::default();
        let mut apps = BTreeSet::new();
        for node in self.nodes().filter(|node| node.matches_trusted(selector)) {
            site.insert_node(node.clone());
            for task in self.tasks_on(node.id) {
                // The note names the worker that has the data.
                let data_note = task.data_note.as_ref().map(|_| "some of its data is on another worker".to_owned());
                site.insert_task(Task { data_note, ..task.clone() });
                if let Some(instance) = self.instances.get(&task.instance) {
                    site.instances.insert(task.instance.clone(), Arc::clone(instance));
                }
                apps.insert(&task.app);
            }
        }
        // A request runs the app's code on the worker, with access to the app's keys.
        let only_answers = |name: &str| {
            self.app(name).is_some_and(|app| app.versions.values().all(|each| each.manifest.flows.is_empty()))
        };
        let kept = self.apps.iter().filter(|(name, _)| apps.contains(name) || only_answers(name));
        site.apps = kept.map(|(name, app)| (name.clone(), Arc::clone(app))).collect();
        site
    }
}
