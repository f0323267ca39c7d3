//! Apps and their versions. Archives themselves never come here, only their names and manifests.

use crate::flows::Flows;
use crate::flows::record::{App, AppVersion, Wanted};
use crate::flows::tasks::Task;
use crate::outcome::{At, Outcome, Reply};
use longshore_wire::app::{LINKS_FORMAT, MANIFEST_FORMAT, Manifest, check_name};
use longshore_wire::ask::service;
use longshore_wire::level::FIRST;
use longshore_wire::{Code, Digest, Failure};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Of the versions of an app that nothing needs, the newest stay for `flow upgrade --to`: so many, with so many bytes in all,
/// for so long after they were deployed. Each keeps its archive on every control node.
const SPARE_VERSIONS: usize = 10;
const SPARE_BYTES: u64 = 1 << 30;
const SPARE_MS: u64 = 30 * 24 * 3600 * 1000;
/// So many removed apps are remembered.
const REMOVED_APPS: usize = 256;

/// An archive that control nodes hold.
pub(crate) struct Stored {
    pub(crate) digest: Digest,
    pub(crate) size: u64,
}

impl Flows {
    pub(crate) fn install_app(&mut self, at: At, manifest: &Manifest, archive: Stored) -> Outcome {
        check_manifest(manifest)?;
        let Stored { digest, size } = archive;
        let name = &manifest.name;
        let known = self.apps.get(name).map(Arc::as_ref);
        let newest = known.and_then(App::newest);
        if let Some(same) = newest.filter(|newest| newest.digest == digest) {
            return Ok(Reply::Installed { app: name.clone(), version: same.version });
        }
        let version = newest.map_or(1, |newest| newest.version + 1);
        let mut app = known.cloned().unwrap_or_else(|| App { name: name.clone(), versions: Default::default() });
        let manifest = Arc::new(manifest.clone());
        app.versions
            .insert(version, AppVersion { version, manifest, digest, size, installed_ms: at.now_ms, warning: None });
        self.apps.insert(name.clone(), Arc::new(app));
        self.drop_versions(at, name)?;
        Ok(Reply::Installed { app: name.clone(), version })
    }

    pub(crate) fn drop_versions(&mut self, at: At, name: &str) -> Outcome {
        let old = self.old_versions(self.app(name).ok_or_else(|| app_not_found(name))?, at.now_ms);
        if let Some(app) = self.apps.get_mut(name) {
            Arc::make_mut(app).versions.retain(|version, _| !old.contains(version));
        }
        Ok(Reply::Done)
    }

    /// The versions of an app that can be dropped: not the newest, not needed by an instance, a task or a rollback, and not spare.
    pub fn old_versions(&self, app: &App, now_ms: u64) -> Vec<u32> {
        let mut needed = BTreeSet::new();
        for instance in self.instances().filter(|instance| instance.app == app.name) {
            needed.extend(self.tasks_of_instance(&instance.name).map(|task| task.version));
            if instance.wanted != Wanted::Stopped {
                let next = instance.rollout.as_ref().map(|rollout| rollout.to);
                needed.extend([Some(instance.version), instance.previous, next].into_iter().flatten());
            }
        }
        let mut bytes = 0_u64;
        let unneeded = app.versions.values().rev().skip(1).filter(|each| !needed.contains(&each.version));
        let old = unneeded.enumerate().filter(|(newer, each)| {
            bytes = bytes.saturating_add(each.size);
            *newer >= SPARE_VERSIONS || bytes > SPARE_BYTES || now_ms.saturating_sub(each.installed_ms) > SPARE_MS
        });
        old.map(|(_, each)| each.version).collect()
    }

    /// The version of an app that answers a request: the highest one of its instances that names the request, or else the newest.
    /// So a version that was never rolled out, or was rolled back, takes no requests away from a good one.
    pub fn answering(&self, app: &str, request: &str) -> Option<&AppVersion> {
        let app = self.app(app)?;
        let live = self.instances().filter(|each| each.app == app.name && each.wanted != Wanted::Stopped);
        let versions = live.filter_map(|instance| app.versions.get(&instance.version));
        versions
            .filter(|each| each.manifest.requests.contains_key(request))
            .max_by_key(|each| each.version)
            .or(app.newest())
    }

    /// Whether an operator has removed this app. One that is only missing may be newer than a restored snapshot.
    pub fn was_removed(&self, app: &str) -> bool {
        self.app(app).is_none()
            && self.cluster().is_some_and(|cluster| cluster.removed_apps.iter().any(|name| name == app))
    }

    pub(crate) fn remove_app(&mut self, name: &str) -> Outcome {
        if !self.apps.contains_key(name) {
            return Err(app_not_found(name));
        }
        let of_app = || self.instances().filter(|instance| instance.app == name);
        let alive = of_app().filter(|instance| instance.wanted != Wanted::Stopped);
        let alive: Vec<&str> = alive.map(|instance| instance.name.as_str()).collect();
        if !alive.is_empty() {
            let message = format!("the app '{name}' still has instances: {}; stop them first", alive.join(", "));
            return Err(Failure::new(Code::Conflict, message));
        }
        // A worker that is away ends unknown tasks when it returns. Only exclusive ones must be remembered until then.
        let matters = |task: &&Task| task.exclusive || self.node(task.node).is_some_and(|node| !node.is_away());
        if let Some(task) = of_app().flat_map(|instance| self.tasks_of_instance(&instance.name)).find(matters) {
            let (id, node) = (&task.id, self.node_name(task.node));
            let message = format!("task {id} on '{node}' has not ended yet; see `longshore task show {id}`");
            return Err(Failure::new(Code::Conflict, message));
        }
        for instance in of_app().map(|instance| instance.name.clone()).collect::<Vec<_>>() {
            let nodes: Vec<_> = self.tasks_of_instance(&instance).map(|task| task.node).collect();
            nodes.into_iter().for_each(|node| self.remove_task(&instance, node));
            self.instances.remove(&instance);
        }
        if let Some(cluster) = self.cluster.as_mut().map(Arc::make_mut) {
            cluster.removed_apps.insert(0, name.to_owned());
            cluster.removed_apps.truncate(REMOVED_APPS);
        }
        self.apps.remove(name);
        Ok(Reply::Done)
    }

    /// The feature level that a worker needs for the app in this archive.
    pub fn archive_level(&self, digest: Digest) -> u32 {
        let mut versions = self.apps().flat_map(|app| app.versions.values());
        versions.find(|version| version.digest == digest).map_or(FIRST, |version| version.manifest.level())
    }
}

pub(crate) fn app_not_found(name: &str) -> Failure {
    Failure::new(Code::NotFound, format!("no app '{name}'; see `longshore app list`"))
}

/// What the state relies on; files and hashes were checked with the archive.
fn check_manifest(manifest: &Manifest) -> Result<(), Failure> {
    let invalid = |message: String| Failure::new(Code::Invalid, message);
    check_name("app", &manifest.name).map_err(invalid)?;
    if [service::ECHO, service::NODE].contains(&manifest.name.as_str()) {
        let message = format!("'{}' is a built-in service of all workers; give the app another name", manifest.name);
        return Err(invalid(message));
    }
    if ![MANIFEST_FORMAT, LINKS_FORMAT].contains(&manifest.format) {
        let message = format!(
            "app '{}': manifest format {} is unknown here; this release reads up to {LINKS_FORMAT}",
            manifest.name, manifest.format
        );
        return Err(Failure::new(Code::Unsupported, message));
    }
    if manifest.flows.is_empty() && manifest.requests.is_empty() {
        return Err(invalid(format!("app '{}' has neither a flow nor a request", manifest.name)));
    }
    for name in manifest.flows.keys() {
        check_name("flow", name).map_err(invalid)?;
    }
    for name in manifest.requests.keys() {
        check_name("request", name).map_err(invalid)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::tests::{instance, manifest};
    use crate::{On, State};

    #[test]
    fn the_oldest_unneeded_versions_go_first() {
        let mut state = State::default();
        let mut needs_first = instance("i", On::All);
        (needs_first.version, needs_first.previous) = (3, Some(1));
        state.instances.insert("i".into(), Arc::new(needs_first));
        for version in 1..=20_u8 {
            let at = At { index: version.into(), now_ms: 0, room: 0 };
            let archive = Stored { digest: Digest([version; 32]), size: 1 };
            state.install_app(at, &manifest(), archive).unwrap();
        }
        let kept = |state: &State| state.app("greeter").unwrap().versions.keys().copied().collect::<Vec<_>>();
        assert_eq!(kept(&state), [1, 3].into_iter().chain(10..=20).collect::<Vec<_>>());
        let at = At { index: 21, now_ms: 0, room: 0 };
        for digest in [21, 22] {
            state.install_app(at, &manifest(), Stored { digest: Digest([digest; 32]), size: SPARE_BYTES }).unwrap();
        }
        assert_eq!(kept(&state), [1, 3, 21, 22]);
        state.drop_versions(At { now_ms: SPARE_MS + 1, ..at }, "greeter").unwrap();
        assert_eq!(kept(&state), [1, 3, 22]);
    }
}
