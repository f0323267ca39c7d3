//! The specifications and deployments that workers are sent.

use crate::flows::Flows;
use crate::flows::catalog::Catalog;
use crate::flows::deployments::SwitchPolicy;
use crate::flows::instances::fill_args;
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::secrets::SecretResolver;
use crate::flows::sites::SiteDirs;
use crate::flows::tables::{Apps, Instances, Tasks};
use crate::flows::tasks::Task;
use crate::nodes::Nodes;
use longshore_wire::NodeId;
use longshore_wire::Runtime;
use longshore_wire::data::{DataPolicy, DataSpec};
use longshore_wire::deployment::{Deployment, NO_SECRET_VALUE};
use longshore_wire::level::ADOPTION_WAVES;
use longshore_wire::settings::TaskSettings;
use longshore_wire::task::TaskSpec;

/// Builds what a worker is sent about each of its tasks.
#[derive(Clone, Copy)]
pub struct Deployments<'a> {
    nodes: &'a Nodes,
    apps: &'a Apps,
    instances: &'a Instances,
    tasks: &'a Tasks,
    catalog: Catalog<'a>,
    site_dirs: SiteDirs<'a>,
    resolver: SecretResolver<'a>,
}

impl Deployments<'_> {
    /// Builds the specification that a worker needs to run a task; `None` if the task must stop.
    pub fn spec(self, task: &Task) -> Option<TaskSpec> {
        if !task.should_run() {
            return None;
        }
        let instance = self.instances.get(&task.instance)?;
        let (app, flow) = self.apps.flow_of(instance, task.version)?;
        let spec = instance.specification(task.spec());
        // A version that may still be rolled back must not make the data disposable.
        let policy = if flow.data == DataPolicy::Scratch { self.apps.data_policy(instance) } else { flow.data };
        let data_from = self.catalog.data_source(instance, task.version).map(str::to_owned);
        Some(TaskSpec {
            task: task.id.clone(),
            revision: task.revision,
            update: task.update,
            instance: instance.name.clone(),
            app: instance.app.clone(),
            version: task.version,
            digest: app.digest,
            flow: instance.flow.clone(),
            runtime: app.manifest.runtime_of(flow).clone(),
            settings: TaskSettings { data_from, ..flow.settings.clone() },
            args: fill_args(&spec.args, flow),
            run_request: task.runs.request,
            secrets: self.resolver.task_secrets(task),
            data: DataSpec {
                policy,
                chosen_revision: spec.chosen_revision,
                app_removed: self.nodes.last_removal(&instance.app),
                group: if task.is_regrouped { Default::default() } else { task.group.clone() },
                previous_group: task.previous_group.clone(),
            },
            paused: instance.desired_state == DesiredInstanceState::Paused,
            exclusive: task.leased,
            partitions: task.partitions.clone(),
            topic: instance.topic.clone(),
            long_running: spec.long_running,
            was_long_running: spec.was_long_running,
            restarts: spec.restarts,
            site_digest: self.site_dirs.digest(instance, task.version, task.node, Some(task)),
            labels: self.resolver.task_labels(task),
        })
    }

    /// Builds the deployment for a worker at feature level 9; `None` if the task must stop.
    pub fn of(self, task: &Task) -> Option<Deployment> {
        let instance = self.instances.get(&task.instance)?;
        let secrets = self.resolver.listed_secrets(task);
        let spec_of = |task: &Task| {
            let declared = self.apps.declared_secrets(instance, task.version);
            let versions = declared.map(|name| (name.clone(), secrets.get(name).copied().unwrap_or(NO_SECRET_VALUE)));
            Some(TaskSpec { secrets: versions.collect(), ..self.spec(task)? })
        };
        let fallback = |number| {
            let mut earlier = task.clone();
            earlier.set_spec(instance, number);
            spec_of(&earlier)
        };
        let SwitchPolicy { wave_wait, uses_window, trial } = task.switch_policy();
        let spec = spec_of(task)?;
        // After a restore, a new task may find its project running.
        let is_restart = match &task.deployment {
            Some(record) => record.restart_revision > record.attempt,
            None => task.revision > task.oldest_revision,
        };
        Some(Deployment {
            fallbacks: task.fallback_specs(instance).filter_map(fallback).collect(),
            attempt: task.attempt(),
            restart_revision: task.deployment.as_ref().map_or(task.revision, |record| record.restart_revision),
            keeps_containers: spec.runtime == Runtime::Compose && !is_restart,
            spec,
            secrets,
            wave_wait,
            holds_adoption: self.holds_adoption(instance, task),
            window: if uses_window { instance.window.clone() } else { None },
            trial,
            min_ready_ms: self.instances.min_ready_ms(task),
            secrets_fit_previous_labels: self.resolver.secrets_fit_previous_labels(task),
        })
    }

    /// Whether a task's latest revision has yet to reach its worker, and nothing is known to prevent that.
    pub(crate) fn is_on_its_way(self, task: &Task) -> bool {
        task.current_status().is_none() && task.start_error.is_none() && self.resolver.secret_error(task).is_none()
    }

    /// The longest stop timeout among a worker's tasks, in milliseconds.
    pub fn longest_stop_timeout(self, worker: NodeId) -> Option<u64> {
        let timeout = |task: &Task| {
            self.apps.flow_of(self.instances.get(&task.instance)?, task.running_version())?.1.settings.stop_timeout_ms
        };
        self.tasks.desired_on(worker).filter_map(timeout).max()
    }

    /// See [`Deployment::holds_adoption`](longshore_wire::deployment::Deployment::holds_adoption).
    fn holds_adoption(self, instance: &Instance, task: &Task) -> bool {
        self.nodes.level() >= ADOPTION_WAVES
            && self.apps.adopts_project(instance, task.version)
            && !task.has_switch_policy_for_adoption()
    }
}

impl Flows {
    pub const fn deployments(&self) -> Deployments<'_> {
        Deployments {
            nodes: self.nodes(),
            apps: &self.apps,
            instances: &self.instances,
            tasks: &self.tasks,
            catalog: self.catalog(),
            site_dirs: self.site_dirs(),
            resolver: self.resolver(),
        }
    }
}
