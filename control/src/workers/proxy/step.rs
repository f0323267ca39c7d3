//! Executes one reconciliation step over a worker's session.

use super::Proxies;
use super::connection::WorkerConnection;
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
            Step::Deploy(deployment) => {
                let secrets = self.proxies.seal_deployment_secrets(&deployment, self.session.peer())?;
                let result = self.send_with_secrets(WorkerCommand::Deploy(deployment), secrets.sealed.clone()).await;
                self.connection.mark_report_outdated();
                result.map_err(|failure| secrets.with_advice(failure))
            }
            Step::Stop(task, grace_ms, recorded_losses) => {
                self.send_command(WorkerCommand::Stop { task, grace_ms, recorded_losses }).await
            }
            Step::SetState(desired) => self.send_command(WorkerCommand::SetState { desired }).await,
            Step::DropArchives(digests) => self.send_command(WorkerCommand::DropArchives { digests }).await,
        }
    }

    async fn send_command(&self, command: WorkerCommand) -> Result<(), Failure> {
        self.send_with_secrets(command, Vec::new()).await
    }

    async fn send_with_secrets(&self, command: WorkerCommand, secrets: Vec<u8>) -> Result<(), Failure> {
        let body = encode(&OwnerCommand { epoch: self.epoch, command, secrets });
        self.session.request(class::ORDER, body, COMMAND_TIMEOUT).await.map(drop)
    }
}
