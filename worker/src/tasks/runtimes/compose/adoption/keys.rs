//! Spells the settings of a container, as the engine describes it, like the keys of a Compose file. Does no IO.

use crate::tasks::runtimes::compose::container::SERVICE_LABEL;
use crate::tasks::runtimes::compose::difference::REPLICAS;
use crate::tasks::runtimes::engine::NO_SELINUX_LABEL;
use longshore_archive::compose::{entries, items};
use serde_json::{Value, json};

/// Compose's keys that have a default in the image, each with its place in the engine's `Config`.
pub(super) const IMAGE_KEYS: [(&str, &str); 6] = [
    ("command", "/Cmd"),
    ("entrypoint", "/Entrypoint"),
    ("healthcheck", "/Healthcheck/Test"),
    ("stop_signal", "/StopSignal"),
    ("user", "/User"),
    ("working_dir", "/WorkingDir"),
];
/// Further keys, each with its name in the engine's `HostConfig`.
const HOST_KEYS: [(&str, &str); 7] = [
    ("cap_add", "CapAdd"),
    ("dns", "Dns"),
    ("extra_hosts", "ExtraHosts"),
    ("group_add", "GroupAdd"),
    ("mem_limit", "Memory"),
    ("privileged", "Privileged"),
    ("sysctls", "Sysctls"),
];
/// Podman fills these with defaults of its own.
const DOCKER_HOST_KEYS: [(&str, &str); 8] = [
    ("cap_drop", "CapDrop"),
    ("device_cgroup_rules", "DeviceCgroupRules"),
    ("dns_search", "DnsSearch"),
    ("ipc", "IpcMode"),
    ("pid", "PidMode"),
    ("read_only", "ReadonlyRootfs"),
    ("security_opt", "SecurityOpt"),
    ("shm_size", "ShmSize"),
];
/// These keep the log on the machine, as Longshore's default does.
const LOCAL_LOG_DRIVERS: [&str; 2] = ["json-file", "local"];
const DEFAULT_SHM_BYTES: u64 = 64 << 20;
/// Podman gives this as the runtime of every container, whereas Docker names a program such as `runc`.
const PODMAN_RUNTIME: &str = "oci";

pub(super) fn is_on_podman(container: &Value) -> bool {
    container["HostConfig"]["Runtime"] == PODMAN_RUNTIME
}

/// Whether a later Compose file replaces this list, instead of adding to it.
pub(super) fn is_command(key: &str) -> bool {
    matches!(key, "command" | "entrypoint" | "healthcheck")
}

/// Returns where a service has a setting. Compose refuses a limit that has two different values.
pub(super) fn path_in<'a>(service: &Value, key: &'a str) -> Vec<&'a str> {
    let limit = if key == "mem_limit" { "memory" } else { key };
    match key {
        "healthcheck" => vec![key, "test"],
        REPLICAS if service["scale"].is_null() => vec!["deploy", key],
        REPLICAS => vec!["scale"],
        "mem_limit" | "cpus" if !service["deploy"]["resources"]["limits"][limit].is_null() => {
            vec!["deploy", "resources", "limits", limit]
        }
        _ => vec![key],
    }
}

/// Returns a container's `restart`, or null.
pub(super) fn restart(container: &Value) -> Value {
    json!(container["HostConfig"]["RestartPolicy"]["Name"].as_str().filter(|it| !matches!(*it, "" | "no")))
}

/// Returns the settings that an image can have too, and then the others.
pub(super) fn settings(container: &Value) -> Vec<(&'static str, Value)> {
    image_settings(&container["Config"])
        .chain(host_settings(container))
        .chain([("restart", restart(container))])
        .collect()
}

pub(super) fn image_settings(config: &Value) -> impl Iterator<Item = (&'static str, Value)> {
    let values = IMAGE_KEYS.iter().filter_map(|(key, place)| Some((*key, config.pointer(place)?.clone())));
    values.filter(|(_, value)| is_set(value))
}

/// Returns each compared key that no image has, with null if the container does not set it.
pub(super) fn host_settings(container: &Value) -> Vec<(&'static str, Value)> {
    let (config, host) = (&container["Config"], &container["HostConfig"]);
    let mut settings = Vec::from_iter(HOST_KEYS.map(|(key, name)| (key, host[name].clone())));
    let has_own_network = entries(&container["NetworkSettings"]["Networks"]).any(|(name, _)| name != "host");
    if has_own_network && host["UTSMode"] != "host" && is_chosen(container, &config["Hostname"]) {
        settings.push(("hostname", config["Hostname"].clone()));
    }
    settings.push(("gpus", items(&host["DeviceRequests"]).iter().map(gpu_request).collect()));
    if !is_on_podman(container) {
        let tmpfs = entries(&host["Tmpfs"]).map(|(path, options)| format!("{path}:{}", text(options)));
        settings.extend(DOCKER_HOST_KEYS.map(|(key, name)| (key, host[name].clone())));
        settings.extend([
            ("cpus", json!(host["NanoCpus"].as_f64().map(|nanos| (nanos / 1e6).round() / 1e3))),
            ("logging", json!({"driver": host["LogConfig"]["Type"]})),
            ("stop_grace_period", json!(config["StopTimeout"].as_u64().map(|secs| format!("{secs}s")))),
            ("tmpfs", tmpfs.map(|item| item.trim_end_matches(':').to_owned()).collect()),
            ("tty", config["Tty"].clone()),
        ]);
    }
    settings.iter().map(|(key, value)| (*key, chosen_part(key, value))).collect()
}

/// Returns a setting without what the engine or Longshore adds, and without what only one side can spell. That may be null.
pub(super) fn chosen_part(key: &str, value: &Value) -> Value {
    let value = match key {
        "ipc" | "pid" if value != "host" => Value::Null,
        "restart" => json!(text(value).split(':').next()),
        "shm_size" if text(value) == DEFAULT_SHM_BYTES.to_string() => Value::Null,
        "logging" => json!(
            value["driver"]
                .as_str()
                .filter(|driver| !LOCAL_LOG_DRIVERS.contains(driver))
                .map(|it| json!({"driver": it}))
        ),
        "security_opt" => {
            // Compose gives the engine the content of a seccomp profile in place of its path.
            let is_profile = |option: &str| option.starts_with("seccomp") && !option.ends_with("unconfined");
            let is_own = |option: &&Value| {
                option.as_str().is_some_and(|it| it.replace(':', "=") != NO_SELINUX_LABEL && !is_profile(it))
            };
            items(value).iter().filter(is_own).cloned().collect()
        }
        _ => value.clone(),
    };
    if is_set(&value) { value } else { Value::Null }
}

/// Returns the keys of a container's `healthcheck` besides `test`. The engine's defaults would delay the first check.
pub(super) fn health_timing(container: &Value) -> impl Iterator<Item = (&'static str, Value)> {
    let check = &container["Config"]["Healthcheck"];
    let times = [("interval", "Interval"), ("timeout", "Timeout"), ("start_period", "StartPeriod")];
    let times = times.into_iter().filter_map(|(key, name)| {
        let millis = check[name].as_u64().filter(|nanos| *nanos > 0)? / 1_000_000;
        Some((key, json!(if millis % 1000 == 0 { format!("{}s", millis / 1000) } else { format!("{millis}ms") })))
    });
    times.chain(is_set(&check["Retries"]).then(|| ("retries", check["Retries"].clone())))
}

fn gpu_request(request: &Value) -> Value {
    let mut item = json!({"capabilities": request["Capabilities"][0]});
    match items(&request["DeviceIDs"]) {
        [] => item["count"] = request["Count"].clone(),
        ids => item["device_ids"] = json!(ids),
    }
    if is_set(&request["Driver"]) {
        item["driver"] = request["Driver"].clone();
    }
    item
}

pub(super) fn variables(config: &Value) -> impl Iterator<Item = (&str, &str)> {
    items(&config["Env"]).iter().filter_map(|entry| entry.as_str()?.split_once('='))
}

/// Returns a container's entry under a service's `networks`: the names and the address that its project has chosen.
pub(super) fn attachment(container: &Value, endpoint: &Value) -> Value {
    let is_own = |alias: &&Value| is_chosen(container, alias) && **alias != container["Config"]["Hostname"];
    let aliases = items(&endpoint["Aliases"]).iter().filter(is_own).cloned().collect();
    let keys = [("aliases", aliases), ("ipv4_address", endpoint["IPAMConfig"]["IPv4Address"].clone())];
    Value::Object(keys.into_iter().filter(|(_, it)| is_set(it)).map(|(key, it)| (key.to_owned(), it)).collect())
}

/// Whether a name of a container is neither the engine's nor Compose's default.
fn is_chosen(container: &Value, name: &Value) -> bool {
    let is_id = name.as_str().is_some_and(|it| it.len() == 12 && it.bytes().all(|digit| digit.is_ascii_hexdigit()));
    !is_id
        && *name != container["Config"]["Labels"][SERVICE_LABEL]
        && *name != text(&container["Name"]).trim_start_matches('/')
}

/// Returns a container's ports in the short syntax.
pub(super) fn ports(container: &Value) -> Vec<String> {
    let bindings = entries(&container["HostConfig"]["PortBindings"]);
    let bindings = bindings.flat_map(|(target, bindings)| items(bindings).iter().map(move |it| (target, it)));
    bindings.map(|(target, it)| short_port(&text(&it["HostIp"]), &text(&it["HostPort"]), target)).collect()
}

/// The same for a service of a model.
pub(super) fn ports_of(service: &Value) -> Vec<String> {
    let short = |port: &Value| {
        let target = format!("{}/{}", text(&port["target"]), port["protocol"].as_str().unwrap_or("tcp"));
        short_port(&text(&port["host_ip"]), &text(&port["published"]), &target)
    };
    items(&service["ports"]).iter().map(short).collect()
}

fn short_port(address: &str, published: &str, target: &str) -> String {
    let (published, target) = (if published == "0" { "" } else { published }, target.trim_end_matches("/tcp"));
    match address {
        "" | "0.0.0.0" if published.is_empty() => target.to_owned(),
        "" | "0.0.0.0" => format!("{published}:{target}"),
        _ if address.contains(':') => format!("[{address}]:{published}:{target}"),
        _ => format!("{address}:{published}:{target}"),
    }
}

/// Returns a container's devices as `SOURCE:TARGET`.
pub(super) fn devices(container: &Value) -> Vec<String> {
    let devices = items(&container["HostConfig"]["Devices"]).iter();
    devices.map(|it| format!("{}:{}", text(&it["PathOnHost"]), text(&it["PathInContainer"]))).collect()
}

/// The same for a service of a model.
pub(super) fn devices_of(service: &Value) -> Vec<String> {
    let normalize = |device: &Value| {
        // Older releases of Compose keep the short syntax.
        let long = || [text(&device["source"]), text(&device["target"])].join(":");
        let short = device.as_str().map_or_else(long, str::to_owned);
        let mut paths = short.split(':').filter(|part| part.starts_with('/'));
        let source = paths.next()?;
        Some(format!("{source}:{}", paths.next().unwrap_or(source)))
    };
    items(&service["devices"]).iter().filter_map(normalize).collect()
}

pub(super) fn is_set(value: &Value) -> bool {
    !matches!(text(value).as_str(), "" | "0" | "0.0" | "false" | "{}")
}

pub(super) fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(words) => Vec::from_iter(words.iter().map(text)).join("\0"),
        other => other.to_string(),
    }
}
