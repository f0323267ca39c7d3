//! Grants a worker the leases for the exclusive tasks that it may run.

use super::{Proxies, WorkerConnection};
use longshore_wire::heartbeat::LeaseGrant;
use longshore_wire::{Code, Failure};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A lease request may overtake the report of a new task, or the commit that reopens a reconnected worker. Its reply is
/// delayed for up to this long to wait for them.
const REPLY_DELAY: Duration = Duration::from_secs(1);
/// How often a delayed lease request checks whether the leases can be granted.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Proxies {
    /// Returns the leases for the worker of a session.
    ///
    /// # Errors
    /// Without a quorum, or if this node does not manage the worker over this session.
    pub(crate) async fn grant_leases(
        &self,
        connection: &WorkerConnection,
        session_id: u64,
    ) -> Result<Vec<LeaseGrant>, Failure> {
        let group = &self.options.group;
        let worker = connection.worker();
        // The wait also delays the renewal of the other leases, so the timeout scales with the shortest one.
        let deadline = Instant::now() + group.state().flows().tasks().shortest_lease(worker).scale(REPLY_DELAY);
        // This read starts after the request has arrived, so any closing that it misses was committed after the worker
        // sent it.
        group.read_index().await?;
        loop {
            let report = match connection.view().report {
                Some(report) if connection.is_current_session(session_id) && self.owned_epoch(worker).is_some() => {
                    report
                }
                _ => {
                    return Err(Failure::new(
                        Code::NotOwner,
                        "this control node does not own this worker; attach again",
                    ));
                }
            };
            let state = group.state();
            let tasks = if connection.clone_may_hold_lease() {
                Vec::new()
            } else {
                state.flows().leases().grants(worker, &report.tasks)
            };
            let is_complete = state
                .flows()
                .tasks()
                .leased_on(worker)
                .all(|task| tasks.iter().any(|(covered, ..)| *covered == task.id));
            if is_complete || Instant::now() >= deadline {
                return Ok(tasks);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
