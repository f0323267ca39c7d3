//! What the engine gives a container that sets nothing, in the form of a container's description. The engine describes
//! these values like those that a project has chosen.

use super::spelling::{is_on_podman, text};
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::runtimes::compose::adapt::Adapted;
use crate::tasks::runtimes::engine::{Engine, Error, PROJECT_LABEL, WORKER_LABEL, worker_id};
use longshore_archive::compose::items;
use serde_json::{Value, json};

/// The `PATH` of a container whose image sets none.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Podman's `interval` and `timeout` of a health check, in nanoseconds.
const DEFAULT_HEALTH_NANOS: u64 = 30_000_000_000;
/// An image that Compose has built would give a container the label of its project. No project can have this name.
const NO_PROJECT: &str = "longshore.defaults";

pub(super) struct Defaults<'a> {
    engine: &'a Engine,
    worker: String,
    /// Any image that the engine has.
    image: &'a Value,
    /// Docker's, once it has been asked.
    of_docker: Option<Value>,
}

impl<'a> Defaults<'a> {
    pub(super) fn new(engine: &'a Engine, launch: &LaunchSpec, new: &'a Adapted) -> Self {
        // The engine fills the volumes of an image when it creates a container.
        let image = new.images.values().min_by_key(|image| !image["Config"]["Volumes"].is_null());
        Self { engine, worker: worker_id(&launch.dir), image: image.unwrap_or(&Value::Null), of_docker: None }
    }

    /// Returns those that apply to a container. On Docker, `Bare` has the whole description of one that sets nothing.
    pub(super) async fn of(&mut self, container: &Value) -> Result<Value, Error> {
        if is_on_podman(container) {
            return Ok(of_podman(container));
        }
        if self.of_docker.is_none() && !self.image.is_null() {
            self.of_docker = Some(self.ask_docker().await?);
        }
        Ok(self.of_docker.clone().unwrap_or_default())
    }

    /// Docker shows settings such as `default-ulimits` and `log-opts` only in a container, so this creates one.
    async fn ask_docker(&self) -> Result<Value, Error> {
        // Only a memory limit shows whether the kernel can limit swap. With `AutoRemove`, the engine's next start removes
        // the container if the worker has died meanwhile.
        let host = json!({"Memory": 1 << 30, "AutoRemove": true});
        let labels = json!({PROJECT_LABEL: NO_PROJECT, WORKER_LABEL: self.worker});
        let config = json!({"Image": self.image["Id"], "Labels": labels, "HostConfig": host});
        let mut bare = self.engine.inspect_unstarted(config).await?;
        bare["HostConfig"]["AutoRemove"] = json!(false);
        let mut defaults = of_docker(&bare["HostConfig"]);
        defaults["Bare"] = bare;
        Ok(defaults)
    }
}

/// Picks the defaults from the `HostConfig` of a container that sets nothing. Its log driver is not among them, because
/// Longshore has a default of its own.
pub(super) fn of_docker(host: &Value) -> Value {
    json!({"HostConfig": {
        "CgroupnsMode": host["CgroupnsMode"],
        "IpcMode": host["IpcMode"],
        "LogConfig": {"Config": host["LogConfig"]["Config"]},
        "MemorySwap": (host["MemorySwap"] == -1).then_some(-1),
        "Runtime": host["Runtime"],
        "ShmSize": host["ShmSize"],
        "Ulimits": host["Ulimits"],
    }})
}

/// Returns what Podman has added to a container's `Config`. Docker has such defaults too, but does not list them.
pub(super) fn of_podman(container: &Value) -> Value {
    let config = &container["Config"];
    // Its default is in the image's /etc/passwd, which the engine does not describe.
    let home = items(&config["Env"]).iter().find(|it| text(it).starts_with("HOME="));
    let (path, hostname) = (format!("PATH={DEFAULT_PATH}"), format!("HOSTNAME={}", text(&config["Hostname"])));
    json!({"Config": {
        "Env": [home, path, hostname, "TERM=xterm", "container=podman"],
        "Healthcheck": {"Interval": DEFAULT_HEALTH_NANOS, "Timeout": DEFAULT_HEALTH_NANOS, "Retries": 3},
        "StopSignal": "SIGTERM",
        "WorkingDir": "/",
    }})
}
