//! Sends the claim for a schedule tick in a background task, and retries until the cluster grants or rejects it.

use crate::tasks::Context;
use longshore_wire::schedule::TickClaim;
use longshore_wire::{Code, Failure};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Delay between attempts. It is long because even a rejected claim adds an entry to the Raft log.
const RETRY: Duration = Duration::from_secs(5);

/// A claim that is in flight. Dropping it cancels the retries.
pub(super) struct Claiming {
    pub(super) claim: TickClaim,
    answers: watch::Receiver<Result<(), Failure>>,
    _attempts: JoinSet<()>,
}

impl Claiming {
    pub(super) fn start(claim: TickClaim, context: &Context) -> Self {
        let (sender, answers) = watch::channel(Ok(()));
        let mut attempts = JoinSet::new();
        let uplink = context.sockets.uplink().clone();
        let wakeup = context.sockets.news();
        let request = claim.clone();
        attempts.spawn(async move {
            loop {
                let response = uplink.claim_tick(&request).await;
                let is_decided = match &response {
                    Ok(()) => true,
                    Err(failure) => failure.code == Code::Conflict,
                };
                drop(sender.send_replace(response));
                wakeup.notify_one();
                if is_decided {
                    return;
                }
                tokio::time::sleep(RETRY).await;
            }
        });
        Self { claim, answers, _attempts: attempts }
    }

    /// Returns the latest response, unless an earlier call has returned it.
    pub(super) fn take(&mut self) -> Option<Result<(), Failure>> {
        let response = self.answers.borrow_and_update();
        if response.has_changed() { Some(response.clone()) } else { None }
    }
}
