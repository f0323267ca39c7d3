//! Stops and removes a project's containers. It needs no model, so the worker can finish it after a power cut.

use super::container::{Container, Status};
use super::model::Model;
use super::{Project, logs};
use crate::clock::{boot_ms, millis};
use crate::tasks::runtimes::engine::{Error, WORKER_LABEL, elements};
use crate::tasks::runtimes::plan::RunPlan;
use futures_util::future::join_all;
use longshore_archive::compose::items;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How often a service checks whether it is its turn to stop.
const TURN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A request of a Compose that was just killed may still create or start a container.
const MAX_REMOVAL_ROUNDS: usize = 3;

/// Returns the time of the boot clock by which all containers must have stopped. It may move closer.
pub(super) type Deadline<'a> = &'a (dyn Fn() -> u64 + Sync);

/// The running containers of one service.
#[derive(Default)]
struct Group {
    containers: Vec<Container>,
    is_stopped: AtomicBool,
}

impl Project {
    /// Stops each service after those that depend on it, but early enough for its whole `stop_grace_period`. With a
    /// model, `pre_stop` hooks run too.
    pub(super) async fn stop_containers(
        &self,
        deadline: Deadline<'_>,
        model: Option<(&RunPlan, &Model)>,
    ) -> Result<(), Error> {
        let depends = |container: &Container, name: &str| match model
            .and_then(|(_, model)| model.services.get(container.service()))
        {
            Some(service) => service.depends_on.contains_key(name),
            None => container.depends_on(name),
        };
        self.stop_in_order(deadline, &depends, model).await
    }

    /// Like [`Self::stop_containers`]. `depends` says whether a container depends on a service.
    pub(super) async fn stop_in_order(
        &self,
        deadline: Deadline<'_>,
        depends: &(dyn Fn(&Container, &str) -> bool + Sync),
        model: Option<(&RunPlan, &Model)>,
    ) -> Result<(), Error> {
        let mut groups: BTreeMap<String, Group> = BTreeMap::new();
        for container in self.containers().await? {
            if container.state.status == Status::Paused {
                self.engine.post(&format!("/containers/{}/unpause", container.id)).call().await?;
            }
            if container.may_run() {
                groups.entry(container.service().to_owned()).or_default().containers.push(container);
            }
        }
        let definition = |name: &str| model.and_then(|(_, model)| model.services.get(name));
        let waits_for = |name: &str, other: &Group| {
            !other.is_stopped.load(Ordering::Relaxed) && other.containers.iter().any(|it| depends(it, name))
        };
        let stops = groups.iter().map(|(name, group)| async {
            let grace_ms = group.containers.iter().map(|it| millis(it.grace())).max().unwrap_or_default();
            while groups.values().any(|other| waits_for(name, other)) && boot_ms() + grace_ms < deadline() {
                sleep(TURN_POLL_INTERVAL).await;
            }
            if let Some((plan, model)) = model
                && definition(name).is_some_and(|service| !items(service.get("pre_stop")).is_empty())
            {
                let left_ms = deadline().saturating_sub(boot_ms());
                self.stop_with_hooks(plan, model, name, left_ms.saturating_sub(grace_ms).max(left_ms / 2)).await;
            }
            let results = join_all(group.containers.iter().map(|it| self.stop_container(it, deadline()))).await;
            group.is_stopped.store(true, Ordering::Relaxed);
            results
        });
        join_all(stops).await.into_iter().flatten().collect()
    }

    /// Has Compose stop a service. It sends no signal if a hook fails or hangs, so the caller stops the service too.
    async fn stop_with_hooks(&self, plan: &RunPlan, model: &Model, service: &str, limit_ms: u64) {
        let stopped = timeout(Duration::from_millis(limit_ms), self.call(plan, model, &["stop", service])).await;
        if let Err(reason) = stopped.unwrap_or_else(|_| Err(Error::other("it takes too long").into())) {
            logs::note(&format!(
                "Compose has not stopped service '{service}': {}",
                self.redact(&plan.launch, reason.to_string())
            ));
        }
    }

    async fn stop_container(&self, container: &Container, deadline: u64) -> Result<(), Error> {
        let left = Duration::from_secs(deadline.saturating_sub(boot_ms()).div_ceil(1000));
        match self.engine.stop_for("stop", &container.id, container.grace().min(left)).await {
            Err(error) if error.is_not_found() => Ok(()),
            stopped => stopped,
        }
    }

    /// Stops and removes all containers, and what only they need. The data and the networks stay.
    pub(super) async fn take_down(&self, deadline: Deadline<'_>) -> Result<(), Error> {
        let mut removed = Ok(());
        for _ in 0..MAX_REMOVAL_ROUNDS {
            self.stop_containers(deadline, None).await?;
            // Without `v=true`: an anonymous volume of the engine may have data that `engine_volumes` has not moved yet.
            let paths = Vec::from_iter(self.containers().await?.iter().map(|it| format!("/containers/{}", it.id)));
            if paths.is_empty() {
                self.remove_volumes().await?;
                return Ok(self.content().remove_unused(&[])?);
            }
            removed = join_all(paths.iter().map(|path| self.engine.delete(path))).await.into_iter().collect();
        }
        removed.and(Err(Error::other("its containers keep returning")))
    }

    /// Removes the volumes that lead into the task's data directory, because that directory can move.
    async fn remove_volumes(&self) -> Result<(), Error> {
        let listed = self.engine.list("/volumes", &[self.label(), WORKER_LABEL.to_owned()]).await?;
        for name in elements(&listed["Volumes"]).iter().filter_map(|volume| volume["Name"].as_str()) {
            // The engine refuses while a container of another project uses it.
            let _ = self.engine.delete(&format!("/volumes/{name}")).await;
        }
        Ok(())
    }
}
