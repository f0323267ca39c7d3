//! The apps by name, and what their versions declare.

use crate::flows::apps::app_not_found;
use crate::flows::instances::fill_args;
use crate::flows::options::{Distribution, InstanceSpec, UpgradeTarget};
use crate::flows::record::{App, AppVersion, DesiredInstanceState, Instance};
use crate::flows::rollout::VersionWarning;
use imbl::OrdMap;
use longshore_wire::app::Flow;
use longshore_wire::data::DataPolicy;
use longshore_wire::resources::Resources;
use longshore_wire::secret::split_declared;
use longshore_wire::version::{VersionDetails, left_behind_warning};
use longshore_wire::{Code, Digest, Failure};
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A clone is cheap, and is unaffected by later changes.
#[derive(Debug, Clone, Default)]
pub struct Apps {
    pub(crate) by_name: OrdMap<String, Arc<App>>,
}

impl Apps {
    /// Iterates over all apps in name order.
    pub fn iter(&self) -> impl Iterator<Item = &App> {
        self.by_name.values().map(Arc::as_ref)
    }

    pub fn get(&self, name: &str) -> Option<&App> {
        self.by_name.get(name).map(Arc::as_ref)
    }

    /// The digest and size in bytes of every archive that an app version refers to.
    pub fn blobs(&self) -> BTreeMap<Digest, u64> {
        self.iter().flat_map(|app| app.versions.values()).map(|version| (version.digest, version.size)).collect()
    }

    /// The app whose newest archive is the largest, with that size in bytes.
    pub fn largest(&self) -> Option<(&str, u64)> {
        self.iter().filter_map(|app| Some((app.name.as_str(), app.newest()?.size))).max_by_key(|(_, size)| *size)
    }

    pub fn version_details(&self, app: &str, version: u32) -> Option<&VersionDetails> {
        Some(&self.get(app)?.versions.get(&version)?.details)
    }

    /// Warns of the data that an instance mounts in the version `from`, but not in `to`.
    pub(crate) fn left_behind_warning(&self, instance: &Instance, from: u32, to: u32) -> Option<String> {
        let mounts = |version| self.version_details(&instance.app, version)?.mounts.get(&instance.flow);
        left_behind_warning(&instance.name, mounts(from)?, mounts(to)?)
    }

    /// Whether this version of an instance's flow has `adopt`.
    pub(crate) fn adopts_project(&self, instance: &Instance, version: u32) -> bool {
        self.flow_of(instance, version).is_some_and(|(_, flow)| flow.settings.adopt.is_some())
    }

    /// Looks up an app version and the instance's flow in it.
    pub(crate) fn flow_of(&self, instance: &Instance, version: u32) -> Option<(&AppVersion, &Flow)> {
        let app = self.get(&instance.app)?.versions.get(&version)?;
        Some((app, app.manifest.flows.get(&instance.flow)?))
    }

    /// Looks up the instance's flow in an app version. Fails with `NotFound` if either is missing.
    pub(crate) fn find_flow(&self, instance: &Instance, version: u32) -> Result<&Flow, Failure> {
        let Instance { app, flow, .. } = instance;
        let message =
            || format!("the app '{app}' has no version {version} with a flow '{flow}'; see `longshore app show {app}`");
        Ok(self.flow_of(instance, version).ok_or_else(|| Failure::new(Code::NotFound, message()))?.1)
    }

    /// The arguments of an instance, with defaults filled in.
    pub fn args_of(&self, instance: &Instance) -> BTreeMap<String, Value> {
        let flow = self.flow_of(instance, instance.version);
        flow.map_or_else(|| instance.args.clone(), |(_, flow)| fill_args(&instance.args, flow))
    }

    /// The data policy (`data` in app.toml) of an instance's flow, which says how its tasks' data directories are
    /// treated.
    pub fn data_policy(&self, instance: &Instance) -> DataPolicy {
        self.flow_of(instance, instance.version).map(|(_, flow)| flow.data).unwrap_or_default()
    }

    /// Rejects an upgrade that adds or removes `data = "pinned"` for exclusive tasks, because whether they use leases
    /// was fixed when the instance started.
    pub(crate) fn check_policy_change(
        &self,
        instance: &Instance,
        on: Distribution,
        flow: &Flow,
    ) -> Result<(), Failure> {
        let was_pinned = self.data_policy(instance) == DataPolicy::Pinned;
        let is_pinned = flow.data == DataPolicy::Pinned;
        if was_pinned == is_pinned || (instance.on == Distribution::All && on == Distribution::All) {
            return Ok(());
        }
        let name = &instance.name;
        let message = format!(
            "an upgrade cannot add or remove data = \"pinned\"; stop '{name}' and start it again, which keeps its data"
        );
        Err(Failure::new(Code::Conflict, message))
    }

    pub(crate) fn requested_version(&self, spec: &InstanceSpec) -> Result<&AppVersion, Failure> {
        let app = self.get(&spec.app).ok_or_else(|| app_not_found(&spec.app))?;
        let missing =
            || format!("the app '{0}' does not have the requested version; see `longshore app show {0}`", spec.app);
        let version = spec.version.map_or(app.newest(), |version| app.versions.get(&version));
        version.ok_or_else(|| Failure::new(Code::NotFound, missing()))
    }

    /// The `schedule.overdue` of an instance that is not stopped.
    pub fn overdue_limit_ms(&self, instance: &Instance) -> Option<u64> {
        if instance.desired_state == DesiredInstanceState::Stopped {
            return None;
        }
        self.flow_of(instance, instance.version)?.1.settings.schedule.as_ref()?.overdue_ms
    }

    /// What the instance's flow reserves in one version of its app.
    pub fn declared_reservation(&self, instance: &Instance, version: u32) -> Resources {
        self.flow_of(instance, version).map(|(_, flow)| flow.reserve).unwrap_or_default()
    }

    /// The warning on an instance's current version, if any.
    pub fn version_warning(&self, instance: &Instance) -> Option<VersionWarning> {
        self.flow_of(instance, instance.version)?.0.warning
    }

    /// The secrets that the instance's flow declares in this app version, as `NAME` or `APP/NAME`.
    pub(crate) fn declared_secrets(
        &self,
        instance: &Instance,
        version: u32,
    ) -> impl Iterator<Item = &String> + use<'_> {
        self.flow_of(instance, version).into_iter().flat_map(|(_, flow)| &flow.secrets)
    }

    /// Whether the instance's flow declares the secret `(app, name)` in this app version.
    pub(crate) fn declares(&self, instance: &Instance, version: u32, secret: (&str, &str)) -> bool {
        self.declared_secrets(instance, version).any(|declared| split_declared(&instance.app, declared) == secret)
    }

    /// Resolves an upgrade target to an app version; `None` if there is no version to roll back to.
    pub fn resolve_version(&self, instance: &Instance, target: UpgradeTarget) -> Option<u32> {
        match target {
            UpgradeTarget::Version(version) => Some(version),
            UpgradeTarget::Newest => self.get(&instance.app).and_then(App::newest).map(|newest| newest.version),
            UpgradeTarget::Previous if instance.rolls_back_secrets() => Some(instance.version),
            UpgradeTarget::Previous => instance.rollback_spec().map(|number| instance.specification(number).version),
        }
    }
}
