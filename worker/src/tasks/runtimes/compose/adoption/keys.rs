//! The keys of a service that an adoption compares: where the engine describes each, and when two values are equal.

use super::spelling::{self, text};
use crate::tasks::runtimes::compose::difference::Kind;
use crate::tasks::runtimes::engine::NO_SELINUX_LABEL;
use Additions::{Allowed, Refused, RefusedOnDocker};
use serde_json::Value;

/// These keep the log on the machine, as Longshore's default does.
const LOCAL_LOG_DRIVERS: [&str; 2] = ["json-file", "local"];

pub(super) const KEYS: &[Key] = &[
    Key::computed("environment", spelling::environment).shape(Shape::Map(Kind::Variable)).additions(Refused),
    Key::computed("labels", spelling::labels).shape(Shape::Map(Kind::Label)).additions(Allowed),
    Key::computed("ports", spelling::ports).shape(Shape::List(Kind::Port, published_port)).additions(Refused),
    Key::computed("devices", spelling::devices).shape(Shape::List(Kind::Device, device_source)).additions(Refused),
    Key::computed("gpus", spelling::gpus).normalize(|_| "requested".to_owned()),
    // The process.
    Key::at("command", "/Config/Cmd").shape(Shape::Command).additions(Refused),
    Key::at("entrypoint", "/Config/Entrypoint").shape(Shape::Command).additions(Refused),
    Key::at("user", "/Config/User").additions(Refused),
    Key::at("group_add", "/HostConfig/GroupAdd"),
    Key::at("working_dir", "/Config/WorkingDir").additions(Refused),
    Key::at("tty", "/Config/Tty").docker_only(),
    Key::at("stop_signal", "/Config/StopSignal").additions(Allowed),
    Key::computed("stop_grace_period", spelling::grace_period).normalize(whole_seconds).docker_only(),
    Key::computed("restart", spelling::restart).normalize(restart_policy).additions(Allowed),
    // Health checks.
    Key::at("healthcheck/test", "/Config/Healthcheck/Test").shape(Shape::Command).normalize(words).additions(Allowed),
    // Privileges and namespaces.
    Key::at("privileged", "/HostConfig/Privileged"),
    Key::at("cap_add", "/HostConfig/CapAdd").normalize(capability),
    Key::at("cap_drop", "/HostConfig/CapDrop").normalize(capability).docker_only(),
    Key::at("security_opt", "/HostConfig/SecurityOpt").select(is_own_option).normalize(pair).docker_only(),
    Key::at("device_cgroup_rules", "/HostConfig/DeviceCgroupRules").docker_only(),
    Key::at("sysctls", "/HostConfig/Sysctls"),
    Key::at("ipc", "/HostConfig/IpcMode").select(is_shared).docker_only(),
    Key::at("pid", "/HostConfig/PidMode").select(is_shared).docker_only(),
    // Resources.
    Key::computed("cpus", spelling::cpus).or_at("deploy/resources/limits/cpus").normalize(decimal).docker_only(),
    Key::at("mem_limit", "/HostConfig/Memory").or_at("deploy/resources/limits/memory"),
    // Storage and logs.
    Key::at("read_only", "/HostConfig/ReadonlyRootfs").docker_only(),
    Key::at("shm_size", "/HostConfig/ShmSize").docker_only(),
    Key::computed("tmpfs", spelling::tmpfs).docker_only(),
    Key::at("logging/driver", "/HostConfig/LogConfig/Type").select(is_remote_log).import(Import::Never).docker_only(),
    // Names and addresses.
    Key::computed("hostname", spelling::hostname).additions(Allowed),
    Key::at("dns", "/HostConfig/Dns").normalize(pair),
    Key::at("dns_search", "/HostConfig/DnsSearch").docker_only(),
    Key::at("extra_hosts", "/HostConfig/ExtraHosts").normalize(pair),
    Key::at("network_mode", "/HostConfig/NetworkMode").select(is_shared).additions(Refused).import(Import::Networks),
    Key::of_networks("aliases"),
    Key::of_networks("ipv4_address"),
];

pub(super) struct Key {
    /// Its place in a service. The first part is its name in a refusal.
    pub(super) path: &'static str,
    /// A second place at which Compose reads it.
    other_path: Option<&'static str>,
    source: Source,
    pub(super) shape: Shape,
    /// Whether an item of its value is compared at all.
    pub(super) select: fn(&str) -> bool,
    /// Returns an item in one spelling, because the engine and Compose each have their own.
    pub(super) normalize: fn(&Value) -> String,
    pub(super) additions: Additions,
    /// Set if Podman fills it with defaults of its own, or lacks it.
    pub(super) is_docker_only: bool,
    pub(super) import: Import,
}

/// Where the engine's description of a container has a key.
#[derive(Clone, Copy)]
enum Source {
    Pointer(&'static str),
    Computed(fn(&Value) -> Value),
    /// Its values on all of the container's networks.
    Networks,
}

/// How the value of a key divides into settings, of which each can differ by itself.
#[derive(Clone, Copy)]
pub(super) enum Shape {
    /// One setting, whose items have no order.
    Set,
    /// One setting with its words in order. A later Compose file replaces it, instead of adding to it.
    Command,
    /// A setting for each entry.
    Map(Kind),
    /// A setting for each name that the function finds in an item.
    List(Kind, fn(&str) -> Option<&str>),
}

/// Whether the app may set what the old container lacks.
#[derive(Clone, Copy)]
pub(super) enum Additions {
    Refused,
    /// Podman does not describe all that it was given, so an addition is not known to be one.
    RefusedOnDocker,
    /// An addition takes nothing away.
    Allowed,
}

/// How a site's Compose file keeps the old value.
#[derive(Clone, Copy)]
pub(super) enum Import {
    Value,
    /// With all of the container's networks.
    Networks,
    /// It may hold a token, or cannot be spelled from what the engine describes.
    Never,
}

impl Key {
    /// Returns its value in the engine's description of a container, as Compose would spell it.
    pub(super) fn read(&self, container: &Value) -> Value {
        match self.source {
            Source::Pointer(pointer) => container.pointer(pointer).cloned().unwrap_or_default(),
            Source::Computed(compute) => compute(container),
            Source::Networks => spelling::gather(spelling::attachments(container).map(|(_, it)| it), self.path),
        }
    }

    /// Returns its value in a service, or null.
    pub(super) fn find(&self, service: &Value) -> Value {
        match self.source {
            Source::Networks => spelling::gather(spelling::networks_of(service), self.path),
            _ => value_at(service, self.path_in(service)).clone(),
        }
    }

    /// Returns the place that a service uses for it. Compose refuses a limit that has two different values.
    pub(super) fn path_in(&self, service: &Value) -> &'static str {
        self.other_path.filter(|path| !value_at(service, path).is_null()).unwrap_or(self.path)
    }

    pub(super) fn name(&self) -> &'static str {
        self.path.split_once('/').map_or(self.path, |(name, _)| name)
    }

    const fn new(path: &'static str, source: Source) -> Self {
        Self {
            path,
            other_path: None,
            source,
            shape: Shape::Set,
            select: |_| true,
            normalize: text,
            additions: RefusedOnDocker,
            is_docker_only: false,
            import: Import::Value,
        }
    }

    const fn at(path: &'static str, pointer: &'static str) -> Self {
        Self::new(path, Source::Pointer(pointer))
    }

    const fn computed(path: &'static str, compute: fn(&Value) -> Value) -> Self {
        Self::new(path, Source::Computed(compute))
    }

    const fn of_networks(path: &'static str) -> Self {
        Self::new(path, Source::Networks).normalize(pair).additions(Allowed).import(Import::Networks)
    }

    const fn or_at(self, path: &'static str) -> Self {
        Self { other_path: Some(path), ..self }
    }

    const fn shape(self, shape: Shape) -> Self {
        Self { shape, ..self }
    }

    const fn select(self, select: fn(&str) -> bool) -> Self {
        Self { select, ..self }
    }

    const fn normalize(self, normalize: fn(&Value) -> String) -> Self {
        Self { normalize, ..self }
    }

    const fn additions(self, additions: Additions) -> Self {
        Self { additions, ..self }
    }

    const fn docker_only(self) -> Self {
        Self { is_docker_only: true, ..self }
    }

    const fn import(self, import: Import) -> Self {
        Self { import, ..self }
    }
}

fn value_at<'a>(service: &'a Value, path: &str) -> &'a Value {
    path.split('/').fold(service, |value, key| &value[key])
}

/// No client can rely on a port that the engine chooses.
fn published_port(port: &str) -> Option<&str> {
    port.rsplit(':').nth(1).filter(|published| !published.is_empty())
}

fn device_source(device: &str) -> Option<&str> {
    device.split(':').next()
}

/// Whether a mode puts a container into a namespace that is not its own.
fn is_shared(mode: &str) -> bool {
    mode == "host"
}

fn is_remote_log(driver: &str) -> bool {
    !LOCAL_LOG_DRIVERS.contains(&driver)
}

/// Compose gives the engine the content of a seccomp profile in place of its path.
fn is_own_option(option: &str) -> bool {
    let is_profile = option.starts_with("seccomp") && !option.ends_with("unconfined");
    option.replace(':', "=") != NO_SELINUX_LABEL && !is_profile
}

/// Podman splits the words of a health check anew.
fn words(command: &Value) -> String {
    text(command).replace('\0', " ")
}

fn capability(name: &Value) -> String {
    text(name).to_uppercase().trim_start_matches("CAP_").to_owned()
}

/// Either `=` or `:` separates a name from its value, and names and addresses have no case.
fn pair(item: &Value) -> String {
    text(item).to_lowercase().replace('=', ":")
}

fn decimal(number: &Value) -> String {
    format!("{:.2}", text(number).parse::<f64>().unwrap_or_default())
}

fn restart_policy(policy: &Value) -> String {
    text(policy).split(':').next().unwrap_or_default().to_owned()
}

fn whole_seconds(duration: &Value) -> String {
    humantime::parse_duration(&text(duration)).unwrap_or_default().as_secs().to_string()
}
