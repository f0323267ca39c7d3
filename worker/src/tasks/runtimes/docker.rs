//! The `docker` runtime: each run is a container in the machine's Docker engine.
//!
//! ```text
//! guard ─┬─▶ launcher ── signals ──▶ engine ─▶ container
//!        │            ◀─ output, exit code ──
//!        └─▶ cleaner: kills the container's first process, then has the engine remove it
//! ```
//!
//! The launcher lives as long as the container, so the guard treats it like any other task. The engine runs as root, so
//! no app setting may give a container more privileges than the app's own processes have.

mod account;
mod check;
mod volumes;

use super::engine::{
    ContainerExec, Engine, EngineInfo, Error, OutputDecoder, Pull, PullPolicy, RUN_LABEL, RegistryLogin, WORKER_LABEL,
    block_on, elements, load_image, worker_id,
};
use super::plan::{PauseMode, REMOVE_CONTAINER_SUBCOMMAND, RUN_ID_VAR, RunPlan};
use crate::tasks::process::account::Account;
use crate::tasks::process::launch_spec::{DATA_FROM_VAR, LaunchSpec};
use crate::tasks::process::lifecycle::RunOutcome;
use crate::users::{MAX_PROCESSES, UnixIdentity};
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use longshore_archive::template::Dirs;
use longshore_wire::shell::{ShellOutput, ShellRequest};
use longshore_wire::task::{Limits, StopSignal, TaskSpec};
use rustix::process::{getegid, geteuid};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::atomic::AtomicU64;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::codec::FramedRead;
use volumes::Volumes;

/// The mount point of the unpacked archive in the container.
const APP_DIR: &str = "/longshore/app";
/// The mount point of the task's rendered files in the container.
const CONFIG_DIR: &str = "/longshore/config";
/// The mount point of the task's data directory in the container.
const DATA_DIR: &str = "/longshore/data";
/// The mount point of the data directory of `data_from` in the container.
const DATA_FROM_DIR: &str = "/longshore/data-from";
/// The mount point of the directory with the app socket in the container.
const SOCKET_DIR: &str = "/longshore/socket";
/// The CFS period to which the CPU quota applies, in microseconds.
const CPU_PERIOD_MICROS: i64 = 100_000;

/// The stream of a container's stdout and stderr.
type Output = BoxStream<'static, io::Result<ShellOutput>>;

/// Returns a task's directories as seen from inside its container.
pub(crate) fn dirs() -> Dirs {
    Dirs { app: APP_DIR.into(), config: CONFIG_DIR.into(), data: DATA_DIR.into() }
}

/// The Docker-specific part of a run's plan.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Container {
    engine: Engine,
    name: String,
    image: String,
    /// Overrides the image's entrypoint, unless it is empty.
    entry: Vec<String>,
    user: UnixIdentity,
    /// The passwd and group entry to add to the container for the app's user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    account: Option<Account>,
    /// The container's resource limits, such as memory and CPU.
    pub(crate) limits: Limits,
}

impl Container {
    /// Converts a run's plan to run in a container, which takes over the plan's user and limits. `binary` is the path
    /// of the Longshore binary, which the cleanup process runs to remove the container.
    pub(crate) fn add_to_plan(engine: &Engine, binary: &Path, spec: &TaskSpec, plan: &mut RunPlan) {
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
    pub(crate) const fn user(&self) -> &UnixIdentity {
        &self.user
    }

    /// Prepares a command of `task exec`. Returns `None` if the container is paused or not running.
    pub(crate) async fn create_exec(&self, request: &ShellRequest) -> io::Result<Option<ContainerExec>> {
        self.engine.create_shell(&self.name, request).await
    }

    /// Checks that the engine can run the container, and provides its image. An error is a message for users.
    pub(crate) async fn prepare(&self, plan: &RunPlan, progress: &AtomicU64) -> Result<(), String> {
        self.check_engine().await?;
        self.provide_image(plan, progress).await.map(drop)
    }

    async fn check_engine(&self) -> Result<EngineInfo, String> {
        let security = self.engine.info().await?;
        security.check_container(geteuid().as_raw()).map(|()| security)
    }

    /// Pulls or loads the image unless the engine has it, and returns its name.
    async fn provide_image(&self, plan: &RunPlan, progress: &AtomicU64) -> Result<String, String> {
        let launch = &plan.launch;
        let find = |host| RegistryLogin::find(&launch.variables.0, host);
        let host = longshore_archive::registry::host_of(&self.image);
        let login = find(Some(&host)).or_else(|| find(None));
        let (engine, archive, name, pins) = (&self.engine, &*launch.dir, &*self.image, plan.image_pins.as_ref());
        let provide = async {
            if name.contains("..") {
                return Err(Error::other("the image name must not contain '..'"));
            }
            if let Some(file) = name.strip_prefix("./") {
                return load_image(engine, archive, file.trim_start_matches('/'), progress).await;
            }
            let pull = pins.and_then(|pins| pins.pulls.values().copied().max()).unwrap_or(0);
            let (policy, login) = (PullPolicy::Missing, login.as_ref());
            let provided =
                Pull { engine, archive, name, policy, platform: None, login, pins, pull, progress }.pin().await?;
            if let Some(difference) = provided.describe_difference(name) {
                writeln!(io::stderr(), "warning: {difference}")?;
            }
            engine.add_display_name(&provided.image, name).await
        };
        provide.await.map_err(|error| format!("cannot get the image '{name}': {error}"))
    }

    /// Runs the container until it exits. Returns the exit code, or an error if the code alone does not describe the
    /// outcome. Blocks.
    pub(crate) fn run(&self, plan: &RunPlan, on_started: impl FnOnce()) -> Result<i32, RunOutcome> {
        let not_started = |reason| RunOutcome::NotStarted { reason, permanent: false };
        let run_to_exit = async {
            let security = self.check_engine().await.map_err(not_started)?;
            let image = self.provide_image(plan, &AtomicU64::default()).await.map_err(not_started)?;
            let start_error = |error| not_started(format!("cannot start the container: {error}"));
            let mut config = self.config(image, plan);
            security.adapt_container(&mut config);
            let output = self.start_with_volumes(config, &plan.launch).await.map_err(start_error)?;
            let engine_error =
                |error| RunOutcome::Exited { code: None, cause: None, description: format!("killed: {error}") };
            let code = self.supervise(output, plan.stop_signal, on_started).await.map_err(engine_error)?;
            self.check_oom(code).await
        };
        block_on(run_to_exit).map_err(|error| not_started(error.to_string()))?
    }

    /// Like [`Container::start`], with each `VOLUME` of the image in the task's data.
    async fn start_with_volumes(&self, mut config: Value, launch: &LaunchSpec) -> Result<Output, Error> {
        let image = self.engine.image(config["Image"].as_str().unwrap_or_default()).await?;
        let data = launch.path_in("LONGSHORE_DATA").ok_or_else(|| Error::other("the task has no data directory"))?;
        let volumes = Volumes::new(data, &self.engine.image_config(&image).await?, &config);
        volumes.provide(self, &mut config).await?;
        let before = volumes.check()?;
        let output = self.start(config).await?;
        if volumes.check()? != before {
            return Err(Error::other("a volume in the task's data was replaced during the start"));
        }
        Ok(output)
    }

    /// Creates and starts the container, and returns its output stream.
    async fn start(&self, config: Value) -> Result<Output, Error> {
        let created = self.engine.post("/containers/create").query("name", &self.name).json(config).call().await?;
        for warning in elements(&created["Warnings"]).iter().filter_map(Value::as_str) {
            // For example, a warning that this machine cannot limit memory.
            writeln!(io::stderr(), "docker: {warning}")?;
        }
        if let Some(account) = &self.account {
            account::add(&self.engine, &self.name, account).await;
        }
        // Attach before starting, so that no output is lost.
        let output = self.engine.attach(&self.name).await?;
        self.post("start").await?;
        Ok(FramedRead::new(output, OutputDecoder::default()).boxed())
    }

    /// Asks the engine for an action on this container.
    async fn post(&self, action: &str) -> Result<Value, Error> {
        self.engine.post(&format!("/containers/{}/{action}", self.name)).call().await
    }

    /// Forwards output and signals until the container exits. Returns its exit code.
    async fn supervise(
        &self,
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
                _ = pause.recv() => drop(self.post("pause").await),
                _ = resume.recv() => drop(self.post("unpause").await),
                _ = stop.recv() => {
                    let _ = self.post("unpause").await;
                    let _ = self.post(&format!("kill?signal={}", stop_signal.name())).await;
                }
                chunk = output.next() => match chunk.transpose()? {
                    Some(ShellOutput::Stderr(bytes)) => io::stderr().write_all(&bytes)?,
                    Some(ShellOutput::Stdout(bytes)) => {
                        io::stdout().write_all(&bytes)?;
                        io::stdout().flush()?;
                    }
                    _ => break,
                },
            }
        }
        let code = self.post("wait").await?["StatusCode"].as_i64();
        let code = code.ok_or_else(|| Error::other("the Docker engine has stopped"))?;
        Ok(u8::try_from(code).unwrap_or(u8::MAX).into())
    }

    /// Returns the exit code, or an out-of-memory outcome if the container was OOM-killed.
    async fn check_oom(&self, code: i32) -> Result<i32, RunOutcome> {
        let state = self.engine.state(&self.name).await.unwrap_or_default();
        if code == 0 || state["OOMKilled"] != true {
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
    fn config(&self, image: String, RunPlan { id, launch, .. }: &RunPlan) -> Value {
        let env = launch.env.iter().filter_map(|(name, value)| match name.as_str() {
            _ if launch.variables.0.contains_key(name) => None,
            "LONGSHORE_CONFIG" => Some(format!("{name}={CONFIG_DIR}")),
            DATA_FROM_VAR => Some(format!("{name}={DATA_FROM_DIR}")),
            "HOME" | "LONGSHORE_DATA" => Some(format!("{name}={DATA_DIR}")),
            "LONGSHORE_SOCKET" => Some(format!("{name}={SOCKET_DIR}/{}", Path::new(value).file_name()?.display())),
            // The image has its own executables and locales.
            "PATH" | "LANG" | "LC_ALL" | "LC_CTYPE" => None,
            _ => Some(format!("{name}={}", value.display())),
        });
        let rendered = launch.variables.0.iter().filter(|(name, _)| !RegistryLogin::is_variable(name));
        let env = env.chain(rendered.map(|(name, value)| format!("{name}={value}")));
        json!({
            "Image": image,
            "Entrypoint": Some(&self.entry).filter(|entry| !entry.is_empty()),
            "WorkingDir": self.entry.first().is_some_and(|program| program.starts_with("./")).then_some(APP_DIR),
            "Env": env.chain([format!("{RUN_ID_VAR}={id}")]).collect::<Vec<_>>(),
            "User": format!("{}:{}", self.user.uid, self.user.gid),
            "Labels": {WORKER_LABEL: worker_id(&launch.dir), RUN_LABEL: id},
            "Healthcheck": {"Test": ["NONE"]},
            "HostConfig": self.host_config(launch),
        })
    }

    /// Builds the container's mounts, security options and resource limits.
    fn host_config(&self, launch: &LaunchSpec) -> Value {
        let path = |variable| launch.path_in(variable);
        // Mount the socket's directory, because a restarted worker creates a new socket.
        let sockets = path("LONGSHORE_SOCKET").and_then(Path::parent);
        let mounts = [(Some(launch.dir.as_path()), APP_DIR), (path("LONGSHORE_DATA"), DATA_DIR), (sockets, SOCKET_DIR)];
        let config = path("LONGSHORE_CONFIG").map(|config| (Some(config), CONFIG_DIR));
        let data_from = path(DATA_FROM_VAR).map(|source| (Some(source), DATA_FROM_DIR));
        // Without this capability, root could not read the files of other users. The mount stays read-only.
        let capabilities = (data_from.is_some() && self.user.uid == 0).then_some(["DAC_OVERRIDE"]);
        let mounts = mounts.into_iter().chain(config).chain(data_from).map(|(source, target)| {
            let source = source.map(|source| source.display().to_string());
            json!({"Type": "bind", "Source": source, "Target": target, "ReadOnly": target != DATA_DIR})
        });
        let to_i64 = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
        let Limits { memory, cpu, open_files } = self.limits;
        json!({
            "Mounts": mounts.collect::<Vec<_>>(),
            "NetworkMode": "host",
            "GroupAdd": self.user.groups.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "CapDrop": ["ALL"],
            "CapAdd": capabilities,
            // An image may contain setuid executables.
            "SecurityOpt": ["no-new-privileges"],
            // As PID 1 the app would ignore SIGTERM. The cleaner finds the engine's init process by its environment.
            "Init": true,
            // The guard stores the output.
            "LogConfig": {"Type": "none"},
            "PidsLimit": MAX_PROCESSES,
            "Memory": memory.map(to_i64),
            "MemorySwap": memory.map(to_i64),
            "CpuPeriod": cpu.map(|_| CPU_PERIOD_MICROS),
            "CpuQuota": cpu.map(|millicores| i64::from(millicores) * CPU_PERIOD_MICROS / 1000),
            "Ulimits": open_files.map(to_i64).map(|limit| json!([{"Name": "nofile", "Soft": limit, "Hard": limit}])),
        })
    }
}
