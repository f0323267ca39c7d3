//! Decides which versions of an app the cluster retains.

use crate::flows::Flows;
use crate::flows::apps::app_not_found;
use crate::flows::record::{App, AppVersion, LastUse};
use crate::flows::tasks::Task;
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::level::{GATE, LONG_LIFE};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of an app's unused versions, the most recently used of which are retained for `flow upgrade --to`.
/// Each one occupies disk space on every control node.
const MAX_UNUSED_VERSIONS: usize = 10;
/// Maximum total archive size of an app's unused versions.
const MAX_UNUSED_BYTES: u64 = 1 << 30;
/// An unused version is pruned once this much time has passed since its last use, or else since its deployment.
const MAX_UNUSED_AGE_MS: u64 = 30 * 24 * 3600 * 1000;

impl Flows {
    /// Records which versions of an app are in use, and removes the unused ones that exceed the retention limits.
    pub(crate) fn drop_versions(&mut self, ctx: ApplyContext, name: &str) -> Outcome {
        let retained = self.retained_versions(self.apps.get(name).ok_or_else(|| app_not_found(name))?, ctx.now_ms);
        if let Some(app) = self.apps.by_name.get_mut(name) {
            Arc::make_mut(app).versions.retain(|number, version| {
                version.last_use = retained.get(number).copied().unwrap_or_default();
                retained.contains_key(number)
            });
        }
        Ok(Reply::Done)
    }

    /// Whether the command `DropVersions` would change an app.
    pub fn is_retention_due(&self, app: &App, now_ms: u64) -> bool {
        let recorded = app.versions.values().map(|version| (version.version, version.last_use));
        !recorded.eq(self.retained_versions(app, now_ms))
    }

    /// The versions to keep, each with its last use: the newest, those that are needed, and those within the limits.
    fn retained_versions(&self, app: &App, now_ms: u64) -> BTreeMap<u32, LastUse> {
        let needed = self.needed_versions(app);
        let last_use = |version: &AppVersion| match version.last_use {
            _ if self.level() < LONG_LIFE => LastUse::Never,
            _ if needed.contains(&version.version) => LastUse::Now,
            LastUse::Now => LastUse::At(now_ms),
            earlier => earlier,
        };
        let idle_since = |version: &AppVersion| match last_use(version) {
            LastUse::At(time_ms) => time_ms,
            _ => version.installed_ms,
        };
        let mut retained = BTreeMap::from_iter(app.versions.values().map(|it| (it.version, last_use(it))));
        let mut unused = Vec::from_iter(app.versions.values().rev().skip(1).filter(|it| !needed.contains(&it.version)));
        if self.level() >= LONG_LIFE {
            unused.sort_by_key(|version| Reverse(idle_since(version)));
        }
        // However many and large the failed attempts are, the last version that has worked must survive them.
        let last_good = unused.iter().position(|it| it.warning.is_none() && last_use(it) != LastUse::Never);
        let mut bytes = 0_u64;
        for (rank, version) in unused.into_iter().enumerate() {
            bytes = bytes.saturating_add(version.size);
            let is_surplus = (rank >= MAX_UNUSED_VERSIONS || bytes > MAX_UNUSED_BYTES) && last_good != Some(rank);
            let is_old = now_ms.saturating_sub(idle_since(version)) > MAX_UNUSED_AGE_MS;
            if is_surplus || (is_old && !self.nodes().holds_deletions(now_ms)) {
                retained.remove(&version.version);
            }
        }
        retained
    }

    /// The versions that an instance, a task or a rollback needs.
    fn needed_versions(&self, app: &App) -> BTreeSet<u32> {
        let mut needed = BTreeSet::new();
        for instance in self.instances.iter().filter(|instance| instance.app == app.name) {
            needed.extend(self.tasks.of_instance(&instance.name).flat_map(Task::versions));
            if self.is_resumable(instance) {
                needed.extend(self.specs().started(instance).iter().map(|spec| instance.specification(*spec).version));
                let next = instance.rollout.as_ref().map(|rollout| rollout.to);
                needed.extend([Some(instance.version), instance.previous, next].into_iter().flatten());
            }
        }
        if self.level() >= GATE {
            // The last version that declares a service has its rights, also once a later one has removed it.
            let served = needed.iter().filter_map(|version| app.versions.get(version)).flat_map(served_names);
            for name in BTreeSet::from_iter(served) {
                let last = app.versions.values().rfind(|version| served_names(version).any(|other| other == name));
                needed.extend(last.map(|last| last.version));
            }
        }
        needed
    }
}

fn served_names(version: &AppVersion) -> impl Iterator<Item = &String> {
    version.manifest.flows.values().flat_map(|flow| flow.settings.serves.keys())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flows::apps::StoredArchive;
    use crate::flows::rollout::VersionWarning;
    use crate::snapshot::tests::{instance, manifest};
    use crate::{Command, Distribution, State};
    use longshore_wire::Digest;
    use longshore_wire::version::VersionDetails;

    #[test]
    fn oldest_unused_versions_are_pruned_first() {
        let mut state = State::default();
        let mut needs_first = instance("i", Distribution::All);
        needs_first.version = 3;
        needs_first.previous = Some(1);
        state.flows.instances.by_name.insert("i".into(), Arc::new(needs_first));
        for version in 1..=20_u8 {
            let ctx = ApplyContext { index: version.into(), now_ms: 0, reply_budget: 0 };
            let archive = StoredArchive { digest: Digest([version; 32]), size: 1 };
            state.flows.install_app(ctx, &manifest(), archive, &VersionDetails::default()).unwrap();
        }
        let versions =
            |state: &State| state.flows.apps.get("greeter").unwrap().versions.keys().copied().collect::<Vec<_>>();
        assert_eq!(versions(&state), [1, 3].into_iter().chain(10..=20).collect::<Vec<_>>());
        let ctx = ApplyContext { index: 21, now_ms: 0, reply_budget: 0 };
        for digest in [21, 22] {
            state
                .flows
                .install_app(
                    ctx,
                    &manifest(),
                    StoredArchive { digest: Digest([digest; 32]), size: MAX_UNUSED_BYTES },
                    &VersionDetails::default(),
                )
                .unwrap();
        }
        assert_eq!(versions(&state), [1, 3, 21, 22]);
        state.flows.drop_versions(ApplyContext { now_ms: MAX_UNUSED_AGE_MS + 1, ..ctx }, "greeter").unwrap();
        assert_eq!(versions(&state), [1, 3, 22]);
    }

    #[test]
    fn a_version_ages_from_its_last_use_and_survives_large_failed_ones() {
        const DAY_MS: u64 = 24 * 3600 * 1000;
        let mut state = State::default();
        let ctx = |day: u64| ApplyContext { index: day + 1, now_ms: day * DAY_MS, reply_budget: 0 };
        let init = Command::InitCluster { cluster_id: Default::default(), name: "c".into(), verifiers: vec![] };
        state.execute(ctx(0), &init).unwrap();
        Arc::make_mut(state.nodes_mut().cluster.as_mut().unwrap()).level = LONG_LIFE;
        let flows = &mut state.flows;
        for version in 1..=15_u8 {
            let ctx = ctx(if version == 1 { 0 } else { 40 });
            let archive = StoredArchive { digest: Digest([version; 32]), size: 2 * MAX_UNUSED_BYTES };
            flows.install_app(ctx, &manifest(), archive, &VersionDetails::default()).unwrap();
            let mut running = instance("i", Distribution::All);
            (running.version, running.previous) = (version.into(), Some(u32::from(version) - 1));
            flows.instances.by_name.insert("i".into(), Arc::new(running));
            if version > 1 {
                let app = Arc::make_mut(flows.apps.by_name.get_mut("greeter").unwrap());
                app.versions.get_mut(&version.into()).unwrap().warning = Some(VersionWarning::UpgradeFailed);
            }
            assert!(flows.is_retention_due(flows.apps.get("greeter").unwrap(), ctx.now_ms));
            flows.drop_versions(ctx, "greeter").unwrap();
            assert!(!flows.is_retention_due(flows.apps.get("greeter").unwrap(), ctx.now_ms));
        }
        for (day, expected) in [(70, vec![1, 14, 15]), (71, vec![14, 15])] {
            flows.drop_versions(ctx(day), "greeter").unwrap();
            assert_eq!(Vec::from_iter(flows.apps.get("greeter").unwrap().versions.keys().copied()), expected);
        }
    }
}
