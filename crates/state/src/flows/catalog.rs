//! Looks up the flows of instances and tasks in the versions of their apps.

use crate::flows::Flows;
use crate::flows::record::{AppVersion, DesiredInstanceState, Instance};
use crate::flows::restore::instance_of;
use crate::flows::tables::{Apps, Instances};
use crate::flows::tasks::Task;
use longshore_wire::data::DataPolicy;
use longshore_wire::schedule::Schedule;
use longshore_wire::settings::TaskSettings;
use longshore_wire::task::{RestartPolicy, TaskStatus};
use longshore_wire::verdict::Lifetime;

/// Looks up what the flows of instances and tasks declare.
#[derive(Clone, Copy)]
pub struct Catalog<'a> {
    pub(super) apps: &'a Apps,
    pub(super) instances: &'a Instances,
}

impl<'a> Catalog<'a> {
    /// The schedule of a task's version.
    pub fn schedule_of(self, task: &Task) -> Option<&'a Schedule> {
        self.apps.flow_of(self.instances.get(&task.instance)?, task.version)?.1.settings.schedule.as_ref()
    }

    /// The settings of the version that a task runs.
    pub fn running_settings(self, task: &Task) -> Option<&'a TaskSettings> {
        Some(&self.apps.flow_of(self.instances.get(&task.instance)?, task.running_version())?.1.settings)
    }

    pub(crate) fn lifetime(self, task: &Task) -> Lifetime {
        let spec = self.instances.get(&task.instance).and_then(|instance| instance.specs.get(&task.running_spec()));
        let long_running = spec.is_some_and(|spec| spec.long_running);
        self.running_settings(task).map_or(Lifetime::Job, |settings| Lifetime::of(settings, long_running))
    }

    pub(crate) fn is_job(self, task: &Task) -> bool {
        let flow =
            self.instances.get(&task.instance).and_then(|instance| self.apps.flow_of(instance, task.running_version()));
        flow.is_some_and(|(_, flow)| flow.settings.restart == RestartPolicy::Never && flow.settings.schedule.is_none())
    }

    /// The data policy of a task's flow; `Keep` if the task has outlived its instance.
    pub(crate) fn task_data_policy(self, task: &Task) -> DataPolicy {
        match self.instances.get(&task.instance).filter(|instance| instance.app == task.app) {
            Some(instance) => {
                let flow =
                    self.apps.flow_of(instance, instance.version).or_else(|| self.apps.flow_of(instance, task.version));
                flow.map(|(_, flow)| flow.data).unwrap_or_default()
            }
            None => DataPolicy::Keep,
        }
    }

    /// The app version that handles a request: the highest version in use by an instance that declares the request, or
    /// else the newest. A version that was never rolled out, or was rolled back, thus never displaces a working one.
    pub fn version_for_request(self, app: &str, request: &str) -> Option<&'a AppVersion> {
        let app = self.apps.get(app)?;
        let live = self
            .instances
            .iter()
            .filter(|instance| instance.app == app.name && instance.desired_state != DesiredInstanceState::Stopped);
        let versions = live.filter_map(|instance| app.versions.get(&instance.version));
        versions
            .filter(|version| version.manifest.requests.contains_key(request))
            .max_by_key(|version| version.version)
            .or(app.newest())
    }

    /// The active instances whose flow declares a secret in any deployed version of their app.
    pub(crate) fn instances_using(self, app: &str, name: &str) -> impl Iterator<Item = &'a Instance> {
        self.instances.active().filter(move |instance| {
            let mut versions = self.apps.get(&instance.app).into_iter().flat_map(|app| app.versions.keys());
            versions.any(|version| self.apps.declares(instance, *version, (app, name)))
        })
    }

    /// Whether a reported task could roll back only to a version that the cluster has, and whose secrets it can replace.
    pub(crate) fn knows_versions(self, name: &str, reported: &[TaskStatus]) -> bool {
        let status = reported.iter().find(|status| instance_of(&status.task) == name);
        let Some((instance, deployment)) = self.instances.get(name).zip(status.and_then(|it| it.deployment.as_ref()))
        else {
            return false;
        };
        deployment
            .last_good_version
            .into_iter()
            .chain([deployment.version])
            .all(|version| self.apps.flow_of(instance, version).is_some())
    }
}

impl Flows {
    pub const fn catalog(&self) -> Catalog<'_> {
        Catalog { apps: &self.apps, instances: &self.instances }
    }
}
