//! Starts a project, and supervises its containers for as long as the run lasts.
//!
//! Compose itself runs only to start and to stop them: attached, it would take 35 MiB for each project.

use super::member::{Finding, Member};
use super::model::Model;
use super::{Predecessor, Project, logs, relay};
use crate::tasks::clock::boot_ms;
use crate::tasks::docker::{Engine, Error, block_on};
use crate::tasks::guard::{Condition, RunOutcome, RunPlan, ServiceCrashes};
use longshore_spawn::JoinSet;
use longshore_wire::verdict::STABLE_RUN_MS;
use std::io;
use std::pin::pin;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

/// How often the containers are inspected until the project is ready, and afterwards.
const STARTING_POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for the last output of the stopped containers.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a run has failed: an exit code, and a message for users.
struct Failure(i32, String);

impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self(1, message)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        error.to_string().into()
    }
}

/// One container of the project.
struct Container {
    id: String,
    service: String,
    member: Member,
    /// Alive while the container's output is being copied.
    attachment: Weak<()>,
}

struct Launcher<'a> {
    project: &'a Project,
    plan: &'a RunPlan,
    model: &'a Model,
    containers: Vec<Container>,
    outputs: JoinSet<()>,
}

impl Project {
    /// Runs the project until it is stopped, a service fails, or all have completed. Blocks.
    pub(in crate::tasks) fn run(&self, plan: &RunPlan, report: &dyn Fn(Condition)) -> Result<(), RunOutcome> {
        let not_started =
            |reason| RunOutcome::NotStarted { reason: self.redact(&plan.launch, reason), permanent: false };
        let run = async {
            let (model, _relays) = self.set_up(plan).await.map_err(not_started)?;
            let mut stop = signal(SignalKind::terminate()).map_err(|error| not_started(error.to_string()))?;
            let mut launcher =
                Launcher { project: self, plan, model: &model, containers: Vec::new(), outputs: JoinSet::new() };
            let result = tokio::select! {
                biased;
                _ = stop.recv() => Ok(()),
                result = launcher.supervise(report) => result,
            };
            let result = result.map_err(|Failure(code, message)| (code, self.redact(&plan.launch, message)));
            if let Err((_, message)) = &result {
                // Stopping takes a while, during which the task must not pass as healthy. The guard responds with
                // SIGTERM, which would also reach a Compose that had already started.
                report(Condition::Failed(message.clone()));
                stop.recv().await;
            }
            launcher.stop().await;
            result.map_err(|(code, description)| RunOutcome::Exited { code: Some(code), cause: None, description })
        };
        block_on(Box::pin(run)).map_err(|error| not_started(error.to_string()))?
    }

    /// Does everything that precedes the first container. Returns the model, and the relays of the flow's `uses`.
    async fn set_up(&self, plan: &RunPlan) -> Result<(Model, JoinSet<()>), String> {
        // The cleaner of the previous run could not do this if the engine was down.
        self.engine.remove_project(&self.name).await;
        let model = self.load(plan, Predecessor::Project, &AtomicU64::default()).await?;
        model.mounts.create()?;
        let mut relays = JoinSet::new();
        for (name, &port) in &plan.endpoints.uses {
            let listener = TcpListener::bind((self.engine.gateway().await?, port)).await;
            let listener = listener.map_err(|error| format!("uses.{name}: cannot listen on port {port}: {error}"))?;
            relays.spawn(relay::serve(listener, port, self.clone()));
        }
        Ok((model, relays))
    }
}

impl Launcher<'_> {
    /// Starts the containers, and returns when one has failed or all have completed.
    async fn supervise(&mut self, report: &dyn Fn(Condition)) -> Result<(), Failure> {
        let mut pause = signal(SignalKind::user_defined1())?;
        let mut resume = signal(SignalKind::user_defined2())?;
        self.start().await?;
        let (ready_at, mut crashes) = (Instant::now(), ServiceCrashes::default());
        report(Condition::Normal);
        for container in &mut self.containers {
            container.member.mark_project_ready();
        }
        let mut is_paused = false;
        loop {
            if !is_paused {
                let findings = self.inspect_all().await?;
                if findings.iter().all(|finding| *finding == Finding::Completed) {
                    return Ok(());
                }
                let next = self.add_crashes(crashes.clone(), &findings, ready_at);
                if next != crashes {
                    crashes = next;
                    report(Condition::Restarted(crashes.clone()));
                }
            }
            tokio::select! {
                biased;
                _ = pause.recv() => {
                    is_paused = true;
                    self.post_to_all("pause").await;
                }
                _ = resume.recv() => {
                    is_paused = false;
                    self.post_to_all("unpause").await;
                }
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Adds the crashes among the findings to the earlier ones.
    fn add_crashes(&self, mut crashes: ServiceCrashes, findings: &[Finding], ready_at: Instant) -> ServiceCrashes {
        for (container, finding) in self.containers.iter().zip(findings) {
            if let Finding::Exited { exit, is_crash: true } = finding {
                let message = format!("service '{}' {exit}", container.service);
                crashes = ServiceCrashes { count: crashes.count + 1, message, at: boot_ms(), is_recovering: true };
            }
        }
        // Once the project has run for a while, the restart of one service no longer takes the others out of use.
        if findings.iter().all(Finding::is_settled) || ready_at.elapsed() >= Duration::from_millis(STABLE_RUN_MS) {
            crashes.is_recovering = false;
        }
        crashes
    }

    /// Creates and starts the containers, and waits until each is ready or has completed.
    async fn start(&mut self) -> Result<(), Failure> {
        let Self { project, plan, model, .. } = *self;
        // Attach before starting, so that no output is lost.
        project.call(&plan.launch, model, &["up", "--no-start"]).await?;
        for (service, listed) in project.containers().await? {
            let id = listed["Id"].as_str().unwrap_or_default().to_owned();
            let rules = model.rules.get(&service).copied().unwrap_or_default();
            let member = Member::new(if project.has_secrets { rules.with_secrets() } else { rules });
            let mut container = Container { id, service, member, attachment: Weak::new() };
            container.attach(&project.engine, &mut self.outputs).await.map_err(|error| container.failure(&error))?;
            self.containers.push(container);
        }
        let start_all = || project.call(&plan.launch, model, &["up", "--detach", "--no-recreate"]);
        let mut up = pin!(start_all());
        let (mut result, mut has_exits) = (None, false);
        loop {
            tokio::select! {
                finished = &mut up, if result.is_none() => result = Some(finished),
                () = sleep(STARTING_POLL_INTERVAL) => {}
            }
            // A container's state explains a failure better than Compose does.
            let findings = self.inspect_all().await?;
            has_exits |= findings.iter().any(|finding| matches!(finding, Finding::Exited { .. }));
            match &result {
                Some(Err(cause)) if !has_exits => return Err(cause.clone().into()),
                // Compose gives up at a dependency's first exit, since it knows nothing of the restart policy.
                Some(Err(_)) if !self.containers.iter().any(|container| container.member.awaits_restart()) => {
                    up.set(start_all());
                    (result, has_exits) = (None, false);
                }
                Some(Ok(())) if findings.iter().all(Finding::is_settled) => return Ok(()),
                _ => {}
            }
        }
    }

    /// Inspects each container, and restarts those that are due.
    async fn inspect_all(&mut self) -> Result<Vec<Finding>, Failure> {
        let mut findings = Vec::new();
        for container in &mut self.containers {
            let finding = container.inspect(&self.project.engine, &mut self.outputs).await;
            match finding.map_err(|error| container.failure(&error))? {
                Finding::Failed(code, description) => {
                    return Err(Failure(code, format!("service '{}' {description}", container.service)));
                }
                finding => findings.push(finding),
            }
        }
        while self.outputs.try_join_next().is_some() {}
        Ok(findings)
    }

    /// Stops the services in the order of their dependencies. The guard's cleaner then kills and removes what is left.
    async fn stop(&mut self) {
        self.post_to_all("unpause").await;
        // The guard enforces the deadline.
        let _ = self.project.call(&self.plan.launch, self.model, &["stop"]).await;
        let _ = timeout(OUTPUT_DRAIN_TIMEOUT, async { while self.outputs.join_next().await.is_some() {} }).await;
    }

    /// Errors are ignored: the engine rejects these actions if a container has exited or is in that state.
    async fn post_to_all(&self, action: &str) {
        for Container { id, .. } in &self.containers {
            let _ = self.project.engine.post(&format!("/containers/{id}/{action}")).call().await;
        }
    }
}

impl Container {
    async fn inspect(&mut self, engine: &Engine, outputs: &mut JoinSet<()>) -> Result<Finding, Error> {
        let details = engine.get(&format!("/containers/{}/json", self.id)).call().await?;
        let finding = self.member.observe(&details, Instant::now());
        match &finding {
            Finding::Exited { exit, .. } => logs::note(&self.service, &format!("{exit}; restarting the service")),
            Finding::Restart => {
                self.attach(engine, outputs).await?;
                engine.post(&format!("/containers/{}/start", self.id)).call().await?;
            }
            // An operator has restarted it through the engine. If it has just exited, the next inspection says so.
            Finding::Ready
                if self.attachment.strong_count() == 0 && engine.state(&self.id).await?["Running"] == true =>
            {
                drop(self.attach(engine, outputs).await);
            }
            _ => {}
        }
        Ok(finding)
    }

    async fn attach(&mut self, engine: &Engine, outputs: &mut JoinSet<()>) -> Result<(), Error> {
        let attached = engine.attach(&self.id).await?;
        let (token, service) = (Arc::new(()), self.service.clone());
        self.attachment = Arc::downgrade(&token);
        outputs.spawn(async move {
            logs::copy(attached, &service).await;
            drop(token);
        });
        Ok(())
    }

    fn failure(&self, error: &Error) -> Failure {
        let cause = if error.is_not_found() { "its container was removed".to_owned() } else { error.to_string() };
        format!("service '{}' has failed: {cause}", self.service).into()
    }
}
