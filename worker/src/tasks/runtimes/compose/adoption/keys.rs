//! The keys of a service that an adoption compares: where the engine describes each, and when two values are equal.

use super::spelling::{self, text};
use crate::tasks::runtimes::compose::difference::Kind;
use crate::tasks::runtimes::engine::NO_SELINUX_LABEL;
use Additions::{Allowed, Refused, RefusedOnDocker};
use jiff::SignedDuration;
use longshore_archive::compose::items;
use serde_json::{Value, json};

/// These keep the log on the machine, as Longshore's default does.
const LOCAL_LOG_DRIVERS: [&str; 2] = ["json-file", "local"];
const NEVER: Import = Import::Unless(|_| true);
const DEVICES: Key = Key::computed("devices", spelling::devices).shape(Shape::List(Kind::Device, device_source));

/// The engine discards some limits that the kernel lacks, and old engines ignore some keys. Those allow additions.
pub(super) const KEYS: &[Key] = &[
    Key::computed("environment", spelling::environment).shape(Shape::Map(Kind::Variable)).additions(Refused),
    Key::computed("labels", spelling::labels).shape(Shape::Map(Kind::Label)).additions(Allowed),
    Key::computed("ports", spelling::ports).shape(Shape::List(Kind::Port, published_port)).additions(Refused),
    DEVICES.normalize(device_paths).additions(Refused),
    // Podman does not describe a device's permissions.
    DEVICES.docker_only(),
    Key::computed("gpus", spelling::gpus).normalize(|_| "requested".to_owned()),
    // The process.
    Key::at("command", "/Config/Cmd").shape(Shape::Command).additions(Refused),
    Key::at("entrypoint", "/Config/Entrypoint").shape(Shape::Command).additions(Refused),
    Key::at("init", "/HostConfig/Init"),
    Key::at("user", "/Config/User").additions(Refused),
    Key::at("group_add", "/HostConfig/GroupAdd"),
    Key::at("working_dir", "/Config/WorkingDir").additions(Refused),
    Key::at("tty", "/Config/Tty").docker_only(),
    Key::at("stdin_open", "/Config/OpenStdin").docker_only(),
    Key::at("stop_signal", "/Config/StopSignal"),
    Key::computed("stop_grace_period", spelling::grace_period).normalize(whole_seconds).docker_only(),
    Key::computed("restart", spelling::restart).additions(Allowed),
    Key::at("runtime", "/HostConfig/Runtime").docker_only(),
    Key::at("annotations", "/HostConfig/Annotations").shape(Shape::Map(Kind::Setting)).additions(Allowed).docker_only(),
    // Health checks.
    Key::at("healthcheck/test", "/Config/Healthcheck/Test").shape(Shape::Command).normalize(words).additions(Allowed),
    Key::duration("healthcheck/interval", "/Config/Healthcheck/Interval"),
    Key::duration("healthcheck/timeout", "/Config/Healthcheck/Timeout"),
    Key::duration("healthcheck/start_period", "/Config/Healthcheck/StartPeriod"),
    Key::duration("healthcheck/start_interval", "/Config/Healthcheck/StartInterval"),
    Key::at("healthcheck/retries", "/Config/Healthcheck/Retries").additions(Allowed),
    // Privileges and namespaces.
    Key::at("privileged", "/HostConfig/Privileged"),
    Key::at("cap_add", "/HostConfig/CapAdd").normalize(capability),
    Key::at("cap_drop", "/HostConfig/CapDrop").normalize(capability).docker_only(),
    Key::at("security_opt", "/HostConfig/SecurityOpt")
        .select(is_own_option)
        .normalize(security_option)
        .import(Import::Unless(has_seccomp_profile))
        .docker_only(),
    Key::at("device_cgroup_rules", "/HostConfig/DeviceCgroupRules").docker_only(),
    Key::at("sysctls", "/HostConfig/Sysctls"),
    Key::at("ipc", "/HostConfig/IpcMode").normalize(mode).import(Import::Unless(shares_with_neighbour)).docker_only(),
    Key::at("pid", "/HostConfig/PidMode").normalize(mode).import(Import::Unless(shares_with_neighbour)).docker_only(),
    Key::at("uts", "/HostConfig/UTSMode").docker_only(),
    Key::at("userns_mode", "/HostConfig/UsernsMode").docker_only(),
    Key::at("cgroup", "/HostConfig/CgroupnsMode").docker_only(),
    // Resources.
    Key::computed("cpus", spelling::cpus).or_at("deploy/resources/limits/cpus").normalize(decimal).docker_only(),
    Key::at("cpuset", "/HostConfig/CpusetCpus").docker_only(),
    Key::at("cpu_shares", "/HostConfig/CpuShares").docker_only(),
    Key::at("cpu_period", "/HostConfig/CpuPeriod").docker_only(),
    Key::at("cpu_quota", "/HostConfig/CpuQuota").docker_only(),
    Key::at("cpu_rt_period", "/HostConfig/CpuRealtimePeriod").docker_only(),
    Key::at("cpu_rt_runtime", "/HostConfig/CpuRealtimeRuntime").docker_only(),
    Key::at("mem_limit", "/HostConfig/Memory").or_at("deploy/resources/limits/memory"),
    Key::at("mem_reservation", "/HostConfig/MemoryReservation")
        .or_at("deploy/resources/reservations/memory")
        .docker_only(),
    Key::at("mem_swappiness", "/HostConfig/MemorySwappiness").additions(Allowed).docker_only(),
    Key::computed("memswap_limit", spelling::swap_limit).additions(Allowed).docker_only(),
    Key::at("oom_kill_disable", "/HostConfig/OomKillDisable").additions(Allowed).docker_only(),
    Key::at("oom_score_adj", "/HostConfig/OomScoreAdj").docker_only(),
    Key::at("pids_limit", "/HostConfig/PidsLimit").or_at("deploy/resources/limits/pids").select(is_limit).docker_only(),
    Key::computed("ulimits", spelling::ulimits).shape(Shape::Map(Kind::Setting)).normalize(ulimit).docker_only(),
    Key::computed("blkio_config", spelling::blkio).shape(Shape::Map(Kind::Setting)).additions(Allowed).docker_only(),
    Key::at("cgroup_parent", "/HostConfig/CgroupParent").docker_only(),
    // Storage and logs.
    Key::at("read_only", "/HostConfig/ReadonlyRootfs").docker_only(),
    Key::at("shm_size", "/HostConfig/ShmSize").docker_only(),
    Key::at("storage_opt", "/HostConfig/StorageOpt").docker_only(),
    Key::computed("tmpfs", spelling::tmpfs).docker_only(),
    Key::at("logging/driver", "/HostConfig/LogConfig/Type").select(is_remote_log).import(NEVER).docker_only(),
    Key::at("logging/options", "/HostConfig/LogConfig/Config")
        .shape(Shape::Map(Kind::Setting))
        .additions(Allowed)
        .import(Import::Log)
        .docker_only(),
    // Names and addresses.
    Key::computed("hostname", spelling::hostname).additions(Allowed),
    Key::at("domainname", "/Config/Domainname").docker_only(),
    Key::at("mac_address", "/Config/MacAddress").normalize(pair).additions(Allowed).docker_only(),
    Key::at("dns", "/HostConfig/Dns").normalize(pair),
    Key::at("dns_opt", "/HostConfig/DnsOptions").docker_only(),
    Key::at("dns_search", "/HostConfig/DnsSearch").docker_only(),
    Key::at("extra_hosts", "/HostConfig/ExtraHosts").normalize(pair),
    Key::at("network_mode", "/HostConfig/NetworkMode")
        .select(is_shared)
        .normalize(mode)
        .additions(Refused)
        .import(Import::Networks),
    Key::of_networks("aliases"),
    Key::of_networks("ipv4_address"),
    Key::of_networks("ipv6_address"),
    Key::of_networks("link_local_ips"),
    Key::computed("links", spelling::link_aliases).additions(Allowed).import(NEVER).docker_only(),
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
    /// A pointer to a duration in nanoseconds.
    Nanos(&'static str),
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
    /// A setting for each entry. Those of [`Kind::Setting`] are named after the key.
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
    /// By its value, unless the container has one that cannot be spelled from the engine's description.
    Unless(fn(&Value) -> bool),
    /// With all of the container's networks.
    Networks,
    /// With the driver and all its options, if the log is local. Those of other drivers may hold a token.
    Log,
}

impl Key {
    /// Returns its value in the engine's description of a container, as Compose would spell it.
    pub(super) fn read(&self, container: &Value) -> Value {
        match self.source {
            Source::Pointer(pointer) => container.pointer(pointer).cloned().unwrap_or_default(),
            Source::Nanos(pointer) => spelling::duration(container.pointer(pointer).unwrap_or(&Value::Null)),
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

    const fn duration(path: &'static str, pointer: &'static str) -> Self {
        Self::new(path, Source::Nanos(pointer)).normalize(milliseconds).additions(Allowed)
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

fn device_paths(device: &Value) -> String {
    Vec::from_iter(text(device).split(':').take(2)).join(":")
}

/// Whether a `network_mode` puts a container into a namespace that is not its own. The others are compared as networks.
fn is_shared(mode: &str) -> bool {
    mode == "host" || mode.contains(':')
}

/// The engine has the id of the container whose namespace another shares, and Compose has its name or its service.
fn mode(mode: &Value) -> String {
    if text(mode).contains(':') { "shared".to_owned() } else { text(mode) }
}

fn shares_with_neighbour(container: &Value) -> bool {
    ["IpcMode", "PidMode"].iter().any(|mode| text(&container["HostConfig"][mode]).starts_with("container:"))
}

fn is_limit(count: &str) -> bool {
    count != "-1"
}

pub(super) fn is_remote_log(driver: &str) -> bool {
    !LOCAL_LOG_DRIVERS.contains(&driver)
}

/// Longshore and the engine add the first of these, and Compose turns the second into other settings.
fn is_own_option(option: &str) -> bool {
    ![NO_SELINUX_LABEL, "systempaths=unconfined"].contains(&option.replace(':', "=").as_str())
}

/// Compose gives the engine the content of a seccomp profile in place of its path.
fn is_seccomp_profile(option: &Value) -> bool {
    option.as_str().is_some_and(|option| option.starts_with("seccomp") && !option.ends_with("unconfined"))
}

fn has_seccomp_profile(container: &Value) -> bool {
    items(&container["HostConfig"]["SecurityOpt"]).iter().any(is_seccomp_profile)
}

fn security_option(option: &Value) -> String {
    if is_seccomp_profile(option) { "seccomp".to_owned() } else { pair(option) }
}

/// A single number stands for both bounds.
fn ulimit(limit: &Value) -> String {
    if limit.is_object() { text(limit) } else { text(&json!({"soft": limit, "hard": limit})) }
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

fn parse_duration(duration: &Value) -> SignedDuration {
    text(duration).parse().unwrap_or_default()
}

fn milliseconds(duration: &Value) -> String {
    parse_duration(duration).as_millis().to_string()
}

fn whole_seconds(duration: &Value) -> String {
    parse_duration(duration).as_secs().to_string()
}
