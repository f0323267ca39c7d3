//! Keeps the launcher's picture of the containers current, from the engine's events.

use super::{Launcher, Progress};
use crate::tasks::clock::{boot_ms, millis};
use crate::tasks::compose::container::{Container, Status};
use crate::tasks::compose::events::{Action, Event};
use crate::tasks::compose::report::ProjectReport;
use crate::tasks::engine::Error;
use futures_util::stream::BoxStream;
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

/// How far back the events are read at the start of a run. The previous run may have begun to stop a container.
const REPLAY: Duration = Duration::from_secs(3600);
const SIGKILL: i32 = 9;

impl Launcher<'_> {
    /// Subscribes to the events, and then reads every container, so that no change is missed.
    pub(super) async fn connect(&mut self) -> Result<BoxStream<'static, Result<Event, Error>>, Error> {
        let replay = if self.judge.replicas.is_empty() { REPLAY } else { Duration::ZERO };
        let events = self.project.events(SystemTime::now() - replay).await?;
        let were_up = self.judge.replicas.values().filter(|replica| replica.container.is_up());
        let mut affected: BTreeSet<String> = were_up.map(|replica| replica.container.id.clone()).collect();
        affected.append(&mut self.unconfirmed_stops);
        self.refresh().await?;
        self.judge.inherit();
        for (id, replica) in &mut self.judge.replicas {
            if affected.contains(id) && replica.container.state.status == Status::Exited {
                replica.record_interruption();
            }
        }
        // The engine may have restarted containers that were paused.
        self.is_paused &= !self.orders.borrow().paused;
        Ok(events)
    }

    pub(super) fn lose_engine(&mut self, error: &Error) {
        let last = self.last_report.clone().unwrap_or_default();
        if last.engine_error.is_none() {
            self.report(ProjectReport { engine_error: Some(error.to_string()), ..last });
        }
    }

    /// Reads all containers.
    pub(super) async fn refresh(&mut self) -> Result<(), Error> {
        let containers = self.project.containers().await?;
        let mut gone: BTreeSet<String> = self.judge.replicas.keys().cloned().collect();
        for container in containers {
            gone.remove(&container.id);
            self.observe(container);
        }
        gone.iter().for_each(|id| self.forget(id));
        Ok(())
    }

    fn observe(&mut self, container: Container) {
        if container.is_replica() {
            let uptime = container.started_at().and_then(|time| time.elapsed().ok()).unwrap_or_default();
            self.has_run |= container.is_up();
            self.logs.follow(&container);
            self.judge.observe(container, millis(uptime), boot_ms());
        }
    }

    fn forget(&mut self, id: &str) {
        self.logs.forget(id);
        self.judge.forget(id);
    }

    pub(super) async fn handle(&mut self, event: Event) -> Result<(), Error> {
        let id = &event.actor.id;
        let is_past = event.time() < self.applied_at;
        if let Some(replica) = self.judge.replicas.get_mut(id) {
            let is_of_this_start = replica.container.started_at().is_none_or(|start| start <= event.time());
            let is_recent = event.time().elapsed().unwrap_or_default() <= replica.container.grace() + super::TICK;
            let is_own = is_past || self.progress == Progress::Applying;
            match event.action {
                Action::Die => replica.record_exit(event.number("exitCode").unwrap_or(1)),
                _ if !is_of_this_start => {}
                Action::Kill | Action::Stop if is_own => {
                    if is_recent {
                        replica.record_interruption();
                    }
                }
                Action::Kill if event.number("signal") != Some(SIGKILL) => replica.record_signal(),
                Action::Kill | Action::Stop => {
                    replica.record_stop();
                    self.unconfirmed_stops.insert(id.clone());
                }
                Action::Other => {}
            }
        }
        // Everything has been read since a past event, unless the clock was set back.
        if !is_past || self.applied_at > SystemTime::now() {
            match self.project.engine.inspect(id).await? {
                Some(container) => self.observe(container),
                None => self.forget(id),
            }
        }
        Ok(())
    }

    /// Pauses or resumes the containers as the guard has ordered.
    pub(super) async fn apply_pause(&mut self) -> Result<(), Error> {
        let is_wanted = self.orders.borrow_and_update().paused;
        // Compose cannot go on with paused containers.
        if is_wanted == self.is_paused || self.progress == Progress::Applying {
            return Ok(());
        }
        let action = if is_wanted { "pause" } else { "unpause" };
        for id in self.judge.replicas.keys() {
            // The engine rejects this if the container has exited or is in that state.
            let _ = self.project.engine.post(&format!("/containers/{id}/{action}")).call().await;
        }
        self.refresh().await?;
        self.is_paused = is_wanted;
        Ok(())
    }
}
