//! Keeps a task's listeners and its rows in the table of providers in step with its state machine.

use super::task::Task;
use crate::services::RunCgroup;
use crate::tasks::machine::Run;
use crate::tasks::process::cgroup::Cgroup;
use crate::tasks::runtimes::plan::RunPlan;
use longshore_wire::task::{NodeState, Ready, TaskState, TaskStatus};

/// How often a task's ports are checked while nothing else happens.
const PORT_POLL_INTERVAL_MS: u64 = 10_000;
const DISCARD_CAUSE: &str =
    "a connection to a service was closed before its user could be checked, so its data was discarded";

impl Task {
    /// Listens for the upstreams of every version that the task runs or may start. Call this before templates are
    /// rendered. Fails a run whose address now leads to another process.
    pub(super) async fn update_listeners(&mut self, now: u64) {
        let running = self.machine.run().map(Run::spec);
        let specs = Vec::from_iter(running.into_iter().chain(self.machine.specs_with_secrets()));
        self.services.update_listeners(&specs).await;
        if let Err(reason) = self.services.check_addresses() {
            self.machine.process.fail_run(reason, now);
        }
        self.services.identify_cgroup();
        self.machine.losses.count_dropped(self.services.take_discarded(), DISCARD_CAUSE);
    }

    /// Publishes the services of the version that the task runs, and whether they take new connections.
    pub(super) fn update_providers(&mut self, node_state: NodeState) {
        let refusal = match self.machine.run().map(Run::state) {
            None => Some("it is not running"),
            Some(TaskState::Running) if matches!(node_state, NodeState::Stopping | NodeState::Stopped) => {
                Some("its worker is being drained")
            }
            Some(TaskState::Running) => None,
            Some(TaskState::Paused) => Some("it is paused"),
            Some(TaskState::Stopping) => Some("it is stopping"),
            Some(_) => Some("it is not ready yet"),
        };
        let spec = self.machine.run().map_or(self.machine.spec(), Run::spec);
        // Scheduled tasks may take turns at a port.
        if self.machine.process.is_finished() || spec.settings.schedule.is_some() {
            self.services.release_served_ports();
        }
        // The services of a project outlive its runs, and each takes connections for itself. The flow's own health
        // check, and its readiness, stand for all of them, unless one service is known to be the cause.
        let has_own_check = spec.settings.health.is_some() || spec.settings.ready != Ready::After(0);
        let is_taken_out = self.machine.process.is_finished()
            || spec.paused
            || matches!(node_state, NodeState::Stopping | NodeState::Stopped)
            || (has_own_check && !self.machine.run().is_some_and(Run::has_service_in_trouble));
        let served = self.project.served.as_ref();
        self.services.update_providers(spec, &|port| match served {
            Some(_) if is_taken_out && refusal.is_some() => refusal,
            Some(served) if !served.contains(&port) => Some("its Compose service is not ready"),
            Some(_) => None,
            None => refusal,
        });
    }

    /// Accepts connections from the current run, which has this plan.
    pub(super) fn begin_services(&mut self, plan: &RunPlan) {
        if let Some((run, log)) = self.machine.run().zip(self.log_lines.clone()) {
            let cgroup = match &plan.cgroup {
                Cgroup::V2(dir) => RunCgroup::new(dir.clone()),
                Cgroup::V1 { .. } => RunCgroup::default(),
            };
            self.services.begin_run(run.spec(), (plan.uid(), cgroup), plan.endpoints.clone(), log);
        }
    }

    /// Builds the task's status, with any problem that its services have.
    pub(super) fn status(&self, now: u64) -> TaskStatus {
        let mut status = self.machine.status(now);
        if let Some(deployment) = &mut status.deployment {
            deployment.data = self.data.contents(&self.machine);
            deployment.data_note = deployment
                .data_note
                .take()
                .or_else(|| self.project.data_note())
                .or_else(|| self.deployment.note.clone());
        }
        if let Some(problem) = self.project.obstacle().or_else(|| self.services.warning()) {
            let rest = status.message.map(|message| format!("; {message}")).unwrap_or_default();
            status.message = Some((problem + &rest).into());
        }
        status
    }

    /// Returns when the task must be reconciled again even if no event occurs.
    pub(super) fn deadline(&self, now: u64) -> Option<u64> {
        let poll = self.services.needs_polling().then_some(now + PORT_POLL_INTERVAL_MS);
        self.machine
            .deadline(now)
            .into_iter()
            .chain(poll)
            .chain(self.paused_until)
            .chain(self.data.deadline(&self.machine))
            .min()
    }
}
