//! Session heartbeats, which prove that this worker is alive and renew the leases of its exclusive tasks.

use super::connection::{Attached, Connection};
use super::report::Reporter;
use crate::clock::boot_ms;
use crate::tasks::{RequiredLeases, Supervisor};
use longshore_transport::Session;
use longshore_wire::heartbeat::{HEARTBEAT_INTERVAL, Heartbeat, HeartbeatReply, Leases, METERED_HEARTBEAT_INTERVAL};
use longshore_wire::{ClusterUri, Code, Failure, class, decode, encode};
use serde::de::DeserializeOwned;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Maximum delay before the next heartbeat after a failure, or after a response that lacks a required lease.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Upper bound for the timeout of one heartbeat.
const MAX_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends the heartbeats of one session.
pub(super) struct HeartbeatSender {
    session: Session,
    /// The outer session, if `session` runs in a tunnel. Heartbeats replace its pings too.
    tunnel: Option<Session>,
    /// Whether the network link is metered, in which case heartbeats are less frequent.
    is_metered: bool,
    tasks: Supervisor,
    reporter: Reporter,
    /// The most recent lease list from the owner.
    leases: Leases,
    /// Publishes the addresses of the control node that takes over this worker if its owner fails.
    successor: watch::Sender<Vec<ClusterUri>>,
}

impl HeartbeatSender {
    pub(super) fn new(attached: &Attached, tasks: Supervisor, reporter: Reporter) -> Self {
        let Connection { session, tunnel, .. } = &attached.connection;
        Self {
            session: session.clone(),
            tunnel: tunnel.as_ref().map(|tunnel| tunnel.outer_session.clone()),
            is_metered: tasks.is_metered(),
            tasks,
            reporter,
            leases: Leases::default(),
            successor: attached.successor.clone(),
        }
    }

    /// Runs until the future is dropped. A change in the set of exclusive tasks triggers an immediate heartbeat.
    pub(super) async fn run(mut self) {
        let mut required_leases = self.tasks.required_leases();
        let mut announced_interval = None;
        loop {
            let required = required_leases.borrow_and_update().clone();
            let interval = self.interval(&required);
            if announced_interval.replace(interval) != Some(interval) {
                self.announce_interval(interval).await;
            }
            let started_at = Instant::now();
            let delay = match self.send_heartbeat(&required, MAX_HEARTBEAT_TIMEOUT.min(interval * 3)).await {
                Ok(()) if self.has_all_leases(&required) => interval,
                Ok(()) => interval.min(RETRY_DELAY),
                Err(failure) => {
                    tracing::debug!(%failure, "heartbeat failed");
                    if required.tasks.is_empty() { interval } else { interval.min(RETRY_DELAY) }
                }
            };
            if let Ok(Err(_)) = timeout_at(started_at + delay, required_leases.changed()).await {
                return;
            }
        }
    }

    /// Returns the heartbeat interval, which is shorter for short leases, and longer on a metered link without leases.
    fn interval(&self, required: &RequiredLeases) -> Duration {
        if self.is_metered && required.tasks.is_empty() {
            METERED_HEARTBEAT_INTERVAL
        } else {
            required.shortest_length.scale(HEARTBEAT_INTERVAL)
        }
    }

    fn has_all_leases(&self, required: &RequiredLeases) -> bool {
        let granted = || self.leases.tasks.iter().map(|(task, revision, _)| (task, revision));
        required.tasks.iter().all(|(task, revision)| granted().any(|lease| lease == (task, revision)))
    }

    /// Configures both ends of the connection to expect heartbeats at this interval.
    async fn announce_interval(&self, interval: Duration) {
        let body = encode(&u64::try_from(interval.as_millis()).unwrap_or(u64::MAX));
        for session in self.tunnel.iter().chain([&self.session]) {
            session.expect_heartbeats(interval);
            // This fails only if the session is closed.
            let _ = session.notify(class::PACE, body.clone()).await;
        }
    }

    /// Sends one heartbeat, and passes the leases that the owner grants to the supervisor.
    async fn send_heartbeat(&mut self, required: &RequiredLeases, timeout: Duration) -> Result<(), Failure> {
        // A lease is measured from before the request was sent, no matter how late the response is read.
        let requested_at_ms = boot_ms();
        let needs_leases = !required.tasks.is_empty();
        let heartbeat = Heartbeat {
            leases: needs_leases.then_some(self.leases.number),
            time: self.tasks.cluster_clock().differs(),
        };
        let reply: HeartbeatReply = self.request(class::HEARTBEAT, encode(&heartbeat), timeout).await?;
        self.reporter.record_response(reply.index, reply.same_name);
        if let Some(time_ms) = reply.time_ms {
            self.tasks.cluster_clock().set(time_ms);
        }
        if reply.report {
            self.reporter.request_report();
        }
        if !reply.successor.is_empty() {
            let previous = self.successor.send_replace(reply.successor);
            // Log only the first successor, because it may change whenever a worker joins the cluster.
            if previous.is_empty() {
                tracing::info!(address = %self.successor.borrow()[0], "the owner has named its successor, the control node that takes over this worker on failure");
            }
        }
        if let Some(leases) = reply.leases {
            self.leases = leases;
        }
        if needs_leases {
            self.tasks.grant_leases(requested_at_ms, self.leases.tasks.clone()).await;
        }
        Ok(())
    }

    /// Sends a request to the control node that owns this worker, and decodes the response. `class` names the type of
    /// request.
    async fn request<T: DeserializeOwned>(&self, class: &str, body: Vec<u8>, timeout: Duration) -> Result<T, Failure> {
        let response = self.session.request(class, body, timeout).await?;
        decode(&response)
            .map_err(|error| Failure::new(Code::Internal, format!("cannot decode the owner's response: {error}")))
    }
}
