//! Validates, applies and persists the owner's commands. Processes start and stop at the next reconciliation.

use super::{Actor, Task};
use crate::clock::boot_ms;
use crate::data_dir::is_valid_task_id;
use crate::tasks::machine::{EventLosses, TaskMachine};
use crate::tasks::process::blocking;
use crate::tasks::process::lifecycle::{MAX_STOP_TIMEOUT_MS, stop_timeout_ms};
use crate::tasks::runtimes::engine::forget_version;
use crate::tasks::setup::secrets;
use crate::tasks::setup::secrets::Versions;
use crate::tasks::supervisor::record;
use longshore_wire::app::check_name;
use longshore_wire::deployment::{Deployment, NO_SECRET_VALUE};
use longshore_wire::secret::SecretValue;
use longshore_wire::task::TaskSpec;
use longshore_wire::worker::WorkerCommand;
use longshore_wire::{Code, Epoch, Failure, TaskId};
use std::io;

impl Actor {
    /// Executes a command from the worker's owner, unless its epoch is stale.
    pub(super) async fn execute(
        &mut self,
        epoch: Epoch,
        command: WorkerCommand,
        secrets: Vec<SecretValue>,
    ) -> Result<(), Failure> {
        self.context.fence.admit(epoch).await?;
        match command {
            WorkerCommand::Deploy(deployment) => return self.deploy_task(*deployment, epoch, secrets).await,
            WorkerCommand::Stop { task, grace_ms, recorded_losses } => {
                self.stop_task(&task, grace_ms, recorded_losses, epoch).await
            }
            WorkerCommand::SetState { desired } => self.context.status.set_desired(desired),
            WorkerCommand::DropArchives { digests } => {
                let to_failure = |error| Failure::unknown(Code::Internal, format!("cannot remove an archive: {error}"));
                self.drop_archives(digests.clone()).await.map_err(to_failure)?;
                let archives = self.context.data_dir.archives_dir();
                let forget = move || {
                    digests.into_iter().for_each(|digest| forget_version(&archives, digest));
                    Ok(())
                };
                blocking(forget).await.map_err(to_failure)?;
            }
        }
        Ok(())
    }

    /// Creates or updates a task from a deployment.
    async fn deploy_task(
        &mut self,
        deployment: Deployment,
        epoch: Epoch,
        values: Vec<SecretValue>,
    ) -> Result<(), Failure> {
        self.check_spec(&deployment.spec)?;
        let id = deployment.spec.task.clone();
        let mut mentioned = deployment.spec.secrets.clone();
        mentioned.extend(deployment.secrets.clone());
        let mut machine = match self.known_machine(&deployment.spec, epoch) {
            Some(mut machine) => {
                machine.deploy(deployment.clone(), boot_ms());
                machine
            }
            None => TaskMachine::new(deployment.clone()),
        };
        // If the record cannot be read, the task's start fails and says why.
        if machine.specs.may_inherit(&deployment)
            && let Ok(Some(lineage)) = self.context.lineage(&deployment.spec).await
        {
            machine.specs.inherit_last_good(&lineage, &deployment);
        }
        let needed = secrets::versions(machine.specs.startable());
        if !needed.is_empty() {
            let requested = needed.iter().filter(|(name, version)| mentioned.get(name) == Some(version));
            let stored = self.store_secrets(&id, values, requested.cloned().collect()).await?;
            // The owner does not send these values, so waiting for it to resend them would never end.
            let lost = needed.difference(&stored).filter(|(name, _)| !mentioned.contains_key(name));
            machine.specs.update_secrets(&lost.map(|(name, _)| (name.clone(), NO_SECRET_VALUE)).collect());
        }
        self.commit(machine).await
    }

    /// Checks that this worker accepts tasks, and that the names which become paths are valid.
    fn check_spec(&self, spec: &TaskSpec) -> Result<(), Failure> {
        if self.shutdown_waiters.is_some() {
            return Err(Failure::new(Code::NotReady, "this worker is stopping and accepts no new tasks"));
        }
        if !is_valid_task_id(&spec.task) {
            return Err(Failure::new(Code::Invalid, format!("invalid task name '{}'", spec.task)));
        }
        check_name("app", &spec.app).map_err(|reason| Failure::new(Code::Invalid, reason))
    }

    /// Returns a copy of the task's state machine, or a stopped one if a stop command has already removed this
    /// revision. Returns `None` for a task that is new on this worker.
    fn known_machine(&self, spec: &TaskSpec, epoch: Epoch) -> Option<TaskMachine> {
        if let Some(task) = self.tasks.get(&spec.task) {
            return Some(task.machine.clone());
        }
        let was_stopped = record::was_stopped(&self.context.data_dir.task_dir(&spec.task), epoch, spec.revision);
        was_stopped.then(|| TaskMachine::stopped(spec.clone()))
    }

    /// Replaces a task's state machine with one to which a command has been applied.
    async fn commit(&mut self, machine: TaskMachine) -> Result<(), Failure> {
        let id = machine.spec().task.clone();
        let task = self.tasks.entry(id.clone()).or_insert_with(|| Task::new(machine.clone(), &self.context));
        let previous = std::mem::replace(&mut task.machine, machine);
        if previous.specs.is_orphan() {
            task.reopen_socket();
        }
        task.observe(self.offline_since, boot_ms());
        task.record_state_change(boot_ms());
        // The change takes effect only once it is on disk: a restarted worker must not reclaim a released partition.
        if let Err(error) = task.save().await {
            task.machine = previous;
            return Err(Failure::new(Code::Internal, format!("cannot save task '{id}': {error}")));
        }
        task.update_fence();
        Ok(())
    }

    /// Writes the secrets of a command to disk, and returns all stored versions. This happens before the command is
    /// applied, so that a running process is never stopped for a replacement that cannot start.
    async fn store_secrets(
        &mut self,
        id: &TaskId,
        values: Vec<SecretValue>,
        requested: Versions,
    ) -> Result<Versions, Failure> {
        let dir = self.context.data_dir.task_dir(id);
        let mut in_use = Versions::new();
        if let Some(task) = self.tasks.get_mut(id) {
            in_use = secrets::versions(task.machine.specs_with_secrets());
            task.stored_secrets = None;
        }
        let stored = blocking(move || secrets::add(&dir, values, &requested, &in_use)).await;
        stored.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Failure::new(Code::NotFound, error.to_string()),
            _ => Failure::new(Code::Internal, format!("cannot save the task's secrets: {error}")),
        })
    }

    /// Applies and persists a stop command. `grace` is in milliseconds, and defaults to the task's stop timeout.
    async fn stop_task(&mut self, id: &TaskId, grace: Option<u64>, recorded_losses: Option<EventLosses>, epoch: Epoch) {
        let Some(task) = self.tasks.get_mut(id) else { return };
        let grace = grace.or(task.machine.run().map(|run| stop_timeout_ms(run.spec()))).unwrap_or(0);
        task.machine.losses.recorded = recorded_losses;
        task.machine.process.stop(grace.min(MAX_STOP_TIMEOUT_MS), boot_ms());
        let _ = task.save().await;
        let dir = self.context.data_dir.task_dir(id);
        let revision = task.machine.spec().revision;
        if let Err(error) = blocking(move || record::persist_stop(&dir, epoch, revision)).await {
            tracing::warn!(task = %id, %error, "cannot persist the stop command");
        }
    }
}
