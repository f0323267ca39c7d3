//! Sends the claim of a tick, beside the supervisor's loop, until the cluster has decided it.

use crate::tasks::Context;
use longshore_wire::schedule::TickClaim;
use longshore_wire::{Code, Failure};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Pause before a claim is repeated. One that the state machine refuses is an entry in the log.
const RETRY: Duration = Duration::from_secs(5);

/// The attempts end when this is dropped.
pub(super) struct Claiming {
    pub(super) claim: TickClaim,
    answers: watch::Receiver<Result<(), Failure>>,
    _attempts: JoinSet<()>,
}

impl Claiming {
    pub(super) fn start(claim: TickClaim, context: &Context) -> Self {
        let ((sender, answers), mut attempts) = (watch::channel(Ok(())), JoinSet::new());
        let (uplink, news, sent) = (context.sockets.uplink().clone(), context.sockets.news(), claim.clone());
        attempts.spawn(async move {
            loop {
                let answer = uplink.claim_tick(&sent).await;
                let is_decided = !answer.as_ref().is_err_and(|failure| failure.code != Code::Conflict);
                drop(sender.send_replace(answer));
                news.notify_one();
                if is_decided {
                    return;
                }
                tokio::time::sleep(RETRY).await;
            }
        });
        Self { claim, answers, _attempts: attempts }
    }

    /// The answer, if there is a new one.
    pub(super) fn take(&mut self) -> Option<Result<(), Failure>> {
        let answer = self.answers.borrow_and_update();
        answer.has_changed().then(|| answer.clone())
    }
}
