//! The machine's Docker engine, as the runtimes `docker` and `compose` both use it: requests, images, commands in
//! containers, and the removal of what runs have left.

mod choice;
mod client;
mod display_name;
mod exec;
mod image;
mod info;
mod load;
mod login;
mod output;
mod pin_client;
mod pull;
mod pull_error;
mod retention;
mod store;
mod transfer;

pub(crate) use client::{ENGINE_TIMEOUT, Error, elements};
pub(crate) use exec::ContainerExec;
pub(crate) use info::{EngineInfo, NO_SELINUX_LABEL};
pub(crate) use load::load as load_image;
pub(crate) use login::RegistryLogin;
pub(crate) use output::OutputDecoder;
pub(crate) use pin_client::PinClient;
pub(crate) use pull::{Pull, PullPolicy, recorded_claims, share_images};
pub(crate) use retention::forget_version;

use client::Request;
use futures_util::future::join_all;
use hyper::Method;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use longshore_wire::Digest;
use longshore_wire::time::parse_time;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// Tells from its id whether a run has ended.
pub(crate) type IsOver = dyn Fn(&str) -> bool + Send + Sync;

/// The engine's socket, unless `DOCKER_HOST` is set.
const DEFAULT_SOCKET: &str = "/var/run/docker.sock";
/// The container label that identifies the worker. Several workers may share an engine.
pub(crate) const WORKER_LABEL: &str = "longshore.worker";
/// The label that holds the id of the run to which a container belongs. Release 0.6.0 also gave it to projects.
pub(crate) const RUN_LABEL: &str = "longshore.run";
/// The label by which Compose marks everything that it creates for a project.
pub(crate) const PROJECT_LABEL: &str = "com.docker.compose.project";
/// The limit for a query on which a thread of the worker waits.
const BLOCKING_QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between attempts to remove a container.
const REMOVE_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The cleanup of stopped containers skips those that were created or exited more recently. A new container may be
/// about to start.
const SWEEP_MIN_AGE: Duration = ENGINE_TIMEOUT.saturating_mul(2);

/// A Docker engine on this machine.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Engine {
    pub(crate) socket: String,
}

impl Engine {
    /// Returns the local engine, or why the current user cannot connect to it.
    pub(crate) fn detect() -> Result<Self, String> {
        let docker_host = std::env::var("DOCKER_HOST").ok().filter(|host| !host.is_empty());
        // Only Unix sockets are accepted, because a remote engine could not mount the task's directories.
        let socket = docker_host.as_deref().map_or(Some(DEFAULT_SOCKET), |host| host.strip_prefix("unix://"));
        let socket = socket.ok_or("DOCKER_HOST must name a local engine, as unix://PATH")?;
        UnixStream::connect(socket)
            .map_err(|error| format!("cannot connect to a Docker engine at {socket}: {error}"))?;
        Ok(Self { socket: socket.to_owned() })
    }

    fn is_reachable(&self) -> bool {
        UnixStream::connect(&self.socket).is_ok()
    }

    pub(crate) fn request(&self, method: Method, path: &str) -> Request {
        Request::new(&self.socket, method, path)
    }

    pub(crate) fn get(&self, path: &str) -> Request {
        self.request(Method::GET, path)
    }

    pub(crate) fn post(&self, path: &str) -> Request {
        self.request(Method::POST, path)
    }

    /// Removes an object, unless it is gone already.
    pub(crate) async fn delete(&self, path: &str) -> Result<(), Error> {
        match self.request(Method::DELETE, path).call().await {
            Err(error) if !error.is_not_found() => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the `State` object of a container.
    pub(crate) async fn state(&self, name: &str) -> Result<Value, Error> {
        Ok(self.get(&format!("/containers/{name}/json")).call().await?["State"].clone())
    }

    pub(crate) async fn image(&self, name: &str) -> Result<Value, Error> {
        self.get(&format!("/images/{name}/json")).call().await
    }

    /// Returns the `Config` of an image. Docker 28's containerd image store describes an image as empty if it has skipped
    /// the download of a layer that it had in another compression. A container of that image still gets its settings.
    pub(crate) async fn image_config(&self, image: &Value) -> Result<Value, Error> {
        if image["Architecture"] != "" {
            return Ok(image["Config"].clone());
        }
        Ok(self.inspect_unstarted(json!({"Image": image["Id"]})).await?["Config"].take())
    }

    /// Describes the container that `config` would give. That is created and removed, but never runs.
    pub(crate) async fn inspect_unstarted(&self, mut config: Value) -> Result<Value, Error> {
        // It needs a command in case the image has none.
        config["Cmd"] = json!(["true"]);
        config["NetworkDisabled"] = json!(true);
        let created = self.post("/containers/create").json(config).call().await?;
        let id = created["Id"].as_str().unwrap_or_default();
        let container = self.get(&format!("/containers/{id}/json")).call().await;
        self.remove(id).await;
        container
    }

    /// Returns a container's output from now until it exits.
    pub(crate) async fn attach(&self, name: &str) -> Result<TokioIo<Upgraded>, Error> {
        self.post(&format!("/containers/{name}/attach?stream=true&stdin=false&stdout=true&stderr=true")).upgrade().await
    }

    /// Lists the objects at `path` that have all these labels, each given as `NAME` or `NAME=VALUE`.
    pub(crate) async fn list(&self, path: &str, labels: &[String]) -> Result<Value, Error> {
        self.get(path).query("filters", &json!({"label": labels}).to_string()).call().await
    }

    /// Removes the containers, volumes and networks that a run of release 0.6.0 has created for a project.
    pub(crate) async fn remove_project(&self, name: &str) {
        let labels = [format!("{PROJECT_LABEL}={name}"), RUN_LABEL.to_owned()];
        while let Err(Error::NoResponse(_)) = self.remove_labelled(&labels, &|_| true).await
            && self.is_reachable()
        {
            tokio::time::sleep(REMOVE_RETRY_DELAY).await;
        }
    }

    /// Removes the containers, volumes and networks that have these labels, and whose run is over. The data of such a
    /// volume is in a task's data directory, and stays.
    async fn remove_labelled(&self, labels: &[String], is_over: &(dyn Fn(&str) -> bool + Sync)) -> Result<(), Error> {
        let select = |list: &Value, key: &str| -> Vec<String> {
            let over = elements(list).iter().filter(|object| object["Labels"][RUN_LABEL].as_str().is_some_and(is_over));
            over.filter_map(|object| object[key].as_str().map(str::to_owned)).collect()
        };
        let containers = select(&self.list("/containers/json?all=true", labels).await?, "Id");
        join_all(containers.iter().map(|id| self.remove(id))).await;
        for name in select(&self.list("/volumes", labels).await?["Volumes"], "Name") {
            // The engine refuses while another container uses it, and a later sweep tries again.
            let _ = self.delete(&format!("/volumes/{name}")).await;
        }
        for id in select(&self.list("/networks", labels).await?, "Id") {
            let _ = self.delete(&format!("/networks/{id}")).await;
        }
        Ok(())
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

    /// Removes what this worker's finished runs have left, the images whose archives are gone, and the pulled images of
    /// archives that are not `needed`. The archive cache directory identifies the worker. A step that fails does not
    /// prevent the others.
    pub(crate) async fn sweep(
        &self,
        archives: &Path,
        is_over: &IsOver,
        needed: &BTreeSet<Digest>,
    ) -> Result<(), Error> {
        let labels = [format!("{WORKER_LABEL}={}", short_hash(archives)), RUN_LABEL.to_owned()];
        let runs = self.remove_labelled(&labels, is_over).await;
        let containers = self.remove_stopped(archives, &["created", "exited"]).await;
        // Podman has no such state, and rejects a filter that names it.
        let _ = self.remove_stopped(archives, &["dead"]).await;
        let markers = retention::update_markers(archives, needed).map_err(Error::from);
        let pulled = pull::remove_unneeded(self, archives, needed).await;
        let images = image::remove_unused(self, archives).await;
        let names = self.remove_display_names(&choice::needed_ids(archives, needed)).await;
        let partial = transfer::remove_abandoned(self, archives, needed).await;
        runs.and(containers).and(partial).and(pulled).and(images).and(names).and(markers)
    }

    /// Removes the containers of releases before 0.6, which name no run, if they have been in one of these states for
    /// long enough.
    async fn remove_stopped(&self, archives: &Path, states: &[&str]) -> Result<(), Error> {
        let filters = json!({"label": [format!("{WORKER_LABEL}={}", short_hash(archives))], "status": states});
        let containers = self.get("/containers/json?all=true").query("filters", &filters.to_string()).call().await?;
        for container in elements(&containers) {
            let created =
                SystemTime::UNIX_EPOCH + Duration::from_secs(container["Created"].as_u64().unwrap_or_default());
            if let Some(id) = container["Id"].as_str()
                && container["Labels"][RUN_LABEL].is_null()
                && container["Labels"][PROJECT_LABEL].is_null()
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
pub(crate) fn remove_container(socket: &str, name: &str) -> io::Result<()> {
    block_on(Engine { socket: socket.to_owned() }.remove(name))
}

/// Like [`remove_container`], for a project that release 0.6.0 has started.
pub(crate) fn remove_project(socket: &str, name: &str) -> io::Result<()> {
    block_on(Engine { socket: socket.to_owned() }.remove_project(name))
}

/// Whether the container exited so recently that its launcher may not have read the exit code yet.
async fn exited_recently(engine: &Engine, name: &str) -> bool {
    let state = engine.state(name).await.unwrap_or_default();
    state["FinishedAt"].as_str().and_then(parse_time).is_some_and(|time| time + SWEEP_MIN_AGE > SystemTime::now())
}

/// Whether the container is running or could still be started.
async fn may_run(engine: &Engine, name: &str) -> bool {
    match engine.state(name).await {
        // A dead container is partially removed, and the engine never restarts it.
        Ok(state) => state["Dead"] != true,
        Err(error) => !error.is_not_found(),
    }
}

pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(work);
    runtime.shutdown_background();
    Ok(result)
}

/// Waits briefly for a query. An error is a message for users. Blocks.
pub(crate) fn query_blocking<T>(query: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let result = block_on(async { tokio::time::timeout(BLOCKING_QUERY_TIMEOUT, query).await });
    result.map_err(|error| error.to_string())?.map_err(|_| "the Docker engine is not responding".to_owned())?
}

/// Returns the value of [`WORKER_LABEL`] for the worker that has this unpacked archive.
pub(crate) fn worker_id(archive: &Path) -> String {
    short_hash(archive.parent().unwrap_or(archive))
}

/// Returns the first 12 hex digits of the path's SHA-256 hash, for use in Docker labels and tags.
pub(crate) fn short_hash(path: &Path) -> String {
    Sha256::digest(path.as_os_str().as_encoded_bytes()).iter().take(6).map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::UnixListener;

    /// Acts as an engine. `respond` gets the method and the path of each request, and returns a status and a body.
    pub(crate) async fn serve(listener: UnixListener, mut respond: impl FnMut(&str, &str) -> (u16, Value)) {
        loop {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.unwrap() > 0 {}
            let [method, path, ..] = head.split(' ').collect::<Vec<_>>()[..] else { continue };
            let (status, body) = respond(method, path);
            let body = body.to_string();
            let response =
                format!("HTTP/1.1 {status} -\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    }

    /// Answers like Podman 4.3 with one old container and one image. Adds the path of each `DELETE` to `removed`.
    async fn serve_like_podman(listener: UnixListener, tag: &str, removed: &mut Vec<String>) {
        let respond = |method: &str, path: &str| {
            if method == "DELETE" {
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
            } else if path.contains("/volumes") || path.contains("/networks") {
                (200, json!([]))
            } else {
                (404, json!({"message": "not found"}))
            }
        };
        serve(listener, respond).await;
    }

    #[tokio::test]
    async fn sweep_removes_containers_and_images_although_the_engine_rejects_the_state_dead() {
        let dir = tempfile::tempdir().unwrap();
        let (socket, archives, needed) = (dir.path().join("engine.sock"), dir.path().join("archives"), BTreeSet::new());
        let listener = UnixListener::bind(&socket).unwrap();
        let tag = format!("longshore.invalid/{}:gone-file", short_hash(&archives));
        let engine = Engine { socket: socket.display().to_string() };
        let mut removed = Vec::new();
        tokio::select! {
            result = engine.sweep(&archives, &|_| true, &needed) => result.unwrap(),
            () = serve_like_podman(listener, &tag, &mut removed) => {}
        }
        assert_eq!(removed.len(), 2, "{removed:?}");
        assert!(removed[0].contains("/containers/old") && removed[1].contains("gone-file"), "{removed:?}");
    }
}
