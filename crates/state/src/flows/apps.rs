//! Apps and their versions. The state stores only digests and manifests, never the archives themselves.

use crate::flows::Flows;
use crate::flows::record::{App, AppVersion, DesiredInstanceState, LastUse};
use crate::flows::tasks::Task;
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::app::{HUGE_FORMAT, MANIFEST_FORMAT, Manifest, check_name};
use longshore_wire::job::handler;
use longshore_wire::version::VersionDetails;
use longshore_wire::{Code, Digest, Failure};
use std::sync::Arc;

/// Maximum number of app names in `Cluster::removed_apps`.
const MAX_REMOVED_APPS: usize = 256;
/// A restore skips at least this many version numbers, in case clocks differ.
const MIN_SKIPPED_VERSIONS: u32 = 100;
/// The seconds of about three years. A wrong clock must not use up the version numbers.
const MAX_SKIPPED_VERSIONS: u32 = 100_000_000;

/// An archive that is stored on the control nodes.
pub(crate) struct StoredArchive {
    pub(crate) digest: Digest,
    /// The archive's size in bytes.
    pub(crate) size: u64,
}

impl Flows {
    /// Adds a new version of an app and prunes unused ones. Redeploying the newest archive creates no version.
    pub(crate) fn install_app(
        &mut self,
        ctx: ApplyContext,
        manifest: &Manifest,
        archive: StoredArchive,
        details: &VersionDetails,
    ) -> Outcome {
        check_manifest(manifest)?;
        let StoredArchive { digest, size } = archive;
        let name = &manifest.name;
        let existing = self.apps.by_name.get(name).map(Arc::as_ref);
        let newest = existing.and_then(App::newest);
        if let Some(same) = newest.filter(|newest| newest.digest == digest) {
            return Ok(Reply::Installed { app: name.clone(), version: same.version });
        }
        let version = newest.map_or(1, |newest| self.version_after(newest));
        let mut app = existing.cloned().unwrap_or_else(|| App { name: name.clone(), versions: Default::default() });
        let manifest = Arc::new(manifest.clone());
        let (installed_ms, details) = (ctx.now_ms, details.clone());
        let last_use = LastUse::Never;
        let installed = AppVersion { version, manifest, digest, size, installed_ms, warning: None, details, last_use };
        app.versions.insert(version, installed);
        self.apps.by_name.insert(name.clone(), Arc::new(app));
        self.drop_versions(ctx, name)?;
        Ok(Reply::Installed { app: name.clone(), version })
    }

    /// The number of an app's next version. After a restore it skips one for each second of lost history, because
    /// workers may still run the versions that were deployed then.
    fn version_after(&self, newest: &AppVersion) -> u32 {
        let lost = self.nodes().lost_history();
        // A restore advances the revisions to the Unix time in microseconds.
        let restored_ms = lost.map_or(0, |lost| lost.revisions.end / 1000);
        if self.nodes().replays_old_rollouts() || newest.installed_ms >= restored_ms {
            return newest.version + 1;
        }
        let lost_seconds = u32::try_from((restored_ms - newest.installed_ms) / 1000).unwrap_or(u32::MAX);
        newest.version.saturating_add(MIN_SKIPPED_VERSIONS + lost_seconds.min(MAX_SKIPPED_VERSIONS))
    }

    /// Removes an app with its stopped instances. Fails while it has active instances, or tasks that must stop first.
    pub(crate) fn remove_app(&mut self, name: &str) -> Outcome {
        if !self.apps.by_name.contains_key(name) {
            return Err(app_not_found(name));
        }
        let app_instances = || self.instances.iter().filter(|instance| instance.app == name);
        let active = app_instances().filter(|instance| instance.desired_state != DesiredInstanceState::Stopped);
        let active: Vec<&str> = active.map(|instance| instance.name.as_str()).collect();
        if !active.is_empty() {
            let message = format!(
                "cannot remove the app '{name}': it still has instances: {}; stop them first",
                active.join(", ")
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        // A disconnected worker stops unknown tasks when it reconnects, so only its exclusive tasks block the removal.
        let blocks_removal =
            |task: &&Task| task.exclusive || self.nodes().node(task.node).is_some_and(|node| !node.is_disconnected());
        if let Some(task) =
            app_instances().flat_map(|instance| self.tasks.of_instance(&instance.name)).find(blocks_removal)
        {
            let id = &task.id;
            let node = self.nodes().node_name(task.node);
            let message = format!("task {id} on '{node}' has not stopped yet; see `longshore task show {id}`");
            return Err(Failure::new(Code::Conflict, message));
        }
        for instance in app_instances().map(|instance| instance.name.clone()).collect::<Vec<_>>() {
            let nodes: Vec<_> = self.tasks.of_instance(&instance).map(|task| task.node).collect();
            for node in nodes {
                self.remove_task(&instance, node);
            }
            self.instances.by_name.remove(&instance);
        }
        if let Some(cluster) = self.nodes_mut().cluster.as_mut().map(Arc::make_mut) {
            cluster.removed_apps.insert(0, name.to_owned());
            cluster.removed_apps.truncate(MAX_REMOVED_APPS);
        }
        self.apps.by_name.remove(name);
        Ok(Reply::Done)
    }
}

pub(crate) fn app_not_found(name: &str) -> Failure {
    Failure::new(Code::NotFound, format!("no app '{name}'; see `longshore app list`"))
}

/// Validates the properties of a manifest that the state relies on. Files and hashes were verified with the archive.
fn check_manifest(manifest: &Manifest) -> Result<(), Failure> {
    let invalid = |message: String| Failure::new(Code::Invalid, message);
    check_name("app", &manifest.name).map_err(invalid)?;
    if [handler::ECHO, handler::NODE].contains(&manifest.name.as_str()) {
        let message =
            format!("'{}' is a built-in request handler on all workers; give the app another name", manifest.name);
        return Err(invalid(message));
    }
    if !(MANIFEST_FORMAT..=HUGE_FORMAT).contains(&manifest.format) {
        let message = format!(
            "app '{}': manifest format {} is not supported; this release reads up to {HUGE_FORMAT}",
            manifest.name, manifest.format
        );
        return Err(Failure::new(Code::Unsupported, message));
    }
    if manifest.flows.is_empty() && manifest.requests.is_empty() {
        return Err(invalid(format!("app '{}' must declare at least one flow or request", manifest.name)));
    }
    for name in manifest.flows.keys() {
        check_name("flow", name).map_err(invalid)?;
    }
    for name in manifest.requests.keys() {
        check_name("request", name).map_err(invalid)?;
    }
    Ok(())
}
