//! Describes a container as a Compose service, and gives a service of a model the same spelling: literal texts, and the
//! short syntax. An adoption compares every key of that description. Does no IO.

use super::mount_options;
use crate::tasks::runtimes::compose::container::SERVICE_LABEL;
use crate::tasks::runtimes::compose::model::{Service, Text};
use longshore_archive::compose::{entries, items};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

/// The keys whose value the engine describes as Compose spells it, each with its place in the description.
const FIELDS: &[(&str, &str)] = &[
    ("cap_add", "/HostConfig/CapAdd"),
    ("command", "/Config/Cmd"),
    ("dns", "/HostConfig/Dns"),
    ("entrypoint", "/Config/Entrypoint"),
    ("extra_hosts", "/HostConfig/ExtraHosts"),
    ("group_add", "/HostConfig/GroupAdd"),
    ("healthcheck/retries", "/Config/Healthcheck/Retries"),
    ("healthcheck/test", "/Config/Healthcheck/Test"),
    ("init", "/HostConfig/Init"),
    ("network_mode", "/HostConfig/NetworkMode"),
    ("privileged", "/HostConfig/Privileged"),
    ("stop_signal", "/Config/StopSignal"),
    ("sysctls", "/HostConfig/Sysctls"),
    ("user", "/Config/User"),
    ("working_dir", "/Config/WorkingDir"),
];
/// Podman lacks these, or fills them with defaults of its own.
const DOCKER_FIELDS: &[(&str, &str)] = &[
    ("annotations", "/HostConfig/Annotations"),
    ("cap_drop", "/HostConfig/CapDrop"),
    ("cgroup", "/HostConfig/CgroupnsMode"),
    ("cgroup_parent", "/HostConfig/CgroupParent"),
    ("cpu_period", "/HostConfig/CpuPeriod"),
    ("cpu_quota", "/HostConfig/CpuQuota"),
    ("cpu_rt_period", "/HostConfig/CpuRealtimePeriod"),
    ("cpu_rt_runtime", "/HostConfig/CpuRealtimeRuntime"),
    ("cpu_shares", "/HostConfig/CpuShares"),
    ("cpuset", "/HostConfig/CpusetCpus"),
    ("device_cgroup_rules", "/HostConfig/DeviceCgroupRules"),
    ("dns_opt", "/HostConfig/DnsOptions"),
    ("dns_search", "/HostConfig/DnsSearch"),
    ("ipc", "/HostConfig/IpcMode"),
    ("logging/driver", "/HostConfig/LogConfig/Type"),
    ("logging/options", "/HostConfig/LogConfig/Config"),
    ("mac_address", "/Config/MacAddress"),
    ("mem_swappiness", "/HostConfig/MemorySwappiness"),
    ("oom_kill_disable", "/HostConfig/OomKillDisable"),
    ("oom_score_adj", "/HostConfig/OomScoreAdj"),
    ("pid", "/HostConfig/PidMode"),
    ("pids_limit", "/HostConfig/PidsLimit"),
    ("read_only", "/HostConfig/ReadonlyRootfs"),
    ("runtime", "/HostConfig/Runtime"),
    ("shm_size", "/HostConfig/ShmSize"),
    ("stdin_open", "/Config/OpenStdin"),
    ("storage_opt", "/HostConfig/StorageOpt"),
    ("tty", "/Config/Tty"),
    ("userns_mode", "/HostConfig/UsernsMode"),
    ("uts", "/HostConfig/UTSMode"),
];
/// The keys that a service has on each of its networks. A description lists their values on all networks.
pub(super) const NETWORK_KEYS: [&str; 6] =
    ["aliases", "driver_opts", "gw_priority", "ipv4_address", "ipv6_address", "link_local_ips"];
/// Docker and Longshore set the labels with these prefixes.
const OWN_LABELS: [&str; 3] = ["com.docker.", "desktop.docker.io/", "longshore."];
/// Compose gives the engine a network's `interface_name` as this option.
const INTERFACE_NAME_OPTION: &str = "com.docker.network.endpoint.ifname";
/// Podman gives this as the runtime of every container, whereas Docker names a program such as `runc`.
const PODMAN_RUNTIME: &str = "oci";

/// Returns the value of each key that the engine describes, by its path in a service. It also takes an image.
pub(super) fn describe(container: &Value) -> Map<String, Value> {
    let (config, host) = (&container["Config"], &container["HostConfig"]);
    let field = |(key, place): &(&'static str, &str)| (*key, container.pointer(place).cloned().unwrap_or_default());
    let mut keys = Vec::from_iter(FIELDS.iter().map(field));
    keys.extend(NETWORK_KEYS.map(|key| (key, gather(attachments(container).map(|(_, it)| it), key))));
    keys.extend([
        ("devices", items(&host["Devices"]).iter().map(device_of_container).collect()),
        ("environment", items(&config["Env"]).iter().filter_map(|entry| entry.as_str()?.split_once('=')).collect()),
        ("gpus", items(&host["DeviceRequests"]).iter().map(gpu_request).collect()),
        ("healthcheck/interval", duration(&config["Healthcheck"]["Interval"])),
        ("healthcheck/start_interval", duration(&config["Healthcheck"]["StartInterval"])),
        ("healthcheck/start_period", duration(&config["Healthcheck"]["StartPeriod"])),
        ("healthcheck/timeout", duration(&config["Healthcheck"]["Timeout"])),
        ("hostname", own_name(container, &config["Hostname"])),
        ("labels", chosen_labels(&config["Labels"])),
        ("mem_limit", size(&host["Memory"])),
        ("ports", ports(&host["PortBindings"])),
        ("restart", restart_policy(&text(&host["RestartPolicy"]["Name"]), &host["RestartPolicy"]["MaximumRetryCount"])),
    ]);
    if !is_on_podman(container) {
        let default_swap = host["Memory"].as_i64().unwrap_or_default().saturating_mul(2);
        let ulimit = |it: &Value| (text(&it["Name"]), json!({"soft": it["Soft"], "hard": it["Hard"]}));
        let tmpfs = entries(&host["Tmpfs"]).map(|(path, options)| format!("{path}:{}", text(options)));
        keys.extend(DOCKER_FIELDS.iter().map(field));
        keys.extend([
            ("blkio_config", blkio(host)),
            ("cpus", json!(host["NanoCpus"].as_f64().map(|nanos| (nanos / 1e6).round() / 1e3))),
            ("domainname", own_name(container, &config["Domainname"])),
            ("links", link_aliases(container)),
            ("mem_reservation", size(&host["MemoryReservation"])),
            ("memswap_limit", json!(host["MemorySwap"].as_i64().filter(|limit| *limit != default_swap))),
            ("security_opt", security_options(host)),
            ("stop_grace_period", json!(config["StopTimeout"].as_u64().map(|secs| format!("{secs}s")))),
            ("tmpfs", tmpfs.map(|mount| mount.trim_end_matches(':').to_owned()).collect()),
            ("ulimits", items(&host["Ulimits"]).iter().map(ulimit).collect()),
            ("umask", umask(&host["Umask"])),
            ("volumes/options", mount_options::of_container(host)),
        ]);
    }
    keys.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

/// Respells a service of a model.
pub(super) fn service(service: &Service) -> Value {
    let mut service = serde_json::to_value(service).expect("a model has only strings as keys");
    unescape(&mut service);
    service["gpus"] = device_requests(&service);
    service["volumes"] = json!({"options": mount_options::of_service(&service["volumes"])});
    if service["umask"].is_number() {
        service["umask"] = umask(&service["umask"]);
    }
    for attachment in service.get_mut("networks").and_then(Value::as_object_mut).into_iter().flat_map(Map::values_mut) {
        if let Some(name) = attachment.get("interface_name").cloned() {
            attachment["driver_opts"][INTERFACE_NAME_OPTION] = name;
        }
    }
    service["labels"] = chosen_labels(&service["labels"]);
    service["ports"] = items(&service["ports"]).iter().map(port_of_service).collect();
    service["devices"] = items(&service["devices"]).iter().filter_map(device_of_service).collect();
    if service["healthcheck"]["disable"] == true {
        service["healthcheck"]["test"] = json!(["NONE"]);
    }
    let policy = &service["deploy"]["restart_policy"];
    if let Some(condition) = policy["condition"].as_str() {
        service["restart"] =
            restart_policy(if condition == "any" { "always" } else { condition }, &policy["max_attempts"]);
    }
    let links = items(&service["links"]).iter().chain(items(&service["external_links"]));
    service["links"] = links.filter_map(|link| link.as_str()?.rsplit(':').next()).collect();
    for key in NETWORK_KEYS.into_iter().chain(["mac_address"]) {
        let values = gather(entries(&service["networks"]).map(|(_, attachment)| attachment.clone()), key);
        if is_set(&values) {
            service[key] = values;
        }
    }
    service
}

fn unescape(value: &mut Value) {
    match value {
        Value::String(text) => *text = Text::from(std::mem::take(text)).0,
        Value::Array(items) => items.iter_mut().for_each(unescape),
        Value::Object(map) => map.values_mut().for_each(unescape),
        _ => {}
    }
}

pub(super) fn port_of_service(port: &Value) -> String {
    let target = format!("{}/{}", text(&port["target"]), port["protocol"].as_str().unwrap_or("tcp"));
    short_port(&text(&port["host_ip"]), &text(&port["published"]), &target)
}

fn device_of_service(device: &Value) -> Option<String> {
    // Older releases of Compose keep the short syntax.
    let long = || ["source", "target", "permissions"].map(|key| text(&device[key])).join(":");
    let short = device.as_str().map_or_else(long, str::to_owned);
    let (paths, others): (Vec<_>, Vec<_>) = short.split(':').partition(|part| part.starts_with('/'));
    Some(short_device(paths.first()?, paths.last()?, others.last().unwrap_or(&"")))
}

/// Lists a service's GPUs. A device that is not a path is requested in the same way.
fn device_requests(service: &Value) -> Value {
    let sources = items(&service["devices"]).iter().filter_map(|it| it["source"].as_str().or(it.as_str()));
    let named = Vec::from_iter(sources.filter(|source| source.contains('=')));
    let named = (!named.is_empty()).then(|| json!({"device_ids": named}));
    let reserved = items(&service["deploy"]["resources"]["reservations"]["devices"]);
    items(&service["gpus"]).iter().chain(reserved).cloned().chain(named).collect()
}

/// Compose turns `systempaths=unconfined` into an empty list of masked paths.
fn security_options(host: &Value) -> Value {
    let (mut options, unconfined) = (items(&host["SecurityOpt"]).to_vec(), json!("systempaths=unconfined"));
    if host["MaskedPaths"] == json!([]) && !options.contains(&unconfined) {
        options.push(unconfined);
    }
    options.into()
}

/// Spells a mask as a text, because 0 is one too.
fn umask(mask: &Value) -> Value {
    json!(mask.as_u64().map(|mask| format!("{mask:04o}")))
}

/// Lists the values that the entries under `networks` have for one key.
fn gather(attachments: impl Iterator<Item = Value>, key: &str) -> Value {
    attachments.flat_map(|attachment| as_list(&attachment[key]).to_vec()).collect()
}

pub(super) fn is_on_podman(container: &Value) -> bool {
    container["HostConfig"]["Runtime"] == PODMAN_RUNTIME
}

fn chosen_labels(labels: &Value) -> Value {
    let chosen = entries(labels).filter(|(name, _)| !OWN_LABELS.iter().any(|prefix| name.starts_with(prefix)));
    chosen.map(|(name, value)| (name.clone(), value.clone())).collect()
}

fn ports(by_target: &Value) -> Value {
    let bindings = entries(by_target).flat_map(|(target, bindings)| items(bindings).iter().map(move |it| (target, it)));
    bindings.map(|(target, it)| short_port(&text(&it["HostIp"]), &text(&it["HostPort"]), target)).collect()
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

fn device_of_container(device: &Value) -> String {
    short_device(&text(&device["PathOnHost"]), &text(&device["PathInContainer"]), &text(&device["CgroupPermissions"]))
}

fn short_device(source: &str, target: &str, permissions: &str) -> String {
    match permissions {
        "" | "rwm" => format!("{source}:{target}"),
        _ => format!("{source}:{target}:{permissions}"),
    }
}

fn gpu_request(request: &Value) -> Value {
    let mut item = json!({"capabilities": request["Capabilities"][0]});
    match items(&request["DeviceIDs"]) {
        [] => item["count"] = request["Count"].clone(),
        ids => item["device_ids"] = json!(ids),
    }
    for (key, field) in [("driver", "Driver"), ("options", "Options")] {
        if is_set(&request[field]) {
            item[key] = request[field].clone();
        }
    }
    item
}

fn restart_policy(name: &str, max_attempts: &Value) -> Value {
    match name {
        "no" => Value::Null,
        "on-failure" if is_set(max_attempts) => json!(format!("{name}:{max_attempts}")),
        _ => json!(name),
    }
}

/// In `deploy`, Compose takes a size only as a text.
fn size(bytes: &Value) -> Value {
    json!(is_set(bytes).then(|| text(bytes)))
}

fn duration(nanos: &Value) -> Value {
    match nanos.as_u64().unwrap_or_default() / 1_000_000 {
        0 => Value::Null,
        millis if millis % 1000 == 0 => json!(format!("{}s", millis / 1000)),
        millis => json!(format!("{millis}ms")),
    }
}

fn blkio(host: &Value) -> Value {
    let lowercase =
        |device: &Value| Value::from_iter(entries(device).map(|(key, it)| (key.to_lowercase(), it.clone())));
    let per_device = |name: &str| Value::from_iter(items(&host[name]).iter().map(lowercase));
    let keys = [
        ("weight", host["BlkioWeight"].clone()),
        ("weight_device", per_device("BlkioWeightDevice")),
        ("device_read_bps", per_device("BlkioDeviceReadBps")),
        ("device_read_iops", per_device("BlkioDeviceReadIOps")),
        ("device_write_bps", per_device("BlkioDeviceWriteBps")),
        ("device_write_iops", per_device("BlkioDeviceWriteIOps")),
    ];
    keys.into_iter().filter(|(_, value)| is_set(value)).collect()
}

/// A container in another's network, or in the machine's, gets its host and domain name from there.
fn own_name(container: &Value, name: &Value) -> Value {
    let is_own = attachments(container).next().is_some() && container["HostConfig"]["UTSMode"] != "host";
    if is_own && is_chosen(container, name) { name.clone() } else { Value::Null }
}

/// Returns the name of each network of a container, with the names and the addresses that its project has chosen there.
pub(super) fn attachments(container: &Value) -> impl Iterator<Item = (&String, Value)> {
    let networks = entries(&container["NetworkSettings"]["Networks"]).filter(|(name, _)| *name != "host");
    networks.map(|(name, endpoint)| {
        let is_own = |alias: &&Value| is_chosen(container, alias) && **alias != container["Config"]["Hostname"];
        let keys = [
            ("aliases", items(&endpoint["Aliases"]).iter().filter(is_own).cloned().collect()),
            ("driver_opts", endpoint["DriverOpts"].clone()),
            ("gw_priority", endpoint["GwPriority"].clone()),
            ("ipv4_address", endpoint["IPAMConfig"]["IPv4Address"].clone()),
            ("ipv6_address", endpoint["IPAMConfig"]["IPv6Address"].clone()),
            ("link_local_ips", endpoint["IPAMConfig"]["LinkLocalIPs"].clone()),
        ];
        (name, keys.into_iter().filter(|(_, value)| is_set(value)).collect())
    })
}

/// Returns the names under which a container finds those that it is linked to. Compose adds numbered ones of its own.
fn link_aliases(container: &Value) -> Value {
    let is_numbered = |alias: &str| alias.rsplit_once(['-', '_']).is_some_and(|(_, end)| end.parse::<u32>().is_ok());
    let links = entries(&container["NetworkSettings"]["Networks"]).flat_map(|(_, endpoint)| items(&endpoint["Links"]));
    links.filter_map(|link| link.as_str()?.rsplit(':').next()).filter(|alias| !is_numbered(alias)).collect()
}

/// Whether a name of a container is neither the engine's nor Compose's default.
fn is_chosen(container: &Value, name: &Value) -> bool {
    let is_id = name.as_str().is_some_and(|it| it.len() == 12 && it.bytes().all(|digit| digit.is_ascii_hexdigit()));
    !is_id
        && *name != container["Config"]["Labels"][SERVICE_LABEL]
        && *name != text(&container["Name"]).trim_start_matches('/')
}

/// Returns the items of a list, or else the value as the only one.
pub(super) fn as_list(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

/// The engine describes what is not set by the zero value of its type.
pub(super) fn is_set(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(is_true) => *is_true,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => items.iter().any(is_set),
        Value::Object(map) => !map.is_empty(),
    }
}

/// Returns a text that is equal for equal values, whether a number is quoted or not, and in any order of a map.
pub(super) fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(words) => Vec::from_iter(words.iter().map(text)).join("\0"),
        Value::Object(map) => {
            let sorted = BTreeSet::from_iter(map.iter().map(|(key, value)| format!("{key}={}", text(value))));
            Vec::from_iter(sorted).join("\0")
        }
        other => other.to_string(),
    }
}
