//! A project's containers, as the engine describes them.

use super::Project;
use super::model::Labels;
use crate::tasks::runtimes::engine::{ENGINE_TIMEOUT, Engine, Error, elements};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

pub(super) const SERVICE_LABEL: &str = "com.docker.compose.service";
/// `False` for the replicas of a service, and `True` for a container of `compose run`. That of a hook lacks it.
const ONE_OFF_LABEL: &str = "com.docker.compose.oneoff";
/// Lists `SERVICE:CONDITION:RESTART`, separated by commas.
const DEPENDENCIES_LABEL: &str = "com.docker.compose.depends_on";
/// The engine's default for `stop_grace_period`, in seconds.
const DEFAULT_GRACE_SECS: u64 = 10;

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Container {
    pub(super) id: String,
    name: String,
    pub(super) created: String,
    pub(super) state: State,
    /// How often the engine has applied the restart policy since the container was last started by a command.
    pub(super) restart_count: u32,
    pub(super) config: Config,
    pub(super) host_config: HostConfig,
    pub(super) mounts: Vec<MountPoint>,
    pub(super) network_settings: NetworkSettings,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct State {
    pub(super) status: Status,
    running: bool,
    pub(super) pid: i32,
    pub(super) exit_code: i32,
    #[serde(rename = "OOMKilled")]
    pub(super) oom_killed: bool,
    /// Why the engine could not start it.
    pub(super) error: String,
    pub(super) started_at: String,
    pub(super) health: Health,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Status {
    #[default]
    Created,
    /// It runs, even if it is being stopped. Podman before 5.6 has its own name for that.
    #[serde(alias = "stopping")]
    Running,
    Paused,
    /// It has exited, and the engine will start it again.
    Restarting,
    #[serde(alias = "stopped", alias = "dead")]
    Exited,
    /// It is being removed, or is in a state that only Podman has.
    #[serde(other)]
    Changing,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Health {
    pub(super) status: HealthStatus,
    pub(super) failing_streak: u64,
    pub(super) log: Vec<CheckResult>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum HealthStatus {
    Starting,
    Healthy,
    Unhealthy,
    #[default]
    #[serde(other)]
    Unchecked,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct CheckResult {
    pub(super) output: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Config {
    labels: Labels,
    pub(super) image: String,
    pub(super) tty: bool,
    /// In seconds.
    stop_timeout: Option<i64>,
    pub(super) healthcheck: Healthcheck,
}

/// Times are in nanoseconds, and 0 stands for the engine's default.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Healthcheck {
    pub(super) interval: u64,
    pub(super) timeout: u64,
    pub(super) start_interval: u64,
    pub(super) retries: u64,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct HostConfig {
    pub(super) network_mode: String,
    ipc_mode: String,
    pub(super) restart_policy: RestartPolicy,
    /// By `PORT/PROTOCOL` in the container.
    port_bindings: BTreeMap<String, Vec<PortBinding>>,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct RestartPolicy {
    pub(super) name: Policy,
    maximum_retry_count: u32,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Policy {
    /// The engine also starts it at boot after it has been stopped.
    Always,
    UnlessStopped,
    OnFailure,
    #[default]
    #[serde(other)]
    No,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct PortBinding {
    host_port: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct MountPoint {
    /// That of a volume; empty for a bind.
    pub(super) name: String,
    pub(super) source: PathBuf,
    pub(super) destination: PathBuf,
    #[serde(rename = "RW")]
    pub(super) is_writable: bool,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct NetworkSettings {
    pub(super) networks: BTreeMap<String, Endpoint>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Endpoint {
    #[serde(rename = "IPAddress")]
    pub(super) address: String,
}

impl MountPoint {
    pub(super) fn describe(&self) -> String {
        if self.name.is_empty() { self.source.display().to_string() } else { format!("volume {:.40}", self.name) }
    }
}

impl Container {
    pub(super) fn label(&self, name: &str) -> Option<&str> {
        self.config.labels.get(name).map(String::as_str)
    }

    /// Returns the items of a label that separates them by commas.
    pub(super) fn listed_in(&self, label: &str) -> Vec<&str> {
        self.label(label).unwrap_or_default().split(',').filter(|item| !item.is_empty()).collect()
    }

    pub(super) fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }

    pub(super) fn service(&self) -> &str {
        self.label(SERVICE_LABEL).unwrap_or_default()
    }

    /// Whether `compose up` maintains this container.
    pub(super) fn is_replica(&self) -> bool {
        self.label(ONE_OFF_LABEL) == Some("False")
    }

    pub(super) fn is_hook(&self) -> bool {
        self.label(ONE_OFF_LABEL).is_none()
    }

    /// Whether the container has processes.
    pub(super) const fn is_up(&self) -> bool {
        matches!(self.state.status, Status::Running | Status::Paused)
    }

    /// Whether Podman is stopping the container. Docker tells this only by an event, which Podman does not send.
    pub(super) const fn is_stopping(&self) -> bool {
        matches!(self.state.status, Status::Running) && !self.state.running
    }

    /// Whether the container has processes, or is between two starts.
    pub(super) const fn may_run(&self) -> bool {
        !matches!(self.state.status, Status::Created | Status::Exited)
    }

    /// Whether its service depended on `service` when the container was created.
    pub(super) fn depends_on(&self, service: &str) -> bool {
        self.label(DEPENDENCIES_LABEL).unwrap_or_default().split(',').any(|it| it.split(':').next() == Some(service))
    }

    pub(super) fn knows_dependencies(&self) -> bool {
        self.label(DEPENDENCIES_LABEL).is_some()
    }

    pub(super) fn awaits_health_of(&self, service: &str) -> bool {
        let prefix = format!("{service}:service_healthy");
        self.label(DEPENDENCIES_LABEL).unwrap_or_default().split(',').any(|it| it.starts_with(&prefix))
    }

    /// Whether a TCP port of the machine may lead to this container.
    pub(super) fn may_serve(&self, port: u16) -> bool {
        let bindings = self.host_config.port_bindings.iter().filter(|(target, _)| !target.ends_with("/udp"));
        self.host_config.network_mode == "host"
            || bindings.flat_map(|(_, bindings)| bindings).any(|binding| binding.host_port.parse() == Ok(port))
    }

    /// Returns its `stop_grace_period`.
    pub(super) fn grace(&self) -> Duration {
        Duration::from_secs(
            self.config.stop_timeout.and_then(|secs| secs.try_into().ok()).unwrap_or(DEFAULT_GRACE_SECS),
        )
    }

    pub(super) fn started_at(&self) -> Option<SystemTime> {
        parse_time(&self.state.started_at)
    }
}

/// Parses a time of the engine. Podman's are in the machine's time zone.
pub(super) fn parse_time(text: &str) -> Option<SystemTime> {
    text.parse::<jiff::Timestamp>().ok()?.try_into().ok()
}

impl Engine {
    /// Describes a container, unless it is gone. The engine waits for a start that is in progress.
    pub(super) async fn inspect(&self, id: &str) -> Result<Option<Container>, Error> {
        match self.get(&format!("/containers/{id}/json")).call_as().await {
            Err(error) if error.is_not_found() => Ok(None),
            container => container.map(Some),
        }
    }

    pub(super) async fn rename(&self, id: &str, name: &str) -> Result<(), Error> {
        self.post(&format!("/containers/{id}/rename")).query("name", name).call().await.map(drop)
    }

    /// Asks for an action that first stops a container, which gets `grace` to exit.
    pub(super) async fn stop_for(&self, action: &str, id: &str, grace: Duration) -> Result<(), Error> {
        let request = self.post(&format!("/containers/{id}/{action}?t={}", grace.as_secs()));
        request.timeout(grace + ENGINE_TIMEOUT).call().await.map(drop)
    }
}

impl Project {
    /// Returns all containers that Compose has created for the project.
    pub(super) async fn containers(&self) -> Result<Vec<Container>, Error> {
        let listed = self.engine.list("/containers/json?all=true", &[self.label()]).await?;
        let mut containers = Vec::new();
        for id in elements(&listed).iter().filter_map(|container| container["Id"].as_str()) {
            containers.extend(self.engine.inspect(id).await?);
        }
        containers.sort_by(|first, second| first.name.cmp(&second.name));
        Ok(containers)
    }

    /// Restarts a container, and then those that are in its network or IPC namespace, because it gets new ones.
    pub(super) async fn restart_container(&self, container: &Container) -> Result<(), Error> {
        self.engine.stop_for("restart", &container.id, container.grace()).await?;
        let mode = format!("container:{}", container.id);
        for other in self.containers().await? {
            if other.is_up() && [&other.host_config.network_mode, &other.host_config.ipc_mode].contains(&&mode) {
                self.engine.stop_for("restart", &other.id, other.grace()).await?;
            }
        }
        Ok(())
    }
}
