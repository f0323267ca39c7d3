//! The heartbeat of a session: shows that this worker lives, and renews the leases of its exclusive tasks.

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

/// Longest pause after a failure, or when the answer lacks a task.
const RETRY: Duration = Duration::from_secs(1);
/// Longest wait for an answer.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Sends the heartbeats of one session.
pub(super) struct Heartbeats {
    session: Session,
    /// The session around the tunnel, if there is one. It needs no pings either.
    tunnel: Option<Session>,
    /// An older owner knows only `lease`, and pings.
    is_known: bool,
    is_metered: bool,
    tasks: Supervisor,
    reporter: Reporter,
    /// The last list that the owner has sent.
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

    /// Runs until it is dropped. A change of the exclusive tasks is asked for at once.
    pub(super) async fn run(mut self) {
        let (mut needs, mut announced) = (self.tasks.lease_needs(), None);
        loop {
            let needed = needs.borrow_and_update().clone();
            let every = self.interval(&needed);
            if self.is_known && announced.replace(every) != Some(every) {
                self.announce(every).await;
            }
            let begun = Instant::now();
            let pause = match self.beat(&needed, TIMEOUT.min(every * 3)).await {
                Ok(()) if self.covers(&needed) => every,
                Ok(()) => every.min(RETRY),
                Err(failure) => {
                    tracing::debug!(%failure, "a heartbeat has failed");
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
        needed.tasks.iter().all(|(task, revision)| granted().any(|each| each == (task, revision)))
    }

    /// Makes both ends of the line expect heartbeats at this interval.
    async fn announce(&self, every: Duration) {
        let body = encode(&u64::try_from(every.as_millis()).unwrap_or(u64::MAX));
        for session in self.tunnel.iter().chain([&self.session]) {
            session.expect_heartbeats(every);
            // Fails only when the session has ended.
            let _ = session.notify(class::PACE, body.clone()).await;
        }
    }

    async fn beat(&mut self, needed: &LeaseNeeds, timeout: Duration) -> Result<(), Failure> {
        // A lease counts from before the request, however late its answer is read.
        let (asked, needs_leases) = (boot_ms(), !needed.tasks.is_empty());
        if self.is_known {
            let heartbeat = Heartbeat { leases: needs_leases.then_some(self.leases.number) };
            let reply: HeartbeatReply = self.ask(class::HEARTBEAT, encode(&heartbeat), timeout).await?;
            self.reporter.note_answer(reply.index, reply.same_name);
            if reply.report {
                self.reporter.report_soon();
            }
            if !reply.successor.is_empty() {
                let before = self.successor.send_replace(reply.successor);
                // Only the first: it may change whenever a worker joins the cluster.
                if before.is_empty() {
                    tracing::info!(address = %self.successor.borrow()[0], "the owner has named its successor");
                }
            }
            self.leases = reply.leases.unwrap_or_else(|| std::mem::take(&mut self.leases));
        } else if needs_leases {
            let Lease { tasks, .. } = self.ask(class::LEASE, Vec::new(), timeout).await?;
            self.leases.tasks =
                tasks.into_iter().map(|(task, revision)| (task, revision, LeaseLength::DEFAULT)).collect();
        }
        if needs_leases {
            self.tasks.grant(asked, self.leases.tasks.clone()).await;
        }
        Ok(())
    }

    async fn ask<T: DeserializeOwned>(&self, class: &str, body: Vec<u8>, timeout: Duration) -> Result<T, Failure> {
        let answer = self.session.request(class, body, timeout).await?;
        decode(&answer).map_err(|error| Failure::new(Code::Internal, format!("the owner's answer: {error}")))
    }
}
