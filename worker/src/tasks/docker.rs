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
mod client;
mod container;
mod exec;
mod image;
mod login;
mod output;

pub(super) use container::{Container, dirs};
pub(super) use exec::ContainerExec;
pub(super) use login::RegistryLogin;

use client::{ENGINE_TIMEOUT, Error, Request, elements};
use hyper::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// The engine's socket, unless `DOCKER_HOST` is set.
const DEFAULT_SOCKET: &str = "/var/run/docker.sock";
/// The container label that identifies the worker. Several workers may share an engine.
const WORKER_LABEL: &str = "longshore.worker";
/// Delay between attempts to remove a container.
const REMOVE_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The cleanup of stopped containers skips those that were created or exited more recently. A new container may be
/// about to start.
const SWEEP_MIN_AGE: Duration = ENGINE_TIMEOUT.saturating_mul(2);

/// A Docker engine on this machine.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Engine {
    socket: String,
}

impl Engine {
    /// Returns the local engine, if the current user can connect to it.
    pub(super) fn detect() -> Option<Self> {
        let docker_host = std::env::var("DOCKER_HOST").ok().filter(|host| !host.is_empty());
        // Only Unix sockets are accepted, because a remote engine could not mount the task's directories.
        let socket = docker_host.as_deref().map_or(Some(DEFAULT_SOCKET), |host| host.strip_prefix("unix://"))?;
        let engine = Self { socket: socket.to_owned() };
        engine.is_reachable().then_some(engine)
    }

    fn is_reachable(&self) -> bool {
        UnixStream::connect(&self.socket).is_ok()
    }

    fn request(&self, method: Method, path: &str) -> Request {
        Request::new(&self.socket, method, path)
    }

    fn get(&self, path: &str) -> Request {
        self.request(Method::GET, path)
    }

    fn post(&self, path: &str) -> Request {
        self.request(Method::POST, path)
    }

    /// Returns the `State` object of a container.
    async fn state(&self, name: &str) -> Result<Value, Error> {
        Ok(self.get(&format!("/containers/{name}/json")).call().await?["State"].clone())
    }

    /// Removes a container, and returns only once it can no longer run: a hung engine may still have a pending start
    /// request for it. An engine that has exited has none, and [`Engine::sweep`] removes the container later.
    async fn remove(&self, name: &str) {
        while self.is_reachable() {
            match self.request(Method::DELETE, &format!("/containers/{name}?force=true&v=true")).call().await {
                Err(error) if !error.is_not_found() && may_run(self, name).await => {
                    tokio::time::sleep(REMOVE_RETRY_DELAY).await
                }
                _ => return,
            }
        }
    }

    /// Removes this worker's stopped containers, and the images whose archives are gone. The archive cache directory
    /// identifies the worker. A step that fails does not prevent the others.
    pub(super) async fn sweep(&self, archives: &Path) -> Result<(), Error> {
        let containers = self.remove_stopped(archives, &["created", "exited"]).await;
        // Podman has no such state, and rejects a filter that names it.
        let _ = self.remove_stopped(archives, &["dead"]).await;
        let images = image::remove_unused(self, archives).await;
        containers.and(images)
    }

    /// Removes this worker's containers that have been in one of these states for long enough.
    async fn remove_stopped(&self, archives: &Path, states: &[&str]) -> Result<(), Error> {
        let filters = json!({"label": [format!("{WORKER_LABEL}={}", short_hash(archives))], "status": states});
        let containers = self.get("/containers/json?all=true").query("filters", &filters.to_string()).call().await?;
        for container in elements(&containers) {
            let created =
                SystemTime::UNIX_EPOCH + Duration::from_secs(container["Created"].as_u64().unwrap_or_default());
            if let Some(id) = container["Id"].as_str()
                && created.elapsed().is_ok_and(|age| age > SWEEP_MIN_AGE)
                && !exited_recently(self, id).await
            {
                self.remove(id).await;
            }
        }
        Ok(())
    }
}

/// Removes a container through the engine at `socket`. The cleaner calls this through a hidden subcommand. Blocks.
pub(super) fn remove_container(socket: &str, name: &str) -> io::Result<()> {
    block_on(Engine { socket: socket.to_owned() }.remove(name))
}

/// Whether the container exited so recently that its launcher may not have read the exit code yet.
async fn exited_recently(engine: &Engine, name: &str) -> bool {
    let state = engine.state(name).await.unwrap_or_default();
    state["FinishedAt"]
        .as_str()
        .and_then(|time| humantime::parse_rfc3339(time).ok())
        .is_some_and(|time| time + SWEEP_MIN_AGE > SystemTime::now())
}

/// Whether the container is running or could still be started.
async fn may_run(engine: &Engine, name: &str) -> bool {
    match engine.state(name).await {
        // A dead container is partially removed, and the engine never restarts it.
        Ok(state) => state["Dead"] != true,
        Err(error) => !error.is_not_found(),
    }
}

fn block_on<T>(work: impl Future<Output = T>) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(work);
    runtime.shutdown_background();
    Ok(result)
}

/// Returns the first 12 hex digits of the path's SHA-256 hash, for use in Docker labels and tags.
fn short_hash(path: &Path) -> String {
    Sha256::digest(path.as_os_str().as_encoded_bytes()).iter().take(6).map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::UnixListener;

    /// Answers like Podman 4.3 with one old container and one image. Adds the path of each `DELETE` to `removed`.
    async fn serve_like_podman(listener: UnixListener, tag: &str, removed: &mut Vec<String>) {
        loop {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.unwrap() > 0 {}
            let Some(path) = head.split(' ').nth(1) else { continue };
            let (status, body) = if head.starts_with("DELETE") {
                removed.push(path.to_owned());
                (200, json!([]))
            } else if path.contains("dead%22") {
                (500, json!({"message": "unknown container state: dead"}))
            } else if path.contains("/containers/json") {
                (200, json!([{"Id": "old", "Created": 1}]))
            } else if path.contains("/images/json") {
                let image = json!({"Id": "1", "ParentId": "", "RepoTags": [tag], "RepoDigests": [], "Created": 1,
                    "Size": 1, "SharedSize": 0, "Labels": null, "Containers": 0});
                (200, json!([image]))
            } else {
                (404, json!({"message": "not found"}))
            };
            let body = body.to_string();
            let response =
                format!("HTTP/1.1 {status} -\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn sweep_removes_containers_and_images_although_the_engine_rejects_the_state_dead() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("engine.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let tag = format!("longshore.invalid/{}:gone-file", short_hash(dir.path()));
        let engine = Engine { socket: socket.display().to_string() };
        let mut removed = Vec::new();
        tokio::select! {
            result = engine.sweep(dir.path()) => result.unwrap(),
            () = serve_like_podman(listener, &tag, &mut removed) => {}
        }
        assert_eq!(removed.len(), 2, "{removed:?}");
        assert!(removed[0].contains("/containers/old") && removed[1].contains("gone-file"), "{removed:?}");
    }
}
