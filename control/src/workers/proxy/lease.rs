//! Answers a worker that asks which exclusive tasks it may run.

use super::{Proxies, WorkerConnection};
use longshore_wire::heartbeat::Grant;
use longshore_wire::{Code, Failure};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The question may overtake the report of a new task, or the commit that opens a returned worker. It waits so long for them,
/// and looks so often.
const HOLD: Duration = Duration::from_secs(1);
const CHECK: Duration = Duration::from_millis(50);

impl Proxies {
    /// The leases for the worker of a session.
    ///
    /// # Errors
    /// Without a majority, and when this node does not drive the worker over this session.
    pub(crate) async fn lease(&self, connection: &WorkerConnection, session: u64) -> Result<Vec<Grant>, Failure> {
        let (group, worker) = (&self.shared.group, connection.worker());
        // The leases of the other tasks wait too.
        let until = Instant::now() + group.state().shortest_lease(worker).scale(HOLD);
        // Begun after the question has arrived: a closing that this read misses was committed after the worker had asked.
        group.read_index().await?;
        loop {
            let report = connection.view().report.filter(|_| connection.uses(session) && self.owned(worker).is_some());
            let moved = || Failure::new(Code::NotOwner, "this control node does not own this worker; attach again");
            let (report, state) = (report.ok_or_else(moved)?, group.state());
            let tasks = if connection.clone_may_run() { Vec::new() } else { state.covered(worker, &report.tasks) };
            let is_whole = state.leased_tasks(worker).all(|task| tasks.iter().any(|(covered, ..)| *covered == task.id));
            if is_whole || Instant::now() >= until {
                return Ok(tasks);
            }
            sleep(CHECK).await;
        }
    }
}
