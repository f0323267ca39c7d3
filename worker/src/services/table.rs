//! The table of the services that this worker's tasks offer. The supervisor writes it, and connections read it.

use super::socket_owner;
use longshore_wire::TaskId;
use std::collections::BTreeSet;
use tokio::sync::watch;

/// A service that a task of this worker offers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LocalProvider {
    pub(crate) task: TaskId,
    pub(crate) app: String,
    pub(crate) instance: String,
    /// The service's full name, `APP/NAME`.
    pub(crate) service: String,
    /// The rendered port; 0 while the task has no process, in which case `refusal` is set.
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
        let Some(uid) = self.uid else { return Ok(()) };
        match socket_owner::of_listeners(self.port).find(|owner| *owner != uid) {
            Some(owner) => Err(format!(
                "port {} of service '{}' is in use by a process of another user (uid {owner}); stop that process, or choose another port",
                self.port, self.service
            )),
            None => Ok(()),
        }
    }
}

/// Every service of every task on this worker, whether or not it takes new connections.
pub(crate) type LocalProviders = watch::Receiver<Vec<LocalProvider>>;
