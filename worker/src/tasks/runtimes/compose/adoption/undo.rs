//! The way back from an adoption. It needs no model, so the worker can finish it after a power cut.

use super::clear;
use super::record::{Adoption, Original, Stage};
use crate::tasks::runtimes::compose::Project;
use crate::tasks::runtimes::compose::container::{Container, HealthStatus, Policy};
use crate::tasks::runtimes::engine::Error;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a container waits for the health check of one that it depends on.
const DEPENDENCY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Adoption {
    /// Names an old container that was running, and is not among `containers`.
    fn find_missing(&self, containers: &[Container]) -> Option<&str> {
        let is_missing = |id: &String| !containers.iter().any(|container| container.id == *id);
        self.containers.iter().find(|(id, it)| it.was_running && is_missing(id)).map(|(_, it)| it.name.as_str())
    }
}

impl Project {
    /// Ends any adoption, after the task's own containers are gone. If the old project must run again, returns how that
    /// has gone, for users. Fails only if it must be called again.
    pub(in crate::tasks::runtimes::compose) async fn end_adoption(&self) -> Result<Option<String>, Error> {
        let Some(mut adoption) = Adoption::read(&self.dir)? else { return Ok(None) };
        match adoption.stage {
            Stage::Adopted => {
                return self.complete_adoption().await.map(|()| None).map_err(|it| Error::other(&it.to_string()));
            }
            Stage::Copying => {
                // A partial copy may have filled the disk. What cannot be removed is set aside.
                let _ = clear(&adoption.data);
                // The engine finishes a stop that has begun, and ignores a start meanwhile.
                self.other(&adoption.project).stop_containers(&|| u64::MAX, None).await?;
            }
            Stage::Undone => return Ok(None),
            Stage::Trial | Stage::Undoing => {}
        }
        adoption.enter(Stage::Undoing, &self.dir)?;
        let mut waiting = self.other(&adoption.project).containers().await?;
        let mut problem = adoption.find_missing(&waiting).map(|name| format!("container '{name}' is gone"));
        let mut restored: Vec<Container> = Vec::new();
        while !waiting.is_empty() {
            let is_free = |it: &Container| !waiting.iter().any(|other| adoption.depends(it, other.service()));
            let container = waiting.remove(waiting.iter().position(is_free).unwrap_or(0));
            let Some(original) = adoption.containers.get(&container.id) else { continue };
            match self.restore(&container, original, &restored).await {
                Err(Error::Rejected { message, .. }) => {
                    problem = Some(format!("container '{}': {message:.80}", original.name))
                }
                result => result?,
            }
            restored.push(container);
        }
        let ending = match problem {
            Some(_) => "must be started by hand",
            None if adoption.containers.values().any(|it| it.was_running) => "runs again",
            None => "is stopped, as before",
        };
        adoption.problem = problem;
        adoption.enter(Stage::Undone, &self.dir)?;
        Ok(Some(format!("the adoption has failed, and project '{}' {ending}", adoption.project)))
    }

    /// Whether a prune has removed containers that the way back needs.
    pub(in crate::tasks::runtimes::compose) async fn has_lost_way_back(&self) -> Result<bool, Error> {
        let Some(adoption) = Adoption::read(&self.dir)? else { return Ok(false) };
        Ok(adoption.find_missing(&self.other(&adoption.project).containers().await?).is_some())
    }

    async fn restore(&self, container: &Container, original: &Original, restored: &[Container]) -> Result<(), Error> {
        if container.name() != original.name {
            self.engine.rename(&container.id, &original.name).await?;
        }
        if original.policy.name != Policy::No {
            self.engine.set_restart_policy(&container.id, original.policy).await?;
        }
        if !original.was_running || !container.is_replica() {
            return Ok(());
        }
        let deadline = Instant::now() + DEPENDENCY_TIMEOUT;
        let is_starting = |it: Container| it.is_up() && it.state.health.status == HealthStatus::Starting;
        for dependency in restored.iter().filter(|other| container.awaits_health_of(other.service())) {
            while Instant::now() < deadline && self.engine.inspect(&dependency.id).await?.is_some_and(is_starting) {
                sleep(POLL_INTERVAL).await;
            }
        }
        self.engine.post(&format!("/containers/{}/start", container.id)).call().await.map(drop)
    }
}
