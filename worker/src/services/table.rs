//! The table of the services that this worker's tasks offer. The supervisor writes it, and connections read it.

use super::socket_owner;
use longshore_wire::TaskId;
use std::collections::BTreeSet;
use tokio::net::TcpStream;
use tokio::sync::watch;

/// A service that a task of this worker offers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LocalProvider {
    pub(crate) task: TaskId,
    pub(crate) app: String,
    pub(crate) instance: String,
    /// The service's full name, `APP/NAME`.
    pub(crate) service: String,
    /// The rendered port; 0 if the task holds none, in which case `refusal` is set.
    pub(crate) port: u16,
    /// The apps that the running version allows.
    pub(crate) allow: BTreeSet<String>,
    /// Why the task takes no new connections, as in "it is paused". `None` if it takes them.
    pub(crate) refusal: Option<String>,
    /// The user that must own the listening socket. `None` for a task that runs as root, and may switch to any user.
    pub(crate) uid: Option<u32>,
}

impl LocalProvider {
    /// Checks that no other user listens on the port. An error is a message for users.
    pub(crate) fn check_port(&self) -> Result<(), String> {
        check_listeners(self.port, &self.service, self.uid)
    }

    /// Checks that no other user has taken a connection by binding the port just after [`Self::check_port`]. That user
    /// must either still listen, or have accepted it.
    pub(super) fn check_connection(&self, tcp: &TcpStream) -> Result<(), String> {
        self.check_port()?;
        let (Some(uid), Ok(worker), Ok(provider)) = (self.uid, tcp.local_addr(), tcp.peer_addr()) else {
            return Ok(());
        };
        match socket_owner::of_client(provider, worker) {
            // Root may listen or accept for another user, as nginx's master does for its workers.
            Ok(Some(owner)) if owner != uid && owner != 0 && uid != 0 => {
                Err(describe_foreign_port(self.port, &self.service, owner))
            }
            _ => Ok(()),
        }
    }

    /// Explains that another task cannot serve `service` on this provider's port.
    pub(super) fn describe_conflict(&self, service: &str) -> String {
        let Self { port, task, .. } = self;
        format!("port {port} of service '{service}' is in use by task {task}; stop that task, or choose another port")
    }
}

/// Checks that no user but `uid`, if given, listens on the port of a service. An error is a message for users.
pub(super) fn check_listeners(port: u16, service: &str, uid: Option<u32>) -> Result<(), String> {
    let Some(uid) = uid else { return Ok(()) };
    match socket_owner::of_listeners(port).find(|owner| *owner != uid) {
        Some(owner) => Err(describe_foreign_port(port, service, owner)),
        None => Ok(()),
    }
}

fn describe_foreign_port(port: u16, service: &str, owner: u32) -> String {
    format!(
        "port {port} of service '{service}' is in use by a process of another user (uid {owner}); stop that process, or choose another port",
    )
}

/// Every service of every task on this worker, whether or not it takes new connections.
pub(crate) type LocalProviders = watch::Receiver<Vec<LocalProvider>>;
