//! Follows a queued upgrade. The download is a job that may be requeued, and the trial is maintenance.

use super::{ACK_TIMEOUT, JobRunner, Verdict, decode_part, is_worth_retrying, messages};
use crate::workers::AttachedSession;
use longshore_state::queue::{End, QueueCommand, TargetState};
use longshore_transport::{Head, Session};
use longshore_wire::job::ResponsePart;
use longshore_wire::level::release_numbers;
use longshore_wire::maintenance::Progress;
use longshore_wire::upgrade::UpgradeState;
use longshore_wire::{Code, Failure, Outcome, class, decode_all, encode};
use ulid::Ulid;

impl JobRunner {
    pub(super) async fn upgrade(&mut self, session: Option<Session>) -> Verdict {
        if self.needs_release {
            let release = match self.follow(session).await {
                Verdict::Finish(End::Succeeded(release)) => release,
                verdict => return verdict,
            };
            if let Err(failure) = self.check_release(&release) {
                return Verdict::Finish(End::Failed(failure));
            }
            if self.is_closed() {
                return Verdict::Requeue;
            }
            self.commit(QueueCommand::Release { job: self.job }).await;
            if self.context.group.state().queue().current(self.job).is_none() {
                return Verdict::Leave;
            }
        }
        let verdict = self.maintain().await;
        let has_rolled_back = matches!(&verdict, Verdict::Finish(end) if end.state() == TargetState::Failed);
        // A power cut or a failing line also ends a trial, and one such worker would halt the entry for all others. The
        // target stays started meanwhile, so that a bad binary still reaches only one wave.
        if has_rolled_back && self.download_again().await { self.maintain().await } else { verdict }
    }

    /// Returns whether the worker is ready for another trial. Its rollback has deleted the binary.
    async fn download_again(&mut self) -> bool {
        let Some(attached) = self.context.proxies.attached(self.job.worker).filter(|_| !self.is_closed()) else {
            return false;
        };
        (self.boot, self.next_part) = (attached.boot, 0);
        matches!(self.follow(Some(attached.session)).await, Verdict::Finish(End::Succeeded(_))) && !self.is_closed()
    }

    /// Whether the entry has been cancelled, has halted or has expired.
    fn is_closed(&self) -> bool {
        self.context.group.state().queue().current(self.job).is_some_and(|(entry, _)| entry.closed.is_some())
    }

    /// An entry may wait for a year, during which its worker can get a later release in another way.
    fn check_release(&self, release: &str) -> Result<(), Failure> {
        let state = self.context.group.state();
        let Some(node) = state.nodes().node(self.job.worker) else { return Ok(()) };
        if release_numbers(release).is_none_or(|new| Some(new) >= release_numbers(&node.release)) {
            return Ok(());
        }
        let message =
            format!("the worker runs {}, which is newer than {release}; downgrade it without --queue", node.version());
        Err(Failure::new(Code::Conflict, message))
    }

    /// Starts the trial of the new binary, unless it has started. Returns `None` without a reply.
    pub(super) async fn request_trial(&self, attached: &AttachedSession) -> Option<Progress> {
        let head = Head { class: class::ASK, worker: Some(self.job.worker), id: Ulid::generate().into() };
        let reply = attached.session.request(head, encode(&messages::trial_request(&self.request)?), ACK_TIMEOUT).await;
        let state = match decode_part(&reply.ok()?) {
            ResponsePart::More(bytes) | ResponsePart::Last(bytes) => decode_all(&bytes).ok()?.pop()?,
            // The worker has restarted since the download, which is therefore repeated.
            ResponsePart::Failed(failure) if failure.code == Code::NotFound => {
                return Some(Progress::Failed(Failure::new(Code::Unavailable, failure.message)));
            }
            ResponsePart::Failed(failure) if failure.outcome == Outcome::NotDone && !is_worth_retrying(&failure) => {
                return Some(Progress::Failed(failure));
            }
            // A worker that is about to restart refuses jobs.
            _ => return None,
        };
        Some(match state {
            UpgradeState::Running(release) => Progress::Done(format!("runs release {release}")),
            UpgradeState::RolledBack(reason) => {
                let message = format!("the new binary failed, and the worker rolled back to the old one: {reason}");
                Progress::Failed(Failure { outcome: Outcome::Done, ..Failure::new(Code::Internal, message) })
            }
            _ => Progress::Running(Failure::unknown(Code::Timeout, "the trial of the new binary has not ended")),
        })
    }
}
