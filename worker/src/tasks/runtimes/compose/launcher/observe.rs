//! Keeps the launcher's picture of the containers current, from the engine's events.

use super::Launcher;
use crate::clock::{boot_ms, millis};
use crate::tasks::runtimes::compose::container::{Container, Status};
use crate::tasks::runtimes::compose::events::{Action, Event};
use crate::tasks::runtimes::compose::report::ProjectReport;
use crate::tasks::runtimes::engine::Error;
use futures_util::stream::BoxStream;
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

/// How far back the events are read at the start of a run. The previous run may have begun to stop a container.
const REPLAY: Duration = Duration::from_secs(3600);
const RECHECK_INTERVAL_MS: u64 = 1000;
const SIGHUP: i32 = 1;
const SIGKILL: i32 = 9;

impl Launcher<'_> {
    /// Subscribes to the events, and then reads every container, so that no change is missed.
    pub(super) async fn connect(&mut self) -> Result<BoxStream<'static, Result<Event, Error>>, Error> {
        let is_first = self.judge.replicas.is_empty();
        let replay = if is_first { REPLAY } else { Duration::ZERO };
        let events = self.project.events(SystemTime::now() - replay).await?;
        let were_up = self.judge.replicas.values().filter(|replica| replica.container.is_up());
        let mut affected: BTreeSet<String> = were_up.map(|replica| replica.container.id.clone()).collect();
        affected.append(&mut self.unconfirmed_stops);
        self.refresh().await?;
        self.judge.inherit();
        for (id, replica) in &mut self.judge.replicas {
            let has_exited_unseen = affected.contains(id) && replica.container.state.status == Status::Exited;
            if has_exited_unseen || (is_first && replica.container.is_stopping()) {
                replica.record_interruption();
            }
        }
        // The previous run may have ended during a pause, and the engine may have restarted containers that were paused.
        self.is_paused |=
            is_first && self.judge.replicas.values().any(|it| it.container.state.status == Status::Paused);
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
        let began = SystemTime::now();
        let containers = self.project.containers().await?;
        self.refreshed_at = began;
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
        let is_own = event.time() < self.applied_at || self.judge.is_applying();
        if let Some(replica) = self.judge.replicas.get_mut(id) {
            let is_of_this_start = replica.container.started_at().is_none_or(|start| start <= event.time());
            let is_recent = event.time().elapsed().unwrap_or_default() <= replica.container.grace() + super::TICK;
            match event.action {
                Action::Die => replica.record_exit(event.number("exitCode").unwrap_or(1)),
                _ if !is_of_this_start => {}
                Action::Kill if event.number("signal") == Some(SIGHUP) => replica.record_signal(),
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
        // Everything has been read since an earlier event, unless the clock was set back.
        if event.time() >= self.refreshed_at || self.refreshed_at > SystemTime::now() {
            self.inspect(id).await?;
        }
        Ok(())
    }

    async fn inspect(&mut self, id: &str) -> Result<(), Error> {
        match self.project.engine.inspect(id).await? {
            Some(container) => self.observe(container),
            None => self.forget(id),
        }
        Ok(())
    }

    /// Reads the containers whose next health check may cause no event.
    pub(super) async fn recheck(&mut self, now: u64) -> Result<(), Error> {
        if now >= self.recheck_at {
            self.recheck_at = now + RECHECK_INTERVAL_MS;
            for id in self.judge.unchecked_since_pause() {
                self.inspect(&id).await?;
            }
        }
        Ok(())
    }

    /// Pauses or resumes the containers as the guard has ordered.
    pub(super) async fn apply_pause(&mut self) -> Result<(), Error> {
        let is_wanted = self.orders.borrow_and_update().paused;
        if is_wanted == self.is_paused {
            return Ok(());
        }
        // `compose up` fails on paused containers.
        if self.judge.is_applying() {
            self.actions.clear();
            self.judge.cancel_up();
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
