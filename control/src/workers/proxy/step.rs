//! Executes one reconciliation step over a worker's session.

use super::Proxies;
use super::connection::WorkerConnection;
use super::secrets::SealedSecrets;
use longshore_state::reconcile::Step;
use longshore_transport::Session;
use longshore_wire::worker::{OwnerCommand, WorkerCommand};
use longshore_wire::{Epoch, Failure, class, encode};
use std::sync::Arc;
use std::time::Duration;

/// Time for a worker to acknowledge a command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct StepRunner {
    pub(super) proxies: Proxies,
    pub(super) connection: Arc<WorkerConnection>,
    pub(super) session: Session,
    /// The epoch of this node's ownership of the worker, which is sent with each command.
    pub(super) epoch: Epoch,
}

impl StepRunner {
    pub(super) async fn run(self, step: Step) -> Result<(), Failure> {
        match step {
            Step::Push(digest) => self.proxies.transfer_archive(&self.connection, digest, self.epoch).await,
            Step::Start(spec) => {
                let secrets = self.proxies.seal_secrets(&spec, self.session.peer())?;
                self.send_task(WorkerCommand::Start(spec), secrets).await
            }
            Step::Deploy(deployment) => {
                let secrets = self.proxies.seal_deployment_secrets(&deployment, self.session.peer())?;
                self.send_task(WorkerCommand::Deploy(deployment), secrets).await
            }
            Step::Stop(task, grace_ms, recorded_losses) => {
                self.send_command(WorkerCommand::Stop { task, grace_ms, recorded_losses }).await
            }
            Step::SetState(desired) => self.send_command(WorkerCommand::SetState { desired }).await,
            Step::DropArchives(digests) => self.send_command(WorkerCommand::DropArchives { digests }).await,
        }
    }

    /// Sends a start or deploy command.
    async fn send_task(&self, command: WorkerCommand, secrets: SealedSecrets) -> Result<(), Failure> {
        let result = self.send_with_secrets(command, secrets.sealed.clone()).await;
        self.connection.mark_report_outdated();
        result.map_err(|failure| secrets.with_advice(failure))
    }

    async fn send_command(&self, command: WorkerCommand) -> Result<(), Failure> {
        self.send_with_secrets(command, Vec::new()).await
    }

    async fn send_with_secrets(&self, command: WorkerCommand, secrets: Vec<u8>) -> Result<(), Failure> {
        let body = encode(&OwnerCommand { epoch: self.epoch, command, secrets });
        self.session.request(class::ORDER, body, COMMAND_TIMEOUT).await.map(drop)
    }
}
