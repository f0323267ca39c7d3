//! A running task whose `task.json` is unreadable.
//!
//! The task keeps running under a placeholder specification with revision 0. The owner sees that it is still running,
//! and either stops it or resends the real specification, which adopts the process.

use super::{Run, TaskMachine};
use crate::tasks::runtimes::plan::RunPlan;
use longshore_wire::settings::TaskSettings;
use longshore_wire::task::{Ready, RestartPolicy, TaskSpec};
use longshore_wire::{Digest, TaskId};

impl TaskMachine {
    /// Reconstructs a task whose `task.json` is unreadable from its guard's plan. Without a readable plan, the process
    /// is replaced at the owner's next deployment.
    pub(crate) fn orphan(task: &TaskId, plan: Option<&RunPlan>, now: u64) -> Self {
        let variable = |name: &str| {
            let (_, value) = plan?.launch.env.iter().rfind(|(key, _)| key.strip_prefix("LONGSHORE_") == Some(name))?;
            value.to_str()
        };
        let variable_or_empty = |name| variable(name).unwrap_or_default();
        let digest = plan.and_then(|plan| plan.launch.archive_dir().file_name()?.to_str()?.parse().ok());
        let spec = TaskSpec {
            instance: variable_or_empty("INSTANCE").to_owned(),
            app: variable_or_empty("APP").to_owned(),
            flow: variable_or_empty("FLOW").to_owned(),
            version: variable_or_empty("VERSION").parse().unwrap_or_default(),
            args: serde_json::from_slice(variable_or_empty("ARGS").as_bytes()).unwrap_or_default(),
            settings: TaskSettings { restart: RestartPolicy::Never, ready: Ready::Socket, ..TaskSettings::default() },
            ..TaskSpec::empty(task.clone(), digest.unwrap_or(Digest([0; 32])))
        };
        let run = Run { ready: true, ..Run::new(spec.clone(), None, now) };
        // Only the lost file recorded which partitions the process holds, so a partitioned task cannot be adopted.
        let adoptable_revision =
            if variable_or_empty("PARTITIONS").is_empty() { variable_or_empty("LEASE").parse().ok() } else { None };
        let mut machine = Self { adoptable_revision, ..Self::known(spec) };
        machine.process.run = Some(run);
        machine
    }

    /// Replaces the placeholder specification of a task whose `task.json` was lost, if `spec` is the revision that its
    /// process was started with.
    pub(super) fn adopt(&mut self, spec: &TaskSpec) {
        if self.adoptable_revision.take() == Some(spec.revision)
            && let Some(run) = self.run_mut()
        {
            run.spec = spec.clone();
            self.specs.active = spec.clone();
            self.restore_deployment_state();
        }
    }
}
