//! A task's container: its configuration, and how the launcher starts and supervises it.

use super::{Engine, RegistryLogin, WORKER_LABEL, account, block_on, describe_error, image, short_hash};
use crate::tasks::account::Account;
use crate::tasks::guard::{LaunchSpec, PauseMode, REMOVE_CONTAINER_SUBCOMMAND, RUN_ID_VAR, RunOutcome, RunPlan};
use crate::users::{MAX_PROCESSES, UnixIdentity};
use bollard::Docker;
use bollard::container::LogOutput;
use bollard::errors::Error;
use bollard::models::{
    ContainerCreateBody, HealthConfig, HostConfig, HostConfigLogConfig, Mount, MountType, ResourcesUlimits,
};
use bollard::query_parameters::{AttachContainerOptions, CreateContainerOptions, KillContainerOptions};
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use longshore_archive::template::Dirs;
use longshore_wire::task::{Limits, StopSignal, TaskSpec};
use rustix::process::{getegid, geteuid};
use serde::{Deserialize, Serialize};
use std::io::{self, Write as _};
use std::path::Path;
use tokio::signal::unix::{SignalKind, signal};

/// The mount point of the unpacked archive in the container.
pub(super) const APP_DIR: &str = "/longshore/app";
/// The mount point of the task's rendered files in the container.
const CONFIG_DIR: &str = "/longshore/config";
/// The mount point of the task's data directory in the container.
const DATA_DIR: &str = "/longshore/data";
/// The mount point of the directory with the app socket in the container.
const SOCKET_DIR: &str = "/longshore/socket";
/// The CFS period to which the CPU quota applies, in microseconds.
const CPU_PERIOD_MICROS: i64 = 100_000;

/// The stream of a container's stdout and stderr.
type Output = BoxStream<'static, Result<LogOutput, Error>>;

/// Returns a task's directories as seen from inside its container.
pub(in crate::tasks) fn dirs() -> Dirs {
    Dirs { app: APP_DIR.into(), config: CONFIG_DIR.into(), data: DATA_DIR.into() }
}

/// The Docker-specific part of a run's plan.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in crate::tasks) struct Container {
    pub(super) engine: Engine,
    pub(super) name: String,
    image: String,
    /// Overrides the image's entrypoint, unless it is empty.
    entry: Vec<String>,
    user: UnixIdentity,
    /// The passwd and group entry to add to the container for the app's user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    account: Option<Account>,
    /// The container's resource limits, such as memory and CPU.
    pub(in crate::tasks) limits: Limits,
}

impl Container {
    /// Converts a run's plan to run in a container, which takes over the plan's user and limits. `binary` is the path
    /// of the Longshore binary, which the cleanup process runs to remove the container.
    pub(in crate::tasks) fn add_to_plan(engine: &Engine, binary: &Path, spec: &TaskSpec, plan: &mut RunPlan) {
        let name = format!("longshore-{}", plan.id);
        let worker_identity = UnixIdentity { uid: geteuid().as_raw(), gid: getegid().as_raw(), groups: Vec::new() };
        plan.pause = PauseMode::Signals;
        plan.cleanup = vec![binary.into(), REMOVE_CONTAINER_SUBCOMMAND.into(), (&engine.socket).into(), (&name).into()];
        plan.container = Some(Self {
            engine: engine.clone(),
            name,
            image: spec.settings.image.clone().unwrap_or_default(),
            entry: spec.settings.entry.clone(),
            user: plan.launch.user.take().unwrap_or(worker_identity),
            account: plan.launch.account.take().map(|account| Account { home: DATA_DIR.into(), ..account }),
            limits: std::mem::take(&mut plan.limits),
        });
    }

    /// Returns the Unix identity of the container's processes.
    pub(in crate::tasks) const fn user(&self) -> &UnixIdentity {
        &self.user
    }

    /// Pulls or loads the image unless the engine has it, and returns its name. An error is a message for users.
    pub(in crate::tasks) async fn provide_image(&self, launch: &LaunchSpec) -> Result<String, String> {
        let docker = self.engine.client().map_err(describe_error)?;
        let login = launch.variables.0.get(RegistryLogin::ENV_VAR).and_then(|value| RegistryLogin::parse(value));
        let image = image::ensure_present(&docker, &launch.dir, &self.image, login.as_ref()).await;
        image.map_err(|error| format!("cannot get the image '{}': {}", self.image, describe_error(error)))
    }

    /// Runs the container until it exits. Returns the exit code, or an error if the code alone does not describe the
    /// outcome. Blocks.
    pub(in crate::tasks) fn run(&self, plan: &RunPlan, on_started: impl FnOnce()) -> Result<i32, RunOutcome> {
        let not_started = |reason| RunOutcome::NotStarted { reason, permanent: false };
        let run_to_exit = async {
            let docker = self.engine.client().map_err(|error| not_started(describe_error(error)))?;
            let image = self.provide_image(&plan.launch).await.map_err(not_started)?;
            let start_error = |error| not_started(format!("cannot start the container: {}", describe_error(error)));
            let output = self.start(&docker, self.config(image, plan)).await.map_err(start_error)?;
            let engine_error = |error| RunOutcome::Exited {
                code: None,
                cause: None,
                description: format!("killed: {}", describe_error(error)),
            };
            let code = self.supervise(&docker, output, plan.stop_signal, on_started).await.map_err(engine_error)?;
            self.check_oom(&docker, code).await
        };
        block_on(run_to_exit).map_err(|error| not_started(error.to_string()))?
    }

    /// Creates and starts the container, and returns its output stream.
    async fn start(&self, docker: &Docker, config: ContainerCreateBody) -> Result<Output, Error> {
        let options = CreateContainerOptions { name: Some(self.name.clone()), ..Default::default() };
        for warning in docker.create_container(Some(options), config).await?.warnings {
            // For example, a warning that this machine cannot limit memory.
            writeln!(io::stderr(), "docker: {warning}")?;
        }
        if let Some(account) = &self.account {
            account::add(docker, &self.name, account).await;
        }
        // Attach before starting, so that no output is lost.
        let options = AttachContainerOptions { stream: true, stdout: true, stderr: true, ..Default::default() };
        let attached = docker.attach_container(&self.name, Some(options)).await?;
        docker.start_container(&self.name, None).await?;
        Ok(attached.output)
    }

    /// Forwards output and signals until the container exits. Returns its exit code.
    async fn supervise(
        &self,
        docker: &Docker,
        mut output: Output,
        stop_signal: StopSignal,
        on_started: impl FnOnce(),
    ) -> Result<i32, Error> {
        let mut pause = signal(SignalKind::user_defined1())?;
        let mut resume = signal(SignalKind::user_defined2())?;
        let mut stop = signal(SignalKind::terminate())?;
        on_started();
        loop {
            // Errors are ignored: the engine rejects these requests if the container has exited or is in that state.
            tokio::select! {
                biased;
                _ = pause.recv() => drop(docker.pause_container(&self.name).await),
                _ = resume.recv() => drop(docker.unpause_container(&self.name).await),
                _ = stop.recv() => {
                    let _ = docker.unpause_container(&self.name).await;
                    let options = KillContainerOptions { signal: stop_signal.name().to_owned() };
                    let _ = docker.kill_container(&self.name, Some(options)).await;
                }
                chunk = output.next() => match chunk.transpose()? {
                    Some(LogOutput::StdErr { message }) => io::stderr().write_all(&message)?,
                    Some(other) => io::stdout().write_all(other.as_ref()).and_then(|()| io::stdout().flush())?,
                    None => break,
                },
            }
        }
        let code = match docker.wait_container(&self.name, None).next().await {
            Some(Err(Error::DockerContainerWaitError { code, .. })) => code,
            Some(response) => response?.status_code,
            None => return Err(io::Error::other("the Docker engine has stopped").into()),
        };
        Ok(u8::try_from(code).unwrap_or(u8::MAX).into())
    }

    /// Returns the exit code, or an out-of-memory outcome if the container was OOM-killed.
    async fn check_oom(&self, docker: &Docker, code: i32) -> Result<i32, RunOutcome> {
        let state = docker.inspect_container(&self.name, None).await.ok().and_then(|container| container.state);
        if code == 0 || state.is_none_or(|state| state.oom_killed != Some(true)) {
            return Ok(code);
        }
        let limit = self.limits.memory.map(|bytes| format!("its limit is {} MiB", bytes.div_ceil(1 << 20)));
        let description = format!(
            "out of memory ({}); exited with code {code}",
            limit.as_deref().unwrap_or("the machine's memory is exhausted")
        );
        Err(RunOutcome::Exited { code: Some(code), cause: None, description })
    }

    /// Builds the engine's request to create the container for a run.
    fn config(&self, image: String, RunPlan { id, launch, .. }: &RunPlan) -> ContainerCreateBody {
        let env = launch.env.iter().filter_map(|(name, value)| match name.as_str() {
            _ if launch.variables.0.contains_key(name) => None,
            "LONGSHORE_CONFIG" => Some(format!("{name}={CONFIG_DIR}")),
            "HOME" | "LONGSHORE_DATA" => Some(format!("{name}={DATA_DIR}")),
            "LONGSHORE_SOCKET" => Some(format!("{name}={SOCKET_DIR}/{}", Path::new(value).file_name()?.display())),
            // The image has its own executables and locales.
            "PATH" | "LANG" | "LC_ALL" | "LC_CTYPE" => None,
            _ => Some(format!("{name}={}", value.display())),
        });
        let rendered = launch.variables.0.iter().filter(|(name, _)| *name != RegistryLogin::ENV_VAR);
        let env = env.chain(rendered.map(|(name, value)| format!("{name}={value}")));
        let worker = short_hash(launch.dir.parent().unwrap_or(&launch.dir));
        ContainerCreateBody {
            image: Some(image),
            entrypoint: Some(self.entry.clone()).filter(|entry| !entry.is_empty()),
            working_dir: self.entry.first().filter(|program| program.starts_with("./")).map(|_| APP_DIR.to_owned()),
            env: Some(env.chain([format!("{RUN_ID_VAR}={id}")]).collect()),
            user: Some(format!("{}:{}", self.user.uid, self.user.gid)),
            labels: Some([(WORKER_LABEL.to_owned(), worker)].into()),
            healthcheck: Some(HealthConfig { test: Some(vec!["NONE".to_owned()]), ..Default::default() }),
            host_config: Some(self.host_config(launch)),
            ..Default::default()
        }
    }

    /// Builds the container's mounts, security options and resource limits.
    fn host_config(&self, launch: &LaunchSpec) -> HostConfig {
        let path = |variable| launch.env.iter().find(|(name, _)| name == variable).map(|(_, value)| Path::new(value));
        // Mount the socket's directory, because a restarted worker creates a new socket.
        let sockets = path("LONGSHORE_SOCKET").and_then(Path::parent);
        let mounts = [(Some(launch.dir.as_path()), APP_DIR), (path("LONGSHORE_DATA"), DATA_DIR), (sockets, SOCKET_DIR)];
        let config = path("LONGSHORE_CONFIG").map(|config| (Some(config), CONFIG_DIR));
        let mounts = mounts.into_iter().chain(config).map(|(source, target)| Mount {
            typ: Some(MountType::BIND),
            source: source.map(|source| source.display().to_string()),
            target: Some(target.to_owned()),
            read_only: Some(target != DATA_DIR),
            ..Default::default()
        });
        let to_i64 = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
        let nofile_ulimit =
            |limit| vec![ResourcesUlimits { name: Some("nofile".to_owned()), soft: Some(limit), hard: Some(limit) }];
        let Limits { memory, cpu, open_files } = self.limits;
        HostConfig {
            mounts: Some(mounts.collect()),
            network_mode: Some("host".to_owned()),
            group_add: Some(self.user.groups.iter().map(ToString::to_string).collect()),
            cap_drop: Some(vec!["ALL".to_owned()]),
            // An image may contain setuid executables.
            security_opt: Some(vec!["no-new-privileges".to_owned()]),
            // As PID 1 the app would ignore SIGTERM. The cleaner finds the engine's init process by its environment.
            init: Some(true),
            // The guard stores the output.
            log_config: Some(HostConfigLogConfig { typ: Some("none".to_owned()), config: None }),
            pids_limit: Some(to_i64(MAX_PROCESSES)),
            memory: memory.map(to_i64),
            memory_swap: memory.map(to_i64),
            cpu_period: cpu.map(|_| CPU_PERIOD_MICROS),
            cpu_quota: cpu.map(|millicores| i64::from(millicores) * CPU_PERIOD_MICROS / 1000),
            ulimits: open_files.map(to_i64).map(nofile_ulimit),
            ..Default::default()
        }
    }
}
