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

mod certificates;
mod connect;
mod connection;
mod dispatch;
mod endpoints;
mod error;
mod heartbeat;
mod known_controls;
mod listen;
mod report;
mod secrets;
mod tickets;

pub(crate) use certificates::watch_certificates;
pub(crate) use connect::{AttachInfo, Connector};
pub(crate) use dispatch::Dispatcher;
pub(crate) use known_controls::KnownControls;
pub(crate) use listen::Listeners;
pub(crate) use report::Reporter;
pub(crate) use secrets::Secrets;
pub use secrets::generated_secrets;
pub use tickets::Tickets;

use crate::background::Background;
use crate::socket::CurrentSession;
use connect::AttachTarget;
use connection::{Attached, Connection, OwnerDirective};
use error::{ConnectError, OwnerHint, Redirect};
use heartbeat::HeartbeatSender;
use longshore_transport::Backoff;
use longshore_wire::ClusterUri;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};

/// How long the previous session stays open after a move, so that in-flight requests can finish.
const OLD_SESSION_GRACE: Duration = Duration::from_secs(2);
/// A session that lasts this long resets the reconnect backoff. Sessions that close immediately, as happens with a
/// duplicated node id, let the backoff keep growing.
const MIN_STABLE_SESSION_DURATION: Duration = Duration::from_secs(5);
/// Backoff range for finding a new owner while the current one is cut off from the cluster. All workers of that owner
/// search at the same time, and there may be no control node that can accept them.
const SEARCH_BACKOFF_INITIAL: Duration = Duration::from_secs(1);
const SEARCH_BACKOFF_MAX: Duration = Duration::from_secs(60);
/// A worker in a tunnel dials its owner this many times less often than one without a session: by default within a
/// minute at first, and later about twice an hour.
const BYPASS_BACKOFF_FACTOR: u32 = 300;

/// The loop that maintains this worker's connection to its owner, the control node that manages it.
pub(crate) struct Link {
    pub(crate) connector: Arc<Connector>,
    /// Connections that control nodes have opened.
    pub(crate) inbound: mpsc::Receiver<Connection>,
    /// If set, the first session must be dialed through these URIs, which are on trial.
    pub(crate) trial_uris: Option<Vec<ClusterUri>>,
    /// The backoff between attempts to connect to the cluster.
    pub(crate) backoff: Backoff,
    /// Publishes the session with the owner, or the reason why there is none.
    pub(crate) current_session: watch::Sender<CurrentSession>,
    pub(crate) background: Background,
}

/// Breaks a reference cycle: the worker's components hold the current session, and its handler holds them.
impl Drop for Link {
    fn drop(&mut self) {
        self.current_session.send_modify(|current| *current = Err("the worker has stopped".to_owned()));
    }
}

impl Link {
    /// Runs until the future is dropped, which closes the session.
    pub(crate) async fn run(mut self) {
        self.background.spawn("secret", Arc::clone(&self.connector.secrets).maintain_files());
        let mut secret_changes = self.connector.secrets.subscribe();
        let mut inbound = None;
        let mut redirect = None;
        let mut owner_hint = None;
        loop {
            secret_changes.mark_unchanged();
            let error = match self.find_owner(inbound.take(), redirect.take(), owner_hint.take()).await {
                Ok(attached) => {
                    let attached_at = Instant::now();
                    let error = self.serve(attached, &mut secret_changes).await;
                    if attached_at.elapsed() >= MIN_STABLE_SESSION_DURATION {
                        self.backoff.reset();
                    }
                    error
                }
                Err(error) => error,
            };
            // Add jitter to the requested delay, so that workers that were disconnected together do not reconnect
            // together.
            let delay = error.retry_after.unwrap_or_default() + self.reconnect_delay();
            self.set_disconnected(error.message);
            redirect = error.redirect;
            owner_hint = error.owner_hint;
            tokio::select! {
                biased;
                // The attempt may have failed because of the secret, so retry immediately with the new one.
                Ok(()) = secret_changes.changed() => {}
                Some(connection) = self.inbound.recv() => inbound = Some(connection),
                () = sleep(delay) => {}
            }
        }
    }

    /// Returns the next backoff. It shrinks with a short lease, as does the time after which the worker counts as lost.
    fn reconnect_delay(&mut self) -> Duration {
        let lease = self.connector.dispatcher.tasks.required_leases().borrow().shortest_length;
        lease.scale(self.backoff.next())
    }

    /// Attaches to the owner, either by dialing or over an inbound connection from a control node, which may also
    /// arrive while dialing. The addresses of a redirect are tried first.
    async fn find_owner(
        &mut self,
        inbound: Option<Connection>,
        redirect: Option<Redirect>,
        owner_hint: Option<Box<OwnerHint>>,
    ) -> Result<Attached, ConnectError> {
        let connector = &self.connector;
        if let Some(uris) = &self.trial_uris {
            let attached = connector.connect_only_through(uris).await?;
            self.trial_uris = None;
            return Ok(attached);
        }
        let dial = async {
            match redirect {
                Some(redirect) => connector.follow_redirect(&redirect, AttachTarget::AnyOwner).await,
                None => connector.connect(AttachTarget::AnyOwner, owner_hint.as_deref()).await,
            }
        };
        let connection = match inbound {
            Some(connection) => connection,
            None => tokio::select! {
                biased;
                Some(connection) = self.inbound.recv() => connection,
                result = dial => return result,
            },
        };
        connector.attach(connection, AttachTarget::AnyOwner).await
    }

    /// Publishes the reason why there is no session. A repeated reason is logged as a warning only once.
    fn set_disconnected(&self, reason: String) {
        if self.current_session.borrow().as_ref().err() == Some(&reason) {
            tracing::debug!(reason, "still not connected to the cluster");
        } else {
            tracing::warn!(reason, "not connected to the cluster; trying again");
        }
        self.current_session.send_modify(|current| *current = Err(reason));
    }

    /// Serves an owner and its successors until a session is lost.
    async fn serve(&mut self, mut attached: Attached, secret_changes: &mut watch::Receiver<()>) -> ConnectError {
        loop {
            let session_loops = self.activate_session(&attached);
            let next = self.wait_for_replacement(&attached, secret_changes).await;
            drop(session_loops);
            match next {
                Ok(next) => {
                    let previous = std::mem::replace(&mut attached, next).connection;
                    self.background.tracker.spawn(async move {
                        tokio::select! {
                            _ = previous.session.closed() => {}
                            () = sleep(OLD_SESSION_GRACE) => {}
                        }
                    });
                }
                Err(error) => return error,
            }
        }
    }

    /// Makes a session the current one, and sends reports and heartbeats over it until the returned guard is dropped.
    fn activate_session(&self, attached: &Attached) -> DropGuard {
        let Attached { connection, accepted, .. } = attached;
        if let Some(time_ms) = accepted.time_ms {
            self.connector.dispatcher.tasks.cluster_clock().set(time_ms);
        }
        let session = &connection.session;
        let cancel = CancellationToken::new();
        let reporter = self.connector.reporter.clone().run(session.clone());
        self.background.tracker.spawn(cancel.clone().run_until_cancelled_owned(reporter));
        let heartbeats =
            HeartbeatSender::new(attached, self.connector.dispatcher.tasks.clone(), self.connector.reporter.clone());
        self.background.tracker.spawn(cancel.clone().run_until_cancelled_owned(heartbeats.run()));
        let announcer = Arc::clone(&self.connector).announce_runtimes(session.clone());
        self.background.tracker.spawn(cancel.clone().run_until_cancelled_owned(announcer));
        let directories = connection.apply_directories(self.connector.dispatcher.directory.clone());
        self.background.tracker.spawn(cancel.clone().run_until_cancelled_owned(directories));
        let addresses = Arc::clone(&self.connector).remember_controls(attached);
        self.background.tracker.spawn(cancel.clone().run_until_cancelled_owned(addresses));
        let carrier = session.peer().carrier;
        tracing::info!(owner = accepted.owner_name, epoch = %accepted.epoch, %carrier, "connected to a control node");
        self.current_session.send_modify(|current| *current = Ok(session.clone()));
        cancel.drop_guard()
    }

    /// Waits for a session that replaces this one: with a new owner, without a tunnel, or authenticated with a new
    /// secret, because the old secret may expire soon. If the owner is cut off, the worker keeps this session until a
    /// successor accepts it.
    async fn wait_for_replacement(
        &mut self,
        current: &Attached,
        secret_changes: &mut watch::Receiver<()>,
    ) -> Result<Attached, ConnectError> {
        let connection = &current.connection;
        let mut directive = connection.directive.clone();
        let mut has_new_secret = false;
        let mut delay = None;
        let mut search_backoff = Backoff::new(SEARCH_BACKOFF_INITIAL, SEARCH_BACKOFF_MAX);
        let mut bypass_backoff = self.backoff.scaled(BYPASS_BACKOFF_FACTOR);
        loop {
            let mut bypass = None;
            tokio::select! {
                biased;
                close_info = connection.session.closed() => {
                    let successor = Redirect::new(&current.successor.borrow(), connection.carrier());
                    let owner_hint = Some(Box::new(OwnerHint { last_owner: connection.direct_session().peer().remote, successor }));
                    return Err(ConnectError { owner_hint, ..ConnectError::session_lost(close_info, connection.carrier()) });
                }
                Ok(()) = directive.changed() => {
                    delay = None;
                    match &*directive.borrow_and_update() {
                        OwnerDirective::Search(_) => {
                            tracing::warn!("the control node that owns this worker is cut off from the other control nodes; looking for a new owner");
                            delay = Some(search_backoff.next());
                            continue;
                        }
                        OwnerDirective::Stay => search_backoff.reset(),
                        OwnerDirective::Moved(_) => {}
                    }
                }
                Ok(()) = secret_changes.changed() => has_new_secret = true,
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
                direct = self.connector.bypass_tunnel(connection, &mut bypass_backoff), if delay.is_none() => {
                    bypass = Some(direct);
                }
            }
            let latest_directive = directive.borrow().clone();
            let result = match &latest_directive {
                // Reconnect from scratch, because a session that carries a tunnel was also authenticated with the old
                // secret.
                _ if has_new_secret => self.connector.connect(AttachTarget::AnyOwner, None).await,
                OwnerDirective::Stay => match (bypass, &connection.tunnel) {
                    (Some(direct), _) => self.connector.attach(direct, AttachTarget::AnyOwner).await,
                    // That attach has failed, but the owner may have accepted it and given up this session.
                    (None, Some(tunnel)) if delay.is_some() => self.connector.move_to(&tunnel.owner, connection).await,
                    (None, _) => continue,
                },
                OwnerDirective::Moved(owner) => self.connector.move_to(owner, connection).await,
                OwnerDirective::Search(addresses) => {
                    let redirect = Redirect::new(addresses, connection.carrier());
                    self.connector.follow_redirect(&redirect, AttachTarget::SuccessorOnly).await
                }
            };
            match result {
                Ok(next) => {
                    self.backoff.reset();
                    return Ok(next);
                }
                Err(error) => {
                    tracing::warn!(reason = error.message, "cannot replace the current session yet; keeping it open");
                    let backoff = if matches!(latest_directive, OwnerDirective::Search(_)) {
                        &mut search_backoff
                    } else {
                        &mut self.backoff
                    };
                    delay = Some(error.retry_after.unwrap_or_default() + backoff.next());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
