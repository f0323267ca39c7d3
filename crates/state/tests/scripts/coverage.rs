//! What operators are warned of: suspect versions, skipped workers, and stranded flows.

use super::Runner;

impl Runner {
    pub(super) fn show_coverage(&mut self) {
        let state = self.state.clone();
        let versions = state.apps().flat_map(|app| app.versions.values());
        let suspect: Vec<_> = versions.filter_map(|each| Some((each.version, each.warning?))).collect();
        self.answer(&format!("suspect versions: {suspect:?}"));
        for instance in state.instances() {
            for (reason, nodes) in state.skipped(instance) {
                let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
                self.answer(&format!("{} skips {}: {reason:?}", instance.name, names.join(" ")));
            }
        }
        for worker in state.workers().filter(|worker| state.is_drained(worker)) {
            for each in state.shortages(0).of(worker) {
                self.answer(&format!(
                    "{} leaves {} with {}: {}",
                    worker.name, each.instance, each.remaining, each.reason
                ));
            }
        }
    }
}
