//! Terminates the process group of an `exec` command.

use crate::tasks::process::{group_states, signal_group};
use rustix::process::Signal;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time between SIGTERM and SIGKILL.
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// How long background processes have to call setsid(2) after the command has exited.
const DETACH_TIMEOUT: Duration = Duration::from_millis(500);
/// The detach timeout while a process of the group is waiting for a CPU or the disk, as on an overloaded machine.
const BUSY_DETACH_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the group is polled. Its id cannot be reused while it has a member.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Waits for processes that are about to leave the group. `setsid X` exits before its child has left.
pub(super) async fn wait_for_detach(group: i32) {
    let start = Instant::now();
    loop {
        let states = group_states(group);
        let limit = if states.contains(['R', 'D']) { BUSY_DETACH_TIMEOUT } else { DETACH_TIMEOUT };
        if states.is_empty() || start.elapsed() > limit {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Sends SIGTERM to the group, and SIGKILL to any process that remains after the grace period.
pub(super) async fn stop(group: i32) {
    signal_group(group, Signal::TERM);
    // A stopped process does not handle SIGTERM until it is resumed.
    signal_group(group, Signal::CONT);
    let start = Instant::now();
    while !group_states(group).is_empty() && start.elapsed() < STOP_GRACE_PERIOD {
        sleep(POLL_INTERVAL).await;
    }
    signal_group(group, Signal::KILL);
}
