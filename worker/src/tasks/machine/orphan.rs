//! A running task whose `task.json` is unreadable.
//!
//! It keeps running under a placeholder specification with revision 0. The owner sees that it has not ended, and either stops
//! it or sends the real specification, which takes the process over.

use super::{Machine, Run};
use crate::tasks::guard::Plan;
use longshore_wire::settings::TaskSettings;
use longshore_wire::task::{Ready, RestartPolicy, TaskSpec};
use longshore_wire::{Digest, TaskId};

impl Machine {
    /// The task that a guard runs. Without a readable plan its process is replaced at the owner's next order.
    pub(in crate::tasks) fn orphan(task: &TaskId, plan: Option<&Plan>, now: u64) -> Self {
        let variable = |name: &str| {
            let (_, value) = plan?.launch.env.iter().rfind(|(key, _)| key.strip_prefix("LONGSHORE_") == Some(name))?;
            value.to_str()
        };
        let text = |name| variable(name).unwrap_or_default();
        let digest = plan.and_then(|plan| plan.launch.folder.file_name()?.to_str()?.parse().ok());
        let spec = TaskSpec {
            instance: text("INSTANCE").to_owned(),
            app: text("APP").to_owned(),
            flow: text("FLOW").to_owned(),
            settings: TaskSettings { restart: RestartPolicy::Never, ready: Ready::Socket, ..TaskSettings::default() },
            ..TaskSpec::empty(task.clone(), digest.unwrap_or(Digest([0; 32])))
        };
        let run = Run { ready: true, ..Run::new(spec.clone(), None, now) };
        // Which partitions the process holds by now was only in the lost file.
        let adoptable = text("LEASE").parse().ok().filter(|_| text("PARTITIONS").is_empty());
        Self { run: Some(run), adoptable, ..Self::new(spec) }
    }

    /// Whether it has only a placeholder, which must be neither stored nor started.
    pub(in crate::tasks) const fn is_orphan(&self) -> bool {
        self.spec.revision == 0
    }

    /// Gives an orphan's process its specification back, if this is the one that it was started with.
    pub(super) fn adopt(&mut self, spec: &TaskSpec) {
        if self.adoptable.take() == Some(spec.revision)
            && let Some(run) = &mut self.run
        {
            (run.spec, self.spec) = (spec.clone(), spec.clone());
        }
    }
}
