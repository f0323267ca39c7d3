//! Keeps this worker connected to the control node that owns it.
//!
//! ```text
//! resolve ─▶ dial ─▶ handshake ─▶ attach ─┬─ Accepted ──▶ serve the owner ─┬─ moved ───▶ attach to the new owner first
//!    ▲                                    │                                └─ cut off ─▶ look for a new owner, stay until then
//!    │                                    ├─ Elsewhere ─▶ dial the owner, else tunnel to it
//!    └───────── pause with jitter ────────┴─ Wait
//! ```
//!
//! It resolves the names again at every attempt, and never gives up. It knows nothing of tasks: orders go to the supervisor.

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

/// How long the previous session is kept after a move, so that requests in flight can finish.
const RETIRE: Duration = Duration::from_secs(2);
/// After a session of this length the next pause is short again. Sessions that end at once, as those of a copied node id do,
/// make the pauses longer.
const SETTLED: Duration = Duration::from_secs(5);
/// Longest pause at first, and later, while this worker looks for another owner since its own is cut off. All workers of that
/// node do so, and perhaps no control node can accept them.
const SEARCH: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// The loop that keeps the connection.
pub(crate) struct Link {
    pub(crate) connector: Arc<Connector>,
    /// Connections that control nodes have opened.
    pub(crate) accepted: mpsc::Receiver<Connection>,
    pub(crate) backoff: Backoff,
    pub(crate) current: watch::Sender<CurrentSession>,
    pub(crate) background: Background,
}

/// Parts of the worker keep the current session, and the session keeps them: one of the two must let go.
impl Drop for Link {
    fn drop(&mut self) {
        self.current.send_modify(|current| *current = Err("the worker has stopped".to_owned()));
    }
}

impl Link {
    /// Runs until it is dropped, which closes the session.
    pub(crate) async fn run(mut self) {
        self.background.spawn("secret", Arc::clone(&self.connector.secrets).follow_file());
        let mut secrets = self.connector.secrets.changed();
        let (mut accepted, mut redirect, mut likely) = (None, None, None);
        loop {
            secrets.mark_unchanged();
            let error = match self.find_owner(accepted.take(), redirect.take(), likely.take()).await {
                Ok(attached) => {
                    let since = Instant::now();
                    let error = self.serve(attached, &mut secrets).await;
                    if since.elapsed() >= SETTLED {
                        self.backoff.reset();
                    }
                    error
                }
                Err(error) => error,
            };
            // Jitter on top of the requested wait: workers that were all sent away must not come back together.
            let pause = error.retry_after.unwrap_or_default() + self.backoff.next();
            self.disconnected(error.message);
            (redirect, likely) = (error.redirect, error.likely);
            tokio::select! {
                biased;
                // Perhaps the secret was wrong.
                Ok(()) = secrets.changed() => {}
                Some(connection) = self.accepted.recv() => accepted = Some(connection),
                () = sleep(pause) => {}
            }
        }
    }

    /// Attaches to the owner: over a connection that a control node opens, now or meanwhile, or by dialling. Addresses to which
    /// the cluster has sent this worker come first.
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

    /// Notes why there is no session. The log shows a reason once as a warning.
    fn disconnected(&self, reason: String) {
        if self.current.borrow().as_ref().err() == Some(&reason) {
            tracing::debug!(reason, "still not connected to the cluster");
        } else {
            tracing::warn!(reason, "not connected to the cluster; trying again");
        }
        self.current.send_modify(|current| *current = Err(reason));
    }

    /// Serves an owner and its successors, until a session is lost.
    async fn serve(&mut self, mut attached: Attached, secrets: &mut watch::Receiver<()>) -> ConnectError {
        loop {
            let reporting = self.enter(&attached);
            let next = self.replacement(&attached, secrets).await;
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

    /// Makes a session the current one, and sends reports and heartbeats over it until the guard is dropped.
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

    /// Waits until another session takes the place of this one: with a new owner, or authenticated with a new secret, since the
    /// old secret may end soon. While an owner that is cut off has no successor, the worker stays.
    async fn replacement(
        &mut self,
        present: &Attached,
        secrets: &mut watch::Receiver<()>,
    ) -> Result<Attached, ConnectError> {
        let connection = &present.connection;
        let mut directions = connection.directions.clone();
        let (mut new_secret, mut pause, mut searches) = (false, None, Backoff::new(SEARCH.0, SEARCH.1));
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
                            tracing::warn!("the control node of this worker is cut off from the others; looking for another one");
                            pause = Some(searches.next());
                            continue;
                        }
                        Directions::Stay => searches.reset(),
                        Directions::Moved(_) => {}
                    }
                }
                Ok(()) = secrets.changed() => new_secret = true,
                () = sleep(pause.unwrap_or_default()), if pause.is_some() => {}
            }
            let told = directions.borrow().clone();
            let result = match &told {
                // From the first dial on: a session that carries a tunnel was authenticated with the old secret, too.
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
                    tracing::warn!(reason = error.message, "cannot replace the present session yet; keeping it");
                    let pauses = if matches!(told, Directions::Search(_)) { &mut searches } else { &mut self.backoff };
                    pause = Some(error.retry_after.unwrap_or_default() + pauses.next());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
