//! Session heartbeats, which prove that this worker is alive and renew the leases of its exclusive tasks.

use super::connection::{Attached, Connection};
use super::report::Reporter;
use crate::tasks::{LeaseNeeds, Supervisor, boot_ms};
use longshore_transport::Session;
use longshore_wire::heartbeat::{HEARTBEAT, Heartbeat, HeartbeatReply, Leases, METERED_HEARTBEAT};
use longshore_wire::lease::LeaseLength;
use longshore_wire::level::HEARTBEATS;
use longshore_wire::worker::Lease;
use longshore_wire::{ClusterUri, Code, Failure, class, decode, encode};
use serde::de::DeserializeOwned;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Maximum delay before the next heartbeat after a failure, or after a response that lacks a required lease.
const RETRY: Duration = Duration::from_secs(1);
/// Upper bound for the timeout of one heartbeat.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Sends the heartbeats of one session.
pub(super) struct Heartbeats {
    session: Session,
    /// The outer session, if `session` runs in a tunnel. Heartbeats replace its pings too.
    tunnel: Option<Session>,
    /// Older owners support only `lease` requests and pings.
    is_known: bool,
    is_metered: bool,
    tasks: Supervisor,
    reporter: Reporter,
    /// The most recent lease list from the owner.
    leases: Leases,
    successor: watch::Sender<Vec<ClusterUri>>,
}

impl Heartbeats {
    pub(super) fn new(attached: &Attached, tasks: Supervisor, reporter: Reporter) -> Self {
        let Connection { session, tunnel, .. } = &attached.connection;
        Self {
            session: session.clone(),
            tunnel: tunnel.clone(),
            is_known: attached.accepted.level >= HEARTBEATS,
            is_metered: tasks.is_metered(),
            tasks,
            reporter,
            leases: Leases::default(),
            successor: attached.successor.clone(),
        }
    }

    /// Runs until the future is dropped. A change in the set of exclusive tasks triggers an immediate heartbeat.
    pub(super) async fn run(mut self) {
        let mut needs = self.tasks.lease_needs();
        let mut announced_interval = None;
        loop {
            let needed = needs.borrow_and_update().clone();
            let every = self.interval(&needed);
            if self.is_known && announced_interval.replace(every) != Some(every) {
                self.announce(every).await;
            }
            let begun = Instant::now();
            let pause = match self.beat(&needed, TIMEOUT.min(every * 3)).await {
                Ok(()) if self.covers(&needed) => every,
                Ok(()) => every.min(RETRY),
                Err(failure) => {
                    tracing::debug!(%failure, "heartbeat failed");
                    if needed.tasks.is_empty() { every } else { every.min(RETRY) }
                }
            };
            if let Ok(Err(_)) = timeout_at(begun + pause, needs.changed()).await {
                return;
            }
        }
    }

    fn interval(&self, needed: &LeaseNeeds) -> Duration {
        if self.is_metered && needed.tasks.is_empty() { METERED_HEARTBEAT } else { needed.shortest.scale(HEARTBEAT) }
    }

    fn covers(&self, needed: &LeaseNeeds) -> bool {
        let granted = || self.leases.tasks.iter().map(|(task, revision, _)| (task, revision));
        needed.tasks.iter().all(|(task, revision)| granted().any(|lease| lease == (task, revision)))
    }

    /// Configures both ends of the connection to expect heartbeats at this interval.
    async fn announce(&self, every: Duration) {
        let body = encode(&u64::try_from(every.as_millis()).unwrap_or(u64::MAX));
        for session in self.tunnel.iter().chain([&self.session]) {
            session.expect_heartbeats(every);
            // This fails only if the session is closed.
            let _ = session.notify(class::PACE, body.clone()).await;
        }
    }

    async fn beat(&mut self, needed: &LeaseNeeds, timeout: Duration) -> Result<(), Failure> {
        // A lease is measured from before the request was sent, no matter how late the response is read.
        let requested_at_ms = boot_ms();
        let needs_leases = !needed.tasks.is_empty();
        if self.is_known {
            let heartbeat = Heartbeat { leases: needs_leases.then_some(self.leases.number) };
            let reply: HeartbeatReply = self.ask(class::HEARTBEAT, encode(&heartbeat), timeout).await?;
            self.reporter.note_answer(reply.index, reply.same_name);
            if reply.report {
                self.reporter.report_soon();
            }
            if !reply.successor.is_empty() {
                let before = self.successor.send_replace(reply.successor);
                // Log only the first successor, because it may change whenever a worker joins the cluster.
                if before.is_empty() {
                    tracing::info!(address = %self.successor.borrow()[0], "the owner has named its successor");
                }
            }
            if let Some(leases) = reply.leases {
                self.leases = leases;
            }
        } else if needs_leases {
            let Lease { tasks, .. } = self.ask(class::LEASE, Vec::new(), timeout).await?;
            self.leases.tasks =
                tasks.into_iter().map(|(task, revision)| (task, revision, LeaseLength::DEFAULT)).collect();
        }
        if needs_leases {
            self.tasks.grant(requested_at_ms, self.leases.tasks.clone()).await;
        }
        Ok(())
    }

    async fn ask<T: DeserializeOwned>(&self, class: &str, body: Vec<u8>, timeout: Duration) -> Result<T, Failure> {
        let answer = self.session.request(class, body, timeout).await?;
        decode(&answer)
            .map_err(|error| Failure::new(Code::Internal, format!("cannot decode the owner's response: {error}")))
    }
}
