//! Ends the process group of a command.

use crate::tasks::process::{group_states, signal_group};
use rustix::process::Signal;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(5);
/// Time for background processes to call setsid(2) after the command has exited.
const DETACH: Duration = Duration::from_millis(500);
/// The same while one of them waits for a CPU or the disk, as on an overloaded machine.
const DETACH_BUSY: Duration = Duration::from_secs(5);
/// How often the group is checked. Its id cannot be reused while it has a member.
const POLL: Duration = Duration::from_millis(25);

/// Waits for processes that are about to leave the group. `setsid X` exits before its child has done so.
pub(super) async fn let_detach(group: i32) {
    let start = Instant::now();
    loop {
        let states = group_states(group);
        let limit = if states.contains(['R', 'D']) { DETACH_BUSY } else { DETACH };
        if states.is_empty() || start.elapsed() > limit {
            return;
        }
        sleep(POLL).await;
    }
}

/// Sends SIGTERM, and SIGKILL to what is left after the grace period.
pub(super) async fn stop(group: i32) {
    signal_group(group, Signal::TERM);
    // A stopped process would not see SIGTERM.
    signal_group(group, Signal::CONT);
    let start = Instant::now();
    while !group_states(group).is_empty() && start.elapsed() < GRACE {
        sleep(POLL).await;
    }
    signal_group(group, Signal::KILL);
}
