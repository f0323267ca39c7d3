//! Decides the trial of an adoption.

use super::{Finished, Launcher, Progress, RECONNECT_DELAY};
use crate::tasks::process::lifecycle::RunOutcome;
use crate::tasks::runtimes::compose::report::{AdoptionStep, ServiceState};
use crate::tasks::runtimes::compose::{Project, logs};
use futures_util::FutureExt as _;
use longshore_wire::data::DataNote;

/// How long the services may take to become ready, while the old project is down.
const TRIAL_TIMEOUT_MS: u64 = 15 * 60_000;

/// How a trial has ended. Texts are for users.
pub(super) enum TrialEnd {
    Adopted(Option<String>),
    Failed(String),
    /// The end could not be recorded, so the trial continues.
    Postponed(String),
}

impl Launcher<'_> {
    /// Ends the trial once the new project is healthy, or has failed for good. One that recovers has not: a database may
    /// be unhealthy for a while after a power cut, and its rows are not in the original.
    pub(super) fn judge_adoption(&mut self, now: u64) {
        let mut adoption = self.adoption.borrow_mut();
        let Some(adoption) = adoption.as_mut().filter(|adoption| adoption.step == AdoptionStep::Trial) else { return };
        let is_healthy = self.orders.borrow().is_healthy;
        let is_ready =
            self.progress == Progress::Done && self.up.is_ready && self.judge.states().all(ServiceState::works);
        let unready_since = self.unready_since.take().unwrap_or(now);
        self.unready_since = (!is_ready).then_some(unready_since);
        let mut standings = self.last_report.iter().flat_map(|report| report.services.values().chain([&report.up]));
        let failure = match standings.find(|it| it.state == ServiceState::Failed).and_then(|it| it.fault.clone()) {
            Some((_, message)) => Some(self.redact(message)),
            None if is_healthy == Some(false) => Some("the flow's health check fails".to_owned()),
            None if now >= unready_since + TRIAL_TIMEOUT_MS => {
                Some(format!("not ready after {} minutes", TRIAL_TIMEOUT_MS / 60_000))
            }
            None if is_ready
                && (is_healthy == Some(true) || self.judge.states().all(|it| it == ServiceState::Completed)) =>
            {
                None
            }
            None => return,
        };
        adoption.step = AdoptionStep::Completing;
        self.actions.push(end_trial(self.project, failure).map(Finished::Trial).boxed_local());
    }

    /// Returns an outcome if the adoption must be undone.
    pub(super) fn finish_trial(&mut self, end: TrialEnd) -> Option<RunOutcome> {
        let mut adoption = self.adoption.take()?;
        match end {
            TrialEnd::Adopted(note) => {
                self.set_data_note(note.map(|text| DataNote { text: text.into(), is_loss: false }));
            }
            TrialEnd::Failed(reason) => return Some(RunOutcome::NotStarted { reason, permanent: true }),
            TrialEnd::Postponed(reason) => {
                logs::note(&reason);
                adoption.step = AdoptionStep::Trial;
                self.adoption.replace(Some(adoption));
            }
        }
        None
    }

    pub(super) fn set_data_note(&mut self, note: Option<DataNote>) {
        note.iter().for_each(|note| logs::note(&format!("the task {}", note.text)));
        self.data_note = note;
    }

    /// Undoes an unfinished adoption after the project has been taken down. The task then waits for an operator, because
    /// each attempt stops the old project.
    pub(super) async fn end_adoption(&self, outcome: RunOutcome) -> RunOutcome {
        let (RunOutcome::NotStarted { reason: cause, .. } | RunOutcome::Exited { description: cause, .. }) = &outcome;
        match self.project.end_adoption().await {
            Ok(Some(old)) => {
                let reason = format!("the adoption has failed, and {old}: {cause}; `task restart` tries again");
                RunOutcome::NotStarted { reason, permanent: true }
            }
            Ok(None) => outcome,
            // The worker repeats this.
            Err(error) => {
                logs::note(&format!("cannot undo the adoption yet: {error}"));
                outcome
            }
        }
    }
}

/// A failing project stays if the old one cannot run again, because that is better than none.
async fn end_trial(project: &Project, failure: Option<String>) -> TrialEnd {
    if let Some(reason) = failure
        && !project.has_lost_way_back().await.unwrap_or(false)
    {
        return TrialEnd::Failed(reason);
    }
    let note = project.describe_adoption();
    let Err(reason) = project.complete_adoption().await else { return TrialEnd::Adopted(note) };
    tokio::time::sleep(RECONNECT_DELAY).await;
    TrialEnd::Postponed(reason)
}
