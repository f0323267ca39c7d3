//! Keeps this worker connected to the control node that owns it.
//!
//! ```text
//! resolve ─▶ dial ─▶ handshake ─▶ attach ─┬─ Accepted ──▶ serve the owner ─┬─ moved ───▶ attach to the new owner first
//!    ▲                                    │                                └─ cut off ─▶ stay while seeking a new one
//!    │                                    ├─ Elsewhere ─▶ dial the owner, else tunnel to it
//!    └───────── backoff with jitter ──────┴─ Wait
//! ```
//!
//! The loop resolves names again on every attempt and retries forever. It has no task logic: commands are passed to the
//! supervisor.

mod connect;
mod connection;
mod dispatch;
mod error;
mod heartbeat;
mod listen;
mod report;
mod secrets;
mod tickets;

pub(crate) use connect::{Connector, Introduction};
pub(crate) use dispatch::Dispatch;
pub(crate) use listen::Listeners;
pub(crate) use report::Reporter;
pub(crate) use secrets::Secrets;
pub use secrets::own_secrets;
pub use tickets::Tickets;

use crate::background::Background;
use crate::socket::CurrentSession;
use connect::Wanted;
use connection::{Attached, Connection, Directions};
use error::{ConnectError, Likely, Redirect};
use heartbeat::Heartbeats;
use longshore_transport::Backoff;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};

/// How long the previous session stays open after a move, so that in-flight requests can finish.
const RETIRE: Duration = Duration::from_secs(2);
/// A session that lasts this long resets the reconnect backoff. Sessions that close immediately, as happens with a
/// duplicated node id, let the backoff keep growing.
const SETTLED: Duration = Duration::from_secs(5);
/// Backoff range for finding a new owner while the current one is cut off from the cluster. All workers of that owner
/// search at the same time, and there may be no control node that can accept them.
const SEARCH_BACKOFF_INITIAL: Duration = Duration::from_secs(1);
const SEARCH_BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The loop that maintains the connection to the owner.
pub(crate) struct Link {
    pub(crate) connector: Arc<Connector>,
    /// Connections that control nodes have opened.
    pub(crate) accepted: mpsc::Receiver<Connection>,
    pub(crate) backoff: Backoff,
    pub(crate) current: watch::Sender<CurrentSession>,
    pub(crate) background: Background,
}

/// Breaks a reference cycle: the worker's components hold the current session, and its handler holds them.
impl Drop for Link {
    fn drop(&mut self) {
        self.current.send_modify(|current| *current = Err("the worker has stopped".to_owned()));
    }
}

impl Link {
    /// Runs until the future is dropped, which closes the session.
    pub(crate) async fn run(mut self) {
        self.background.spawn("secret", Arc::clone(&self.connector.secrets).follow_file());
        let mut secret_changes = self.connector.secrets.changed();
        let mut inbound = None;
        let mut redirect = None;
        let mut likely = None;
        loop {
            secret_changes.mark_unchanged();
            let error = match self.find_owner(inbound.take(), redirect.take(), likely.take()).await {
                Ok(attached) => {
                    let since = Instant::now();
                    let error = self.serve(attached, &mut secret_changes).await;
                    if since.elapsed() >= SETTLED {
                        self.backoff.reset();
                    }
                    error
                }
                Err(error) => error,
            };
            // Add jitter to the requested delay, so that workers that were disconnected together do not reconnect
            // together.
            let pause = error.retry_after.unwrap_or_default() + self.backoff.next();
            self.disconnected(error.message);
            redirect = error.redirect;
            likely = error.likely;
            tokio::select! {
                biased;
                // The attempt may have failed because of the secret, so retry immediately with the new one.
                Ok(()) = secret_changes.changed() => {}
                Some(connection) = self.accepted.recv() => inbound = Some(connection),
                () = sleep(pause) => {}
            }
        }
    }

    /// Attaches to the owner, either by dialing or over an inbound connection from a control node, which may also
    /// arrive while dialing. The addresses of a redirect are tried first.
    async fn find_owner(
        &mut self,
        accepted: Option<Connection>,
        redirect: Option<Redirect>,
        likely: Option<Box<Likely>>,
    ) -> Result<Attached, ConnectError> {
        let connector = &self.connector;
        let dialling = async {
            match redirect {
                Some(redirect) => connector.follow(&redirect, Wanted::Owner).await,
                None => connector.connect(Wanted::Owner, likely.as_deref()).await,
            }
        };
        let connection = match accepted {
            Some(connection) => connection,
            None => tokio::select! {
                biased;
                Some(connection) = self.accepted.recv() => connection,
                result = dialling => return result,
            },
        };
        connector.attach(connection, Wanted::Owner).await
    }

    /// Publishes the reason why there is no session. A repeated reason is logged as a warning only once.
    fn disconnected(&self, reason: String) {
        if self.current.borrow().as_ref().err() == Some(&reason) {
            tracing::debug!(reason, "still not connected to the cluster");
        } else {
            tracing::warn!(reason, "not connected to the cluster; trying again");
        }
        self.current.send_modify(|current| *current = Err(reason));
    }

    /// Serves an owner and its successors until a session is lost.
    async fn serve(&mut self, mut attached: Attached, secret_changes: &mut watch::Receiver<()>) -> ConnectError {
        loop {
            let reporting = self.enter(&attached);
            let next = self.replacement(&attached, secret_changes).await;
            drop(reporting);
            match next {
                Ok(next) => {
                    let previous = std::mem::replace(&mut attached, next).connection;
                    self.background.tracker.spawn(async move {
                        tokio::select! {
                            _ = previous.session.closed() => {}
                            () = sleep(RETIRE) => {}
                        }
                    });
                }
                Err(error) => return error,
            }
        }
    }

    /// Makes a session the current one, and sends reports and heartbeats over it until the returned guard is dropped.
    fn enter(&self, attached: &Attached) -> DropGuard {
        let Attached { connection, accepted, .. } = attached;
        let session = &connection.session;
        let reporting = CancellationToken::new();
        let reporter = self.connector.reporter.clone().run(session.clone(), accepted.level);
        self.background.tracker.spawn(reporting.clone().run_until_cancelled_owned(reporter));
        let heartbeats =
            Heartbeats::new(attached, self.connector.dispatch.tasks.clone(), self.connector.reporter.clone());
        self.background.tracker.spawn(reporting.clone().run_until_cancelled_owned(heartbeats.run()));
        let announcing = Arc::clone(&self.connector).announce_runtimes(session.clone());
        self.background.tracker.spawn(reporting.clone().run_until_cancelled_owned(announcing));
        let carrier = session.peer().carrier;
        tracing::info!(owner = accepted.owner_name, epoch = %accepted.epoch, %carrier, "connected to a control node");
        self.current.send_modify(|current| *current = Ok(session.clone()));
        reporting.drop_guard()
    }

    /// Waits for a session that replaces this one: with a new owner, or authenticated with a new secret, because the
    /// old secret may expire soon. If the owner is cut off, the worker keeps this session until a successor accepts it.
    async fn replacement(
        &mut self,
        present: &Attached,
        secret_changes: &mut watch::Receiver<()>,
    ) -> Result<Attached, ConnectError> {
        let connection = &present.connection;
        let mut directions = connection.directions.clone();
        let mut new_secret = false;
        let mut pause = None;
        let mut search_backoff = Backoff::new(SEARCH_BACKOFF_INITIAL, SEARCH_BACKOFF_MAX);
        loop {
            tokio::select! {
                biased;
                ending = connection.session.closed() => {
                    let successor = Redirect::new(&present.successor.borrow(), connection.carrier());
                    let likely = Some(Box::new(Likely { last: connection.dialled().peer().remote, successor }));
                    return Err(ConnectError { likely, ..ConnectError::lost(ending, connection.carrier()) });
                }
                Ok(()) = directions.changed() => {
                    pause = None;
                    match &*directions.borrow_and_update() {
                        Directions::Search(_) => {
                            tracing::warn!("this worker's owner is cut off from the other control nodes; looking for a new owner");
                            pause = Some(search_backoff.next());
                            continue;
                        }
                        Directions::Stay => search_backoff.reset(),
                        Directions::Moved(_) => {}
                    }
                }
                Ok(()) = secret_changes.changed() => new_secret = true,
                () = sleep(pause.unwrap_or_default()), if pause.is_some() => {}
            }
            let told = directions.borrow().clone();
            let result = match &told {
                // Reconnect from scratch, because a session that carries a tunnel was also authenticated with the old
                // secret.
                _ if new_secret => self.connector.connect(Wanted::Owner, None).await,
                Directions::Stay => continue,
                Directions::Moved(owner) => self.connector.move_to(owner, connection).await,
                Directions::Search(addresses) => {
                    let redirect = Redirect::new(addresses, connection.carrier());
                    self.connector.follow(&redirect, Wanted::Successor).await
                }
            };
            match result {
                Ok(next) => {
                    self.backoff.reset();
                    return Ok(next);
                }
                Err(error) => {
                    tracing::warn!(reason = error.message, "cannot replace the current session yet; keeping it open");
                    let backoff =
                        if matches!(told, Directions::Search(_)) { &mut search_backoff } else { &mut self.backoff };
                    pause = Some(error.retry_after.unwrap_or_default() + backoff.next());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
