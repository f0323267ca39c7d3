//! Holds a task still for `data save --pause`.
//!
//! The pause is renewed like a lease, and the task's guard enforces its end. The task therefore resumes even if the
//! worker dies or hangs.

use super::{Message, Supervisor};
use crate::clock::boot_ms;
use crate::tasks::data::DataKey;
use std::time::Duration;
use tokio::sync::mpsc;

/// How long a pause outlasts its last renewal.
const PAUSE_LENGTH_MS: u64 = 10_000;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

impl Supervisor {
    /// Runs `work`, and meanwhile pauses the tasks that use this data. The pause takes a moment to begin.
    pub(super) async fn while_paused<T>(&self, data: DataKey, work: impl Future<Output = T>) -> T {
        let pause = Pause { actor: &self.sender, data };
        let renewals = async {
            loop {
                pause.set_end(boot_ms() + PAUSE_LENGTH_MS);
                tokio::time::sleep(RENEWAL_INTERVAL).await;
            }
        };
        tokio::select! {
            result = work => result,
            never = renewals => never,
        }
    }
}

/// Ends the pause on drop.
struct Pause<'a> {
    actor: &'a mpsc::Sender<Message>,
    data: DataKey,
}

impl Pause<'_> {
    fn set_end(&self, until: u64) {
        // If the mailbox is full, the next renewal or the expiry makes up for it.
        let _ = self.actor.try_send(Message::Pause { data: self.data.clone(), until });
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.set_end(0);
    }
}
