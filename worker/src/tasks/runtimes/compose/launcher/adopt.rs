//! Completes an adoption once the worker has judged it, and watches the adopted project.

use super::{Finished, Launcher, RECONNECT_DELAY};
use crate::tasks::process::lifecycle::RunOutcome;
use crate::tasks::runtimes::compose::events::Event;
use crate::tasks::runtimes::compose::hand_run::was_adopted;
use crate::tasks::runtimes::compose::report::AdoptionStep;
use crate::tasks::runtimes::compose::{Project, logs};
use crate::tasks::runtimes::engine::Error;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};
use longshore_wire::data::DataNote;
use std::time::SystemTime;

impl Launcher<'_> {
    /// Subscribes to the events of the project that is adopted, if there is one.
    pub(super) async fn watch_original(&mut self) -> Result<BoxStream<'static, Result<Event, Error>>, Error> {
        let Some(name) = &self.original else { return Ok(stream::pending().boxed()) };
        let events = self.project.other(name).events(SystemTime::now()).await?;
        self.check_original().await?;
        Ok(events.fuse().boxed())
    }

    pub(super) async fn check_original(&mut self) -> Result<(), Error> {
        let (Some(name), Some(adapted)) = (&self.original, &self.adapted) else { return Ok(()) };
        let is_on_trial = self.adoption.borrow().is_some();
        if is_on_trial {
            // Whatever starts them now would split the writes between two databases on one network.
            self.project.other(name).stop_containers(&|| u64::MAX, None).await?;
            self.has_lost_way_back = self.project.has_lost_way_back().await?;
        } else if was_adopted(self.project.tasks_dir(), name) {
            self.is_original_running = self.project.isolate_original(name, adapted.origin.as_ref()).await?;
        }
        Ok(())
    }

    /// Ends a trial that has passed. A project also stays if the old one cannot run again, as that is better than none.
    pub(super) fn advance_adoption(&mut self) {
        let mut adoption = self.adoption.borrow_mut();
        let Some(adoption) = adoption.as_mut().filter(|adoption| adoption.step == AdoptionStep::Trial) else { return };
        if self.orders.borrow().is_healthy == Some(true) || self.judge.has_completed() || self.has_lost_way_back {
            adoption.step = AdoptionStep::Completing;
            self.actions.push(complete(self.project).map(Finished::Adoption).boxed_local());
        }
    }

    pub(super) fn set_data_note(&mut self, note: Option<DataNote>) {
        note.iter().for_each(|note| logs::note(&format!("the task {}", note.text)));
        self.data_note = note;
    }

    /// Undoes an unfinished adoption after the project has been taken down.
    pub(super) async fn end_adoption(&self, outcome: RunOutcome) -> RunOutcome {
        let (RunOutcome::NotStarted { reason: cause, .. } | RunOutcome::Exited { description: cause, .. }) = &outcome;
        match self.project.end_adoption().await {
            Ok(Some(ending)) => RunOutcome::NotStarted { reason: format!("{ending}: {cause}"), permanent: true },
            Ok(None) => outcome,
            // The worker repeats this.
            Err(error) => {
                logs::note(&format!("cannot undo the adoption yet: {error}"));
                outcome
            }
        }
    }
}

/// Returns the task's note on the adoption.
async fn complete(project: &Project) -> Option<DataNote> {
    let note = project.describe_adoption();
    while let Err(error) = project.complete_adoption().await {
        logs::note(&error.to_string());
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
    note
}
