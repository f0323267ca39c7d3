//! Sends the claim for a schedule tick in a background task, and retries until the cluster grants or rejects it.

use crate::tasks::setup::Context;
use longshore_spawn::JoinSet;
use longshore_wire::schedule::TickClaim;
use longshore_wire::{Code, Failure};
use std::time::Duration;
use tokio::sync::watch;

/// The delay between attempts to claim a tick of a schedule. It is long because even a rejected claim adds an entry to
/// the Raft log.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// An in-flight request for the cluster's permission to run one tick of a task's schedule. Dropping it cancels the
/// retries.
pub(super) struct PendingClaim {
    pub(super) claim: TickClaim,
    /// The result of the latest attempt to claim the tick.
    responses: watch::Receiver<Result<(), Failure>>,
    /// The background task that sends the claim. It is aborted on drop.
    _attempts: JoinSet<()>,
}

impl PendingClaim {
    /// Starts sending the claim for a scheduled tick to the cluster in the background, with retries.
    pub(super) fn start(claim: TickClaim, context: &Context) -> Self {
        let (sender, responses) = watch::channel(Ok(()));
        let mut attempts = JoinSet::new();
        let uplink = context.sockets.uplink().clone();
        let wakeup = context.sockets.supervisor_wakeup();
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
                tokio::time::sleep(RETRY_DELAY).await;
            }
        });
        Self { claim, responses, _attempts: attempts }
    }

    /// Returns the latest response, unless an earlier call has returned it.
    pub(super) fn take_response(&mut self) -> Option<Result<(), Failure>> {
        let response = self.responses.borrow_and_update();
        if response.has_changed() { Some(response.clone()) } else { None }
    }
}
