//! Which site directory of its app each task uses. A worker evaluates `site_dir` in the same way.

use crate::flows::Flows;
use crate::flows::record::Instance;
use crate::flows::tables::Apps;
use crate::flows::tasks::Task;
use crate::nodes::Nodes;
use crate::nodes::record::Node;
use longshore_wire::NodeId;
use longshore_wire::site_dir::{SiteDigests, SiteDir, SiteDirError, SiteUse};

fn resolve(pattern: &SiteDir, node: &Node) -> Result<String, SiteDirError> {
    pattern.resolve(&node.name, |name| node.label(name).flatten())
}

/// Answers which site directory each worker uses.
#[derive(Clone, Copy)]
pub struct SiteDirs<'a> {
    nodes: &'a Nodes,
    apps: &'a Apps,
}

impl<'a> SiteDirs<'a> {
    /// Returns the site directories of an instance's flow in one version, if that has `site_dir`.
    pub fn digests(self, instance: &Instance, version: u32) -> Option<&'a SiteDigests> {
        self.apps.version_details(&instance.app, version)?.sites.get(&instance.flow)
    }

    /// See [`TaskSpec::site_digest`](longshore_wire::task::TaskSpec::site_digest).
    pub(crate) fn digest(
        self,
        instance: &Instance,
        version: u32,
        worker: NodeId,
        task: Option<&Task>,
    ) -> Option<String> {
        let (app, flow) = self.apps.flow_of(instance, version)?;
        let (pattern, node) = flow.settings.site_pattern().zip(self.nodes.node(worker))?;
        // Until its wave, the task has the files of its previous labels.
        let labels = node.platform.merged(&task.map_or_else(|| node.merged_labels(), |task| task.labels_on(node)), &[]);
        let Ok(dir) = pattern.resolve(&node.name, |name| labels.get(name).flatten()) else {
            // The worker still runs the files of its earlier label, which any version may change.
            return Some(app.digest.to_string());
        };
        let digest = self.digests(instance, version).and_then(|dirs| dirs.get(&dir));
        Some(format!("{dir}:{}", digest.map_or("", String::as_str)))
    }

    /// Evaluates the `site_dir` of one version for some workers.
    pub(crate) fn usage(self, instance: &Instance, version: u32, workers: &[NodeId]) -> SiteUse<'a> {
        let Some((_, flow)) = self.apps.flow_of(instance, version) else { return SiteUse::default() };
        let Some((pattern, dirs)) = flow.settings.site_pattern().zip(self.digests(instance, version)) else {
            return SiteUse::default();
        };
        let nodes = workers.iter().filter_map(|id| self.nodes.node(*id));
        SiteUse::new(&flow.settings, dirs, nodes.map(|node| (node.name.as_str(), resolve(&pattern, node))))
    }
}

impl Flows {
    pub const fn site_dirs(&self) -> SiteDirs<'_> {
        SiteDirs { nodes: self.nodes(), apps: &self.apps }
    }

    /// Whether a task has a site directory with the labels of `old`, and none with those of `new`.
    pub fn labels_lose_site_dir(&self, old: &Node, new: &Node) -> bool {
        let digest = |task: &Task, node: &Node| {
            let instance = self.instances.get(&task.instance)?;
            let pattern = self.apps.flow_of(instance, task.version)?.1.settings.site_pattern()?;
            self.site_dirs().digests(instance, task.version)?.get(&resolve(&pattern, node).ok()?)
        };
        self.tasks
            .on(old.id)
            .any(|task| task.should_run() && digest(task, old).is_some() && digest(task, new).is_none())
    }

    /// Warns of what a change does to the site directories. `self` is the state after the change, in which `workers`
    /// run the version `to`.
    pub fn site_warnings(
        &self,
        instance: &Instance,
        (before, from): (&Self, u32),
        to: u32,
        workers: &[NodeId],
    ) -> Vec<String> {
        let has_task = |worker: &NodeId| before.tasks.at(&instance.name, *worker).is_some();
        let earlier =
            before.site_dirs().usage(instance, from, &Vec::from_iter(workers.iter().copied().filter(has_task)));
        self.site_dirs().usage(instance, to, workers).warnings(&instance.name, &earlier)
    }
}
