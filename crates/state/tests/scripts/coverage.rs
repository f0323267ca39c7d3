//! Prints the warnings that operators get: suspect versions, skipped workers and stranded instances.

use super::Runner;

impl Runner {
    /// Prints the app versions that have a warning, the workers that each instance skips, and the instances that
    /// drained workers leave without a replacement.
    pub(super) fn show_coverage(&mut self) {
        let state = self.state.clone();
        let versions = state.flows().apps().iter().flat_map(|app| app.versions.values());
        let suspect: Vec<_> = versions.filter_map(|version| Some((version.version, version.warning?))).collect();
        self.print(&format!("suspect versions: {suspect:?}"));
        for instance in state.flows().instances().iter() {
            for (reason, nodes) in state.skipped_workers(instance) {
                let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
                self.print(&format!("{} skips {}: {reason:?}", instance.name, names.join(" ")));
            }
        }
        for worker in state.nodes().workers().filter(|worker| state.is_drained(worker)) {
            for stranded in state.shortages(0).for_worker(worker) {
                self.print(&format!(
                    "{} leaves {} with {}: {}",
                    worker.name, stranded.instance, stranded.remaining, stranded.reason
                ));
            }
        }
    }
}
