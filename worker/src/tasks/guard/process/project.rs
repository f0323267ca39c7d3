//! The guard's side of a Compose project: it gives the launcher orders in place of signals, and relays its reports.

use super::Guard;
use crate::clock::boot_ms;
use crate::tasks::guard::{Condition, send_json};
use crate::tasks::runtimes::compose::{DesiredProject, Ending, ProjectReport};
use rustix::process::Signal;
use tokio::net::UnixStream;

/// How long after the deadline of a stop a project's launcher may still remove the containers.
const REMOVAL_MARGIN_MS: u64 = 2000;

impl Guard<'_> {
    /// Handles a line from a project's launcher.
    pub(super) fn handle_report(&mut self, line: &str) {
        let Ok(report) = serde_json::from_str::<ProjectReport>(line) else {
            self.reported = serde_json::from_str(line).ok();
            return;
        };
        self.status.condition = Condition::of(&report);
        self.status.project = Some(report);
        self.status.is_preparing = false;
        self.send_status();
    }

    /// Tells a project's launcher what is due, and returns the time of the next step.
    pub(super) fn send_order(&mut self, launcher_pid: i32, launcher: &UnixStream) -> Option<u64> {
        let now = boot_ms();
        let due = self.desired.stop.filter(|stop| stop.term <= now);
        let ending =
            due.map(|stop| if self.desired.keeps_containers { Ending::Release } else { Ending::TakeDown(stop.kill) });
        let order = DesiredProject { paused: self.desired.paused, ending, is_healthy: self.desired.is_healthy };
        if self.order.replace(order) != Some(order) {
            send_json(launcher, &order);
        }
        let Some(stop) = due else { return self.desired.stop.map(|stop| stop.term) };
        let kill_at = stop.kill + REMOVAL_MARGIN_MS;
        if kill_at <= now {
            self.signal_all(launcher_pid, Signal::KILL);
        }
        (now < kill_at).then_some(kill_at)
    }
}
