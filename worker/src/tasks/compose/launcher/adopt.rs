//! Decides the trial of an adoption.

use super::{Finished, Launcher, Progress, RECONNECT_DELAY};
use crate::tasks::compose::logs;
use crate::tasks::compose::report::{AdoptionStep, ServiceState};
use crate::tasks::guard::RunOutcome;
use futures_util::FutureExt as _;
use longshore_wire::data::DataNote;

impl Launcher<'_> {
    /// Completes an adoption once the new project is healthy. Returns an outcome if that has failed for good. One that
    /// recovers has not: a database may be unhealthy for a while after a power cut, and its rows are not in the original.
    pub(super) fn judge_adoption(&mut self) -> Option<RunOutcome> {
        let mut adoption = self.adoption.borrow_mut();
        let step = &mut adoption.as_mut().filter(|adoption| adoption.step == AdoptionStep::Trial)?.step;
        let is_healthy = self.orders.borrow().is_healthy;
        let mut standings = self.last_report.iter().flat_map(|report| report.services.values().chain([&report.up]));
        let fault = standings.find(|it| it.state == ServiceState::Failed).and_then(|it| it.fault.clone());
        let of_check = (is_healthy == Some(false)).then(|| "the flow's health check fails".to_owned());
        if let Some(reason) = fault.map(|(_, message)| self.redact(message)).or(of_check) {
            return Some(RunOutcome::NotStarted { reason, permanent: true });
        }
        let has_passed =
            |state: ServiceState| state == ServiceState::Completed || (state.works() && is_healthy == Some(true));
        if self.progress == Progress::Done && self.up.is_ready && self.judge.states().all(has_passed) {
            *step = AdoptionStep::Completing;
            let project = self.project;
            let complete = async move {
                let result = project.complete_adoption().await;
                if result.is_err() {
                    tokio::time::sleep(RECONNECT_DELAY).await;
                }
                Finished::Adoption(result)
            };
            self.actions.push(complete.boxed_local());
        }
        None
    }

    pub(super) fn finish_adoption(&mut self, result: Result<(), String>) {
        let Some(mut adoption) = self.adoption.take() else { return };
        match result {
            Ok(()) => {
                let text = format!("has adopted project '{}'", adoption.project).into();
                self.set_data_note(Some(DataNote { text, is_loss: false }));
            }
            Err(reason) => {
                logs::note(&reason);
                adoption.step = AdoptionStep::Trial;
                self.adoption.replace(Some(adoption));
            }
        }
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
