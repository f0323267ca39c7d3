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
mod container;
mod image;
mod login;

pub(super) use container::{Container, dirs};
pub(super) use login::Login;

use bollard::errors::Error;
use bollard::query_parameters::{ListContainersOptions, RemoveContainerOptions};
use bollard::{API_DEFAULT_VERSION, Docker};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::collections::HashMap;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// The engine's socket, unless `DOCKER_HOST` is set.
const SOCKET: &str = "/var/run/docker.sock";
/// How long to wait for the engine to start responding to a request.
const TIMEOUT_S: u64 = 120;
/// The container label that identifies the worker. Several workers may share an engine.
const WORKER_LABEL: &str = "longshore.worker";
/// Delay between attempts to remove a container.
const RETRY: Duration = Duration::from_millis(200);
/// A sweep skips containers that were created or exited more recently. A new container may be about to start.
const NEW: Duration = Duration::from_secs(2 * TIMEOUT_S);

/// A Docker engine on this machine.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Engine {
    socket: String,
}

impl Engine {
    /// Returns the local engine, if the current user can connect to it.
    pub(super) fn find() -> Option<Self> {
        let named = std::env::var("DOCKER_HOST").ok().filter(|host| !host.is_empty());
        // Only Unix sockets are accepted, because a remote engine could not mount the task's directories.
        let socket = named.as_deref().map_or(Some(SOCKET), |host| host.strip_prefix("unix://"))?;
        let engine = Self { socket: socket.to_owned() };
        engine.is_there().then_some(engine)
    }

    fn is_there(&self) -> bool {
        UnixStream::connect(&self.socket).is_ok()
    }

    fn client(&self) -> Result<Docker, Error> {
        Docker::connect_with_unix(&self.socket, TIMEOUT_S, API_DEFAULT_VERSION)
    }

    /// Removes a container, and returns only once it can no longer run: a hung engine may still have a pending start
    /// request for it. An engine that has exited has none, and [`Engine::sweep`] removes the container later.
    async fn remove(&self, name: &str) {
        let options = RemoveContainerOptions { force: true, v: true, link: false };
        while self.is_there()
            && let Ok(docker) = self.client()
        {
            match docker.remove_container(name, Some(options.clone())).await {
                Err(error) if !is_missing(&error) && may_run(&docker, name).await => tokio::time::sleep(RETRY).await,
                _ => return,
            }
        }
    }

    /// Removes this worker's stopped containers, and the images whose archives are gone. The archive cache directory
    /// identifies the worker.
    pub(super) async fn sweep(&self, archives: &Path) -> Result<(), Error> {
        let docker = self.client()?;
        let filters = HashMap::from([
            ("label".to_owned(), vec![format!("{WORKER_LABEL}={}", short_hash(archives))]),
            ("status".to_owned(), ["created", "exited", "dead"].map(str::to_owned).into()),
        ]);
        let options = ListContainersOptions { all: true, filters: Some(filters), ..Default::default() };
        for container in docker.list_containers(Some(options)).await? {
            let created =
                SystemTime::UNIX_EPOCH + Duration::from_secs(container.created.unwrap_or_default().unsigned_abs());
            if let Some(id) = container.id
                && created.elapsed().is_ok_and(|age| age > NEW)
                && !has_just_ended(&docker, &id).await
            {
                self.remove(&id).await;
            }
        }
        image::remove_unused(&docker, archives).await
    }
}

/// Removes a container through the engine at `socket`. The cleaner calls this through a hidden subcommand. Blocks.
pub(super) fn remove_container(socket: &str, name: &str) -> io::Result<()> {
    block_on(Engine { socket: socket.to_owned() }.remove(name))
}

/// Whether the container exited so recently that its launcher may not have read the exit code yet.
async fn has_just_ended(docker: &Docker, name: &str) -> bool {
    let ended = docker.inspect_container(name, None).await.ok().and_then(|found| found.state?.finished_at);
    ended.and_then(|time| humantime::parse_rfc3339(&time).ok()).is_some_and(|time| time + NEW > SystemTime::now())
}

/// Whether the container is running or could still be started.
async fn may_run(docker: &Docker, name: &str) -> bool {
    match docker.inspect_container(name, None).await {
        // A dead container is partially removed, and the engine never restarts it.
        Ok(found) => found.state.is_none_or(|state| state.dead != Some(true)),
        Err(error) => !is_missing(&error),
    }
}

fn block_on<T>(work: impl Future<Output = T>) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(work);
    runtime.shutdown_background();
    Ok(result)
}

fn is_missing(error: &Error) -> bool {
    matches!(error, Error::DockerResponseServerError { status_code: 404, .. })
}

/// Formats an error for users. If the engine responded, this is its own message.
fn explain(error: Error) -> String {
    match error {
        Error::DockerResponseServerError { message, .. } | Error::DockerStreamError { error: message } => message,
        Error::IOError { err } => err.to_string(),
        other => format!("the Docker engine is not responding ({other})"),
    }
}

fn short_hash(path: &Path) -> String {
    Sha256::digest(path.as_os_str().as_encoded_bytes()).iter().take(6).map(|byte| format!("{byte:02x}")).collect()
}
