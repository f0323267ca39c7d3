//! Gives the engine's description of a container, and a service of a model, one spelling: that of a Compose file with
//! literal texts and the short syntax. Does no IO.

use crate::tasks::runtimes::compose::container::SERVICE_LABEL;
use crate::tasks::runtimes::compose::model::{Service, Text};
use longshore_archive::compose::{entries, items};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Docker and Longshore set the labels with these prefixes.
const OWN_LABELS: [&str; 3] = ["com.docker.", "desktop.docker.io/", "longshore."];
/// Podman gives this as the runtime of every container, whereas Docker names a program such as `runc`.
const PODMAN_RUNTIME: &str = "oci";

/// Respells a service of a model.
pub(super) fn service(service: &Service) -> Value {
    let mut service = serde_json::to_value(service).expect("a model has only strings as keys");
    unescape(&mut service);
    // A device that is not a path is requested in the same way as a GPU.
    let requests = [&service["gpus"], &service["deploy"]["resources"]["reservations"]["devices"]];
    let has_request = requests.iter().any(|it| !it.is_null()) || service["devices"].to_string().contains('=');
    service["gpus"] = json!(has_request.then_some(true));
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
    let of_networks = gather(networks_of(&service), "mac_address");
    if is_set(&of_networks) {
        service["mac_address"] = of_networks;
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

fn port_of_service(port: &Value) -> String {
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

/// Iterates over a service's entries under `networks`.
pub(super) fn networks_of(service: &Value) -> impl Iterator<Item = Value> {
    entries(&service["networks"]).map(|(_, attachment)| attachment.clone())
}

/// Lists the values that the entries under `networks` have for one key.
pub(super) fn gather(attachments: impl Iterator<Item = Value>, key: &str) -> Value {
    attachments.flat_map(|attachment| as_list(&attachment[key]).to_vec()).collect()
}

pub(super) fn is_on_podman(container: &Value) -> bool {
    container["HostConfig"]["Runtime"] == PODMAN_RUNTIME
}

pub(super) fn environment(container: &Value) -> Value {
    items(&container["Config"]["Env"]).iter().filter_map(|entry| entry.as_str()?.split_once('=')).collect()
}

pub(super) fn labels(container: &Value) -> Value {
    chosen_labels(&container["Config"]["Labels"])
}

fn chosen_labels(labels: &Value) -> Value {
    let chosen = entries(labels).filter(|(name, _)| !OWN_LABELS.iter().any(|prefix| name.starts_with(prefix)));
    chosen.map(|(name, value)| (name.clone(), value.clone())).collect()
}

pub(super) fn ports(container: &Value) -> Value {
    let bindings = entries(&container["HostConfig"]["PortBindings"]);
    let bindings = bindings.flat_map(|(target, bindings)| items(bindings).iter().map(move |it| (target, it)));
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

pub(super) fn devices(container: &Value) -> Value {
    let devices = items(&container["HostConfig"]["Devices"]).iter();
    let short = |it: &Value| {
        short_device(&text(&it["PathOnHost"]), &text(&it["PathInContainer"]), &text(&it["CgroupPermissions"]))
    };
    devices.map(short).collect()
}

fn short_device(source: &str, target: &str, permissions: &str) -> String {
    match permissions {
        "" | "rwm" => format!("{source}:{target}"),
        _ => format!("{source}:{target}:{permissions}"),
    }
}

pub(super) fn gpus(container: &Value) -> Value {
    let describe = |request: &Value| {
        let mut item = json!({"capabilities": request["Capabilities"][0]});
        match items(&request["DeviceIDs"]) {
            [] => item["count"] = request["Count"].clone(),
            ids => item["device_ids"] = json!(ids),
        }
        if is_set(&request["Driver"]) {
            item["driver"] = request["Driver"].clone();
        }
        item
    };
    items(&container["HostConfig"]["DeviceRequests"]).iter().map(describe).collect()
}

pub(super) fn grace_period(container: &Value) -> Value {
    json!(container["Config"]["StopTimeout"].as_u64().map(|secs| format!("{secs}s")))
}

pub(super) fn restart(container: &Value) -> Value {
    let policy = &container["HostConfig"]["RestartPolicy"];
    restart_policy(&text(&policy["Name"]), &policy["MaximumRetryCount"])
}

fn restart_policy(name: &str, max_attempts: &Value) -> Value {
    match name {
        "no" => Value::Null,
        "on-failure" if is_set(max_attempts) => json!(format!("{name}:{max_attempts}")),
        _ => json!(name),
    }
}

pub(super) fn duration(nanos: &Value) -> Value {
    match nanos.as_u64().unwrap_or_default() / 1_000_000 {
        0 => Value::Null,
        millis if millis % 1000 == 0 => json!(format!("{}s", millis / 1000)),
        millis => json!(format!("{millis}ms")),
    }
}

pub(super) fn cpus(container: &Value) -> Value {
    let nanos = container["HostConfig"]["NanoCpus"].as_f64();
    json!(nanos.map(|nanos| (nanos / 1e6).round() / 1e3))
}

/// The engine's default is twice the memory limit.
pub(super) fn swap_limit(container: &Value) -> Value {
    let host = &container["HostConfig"];
    let default = host["Memory"].as_i64().unwrap_or_default().saturating_mul(2);
    json!(host["MemorySwap"].as_i64().filter(|limit| *limit != default))
}

pub(super) fn blkio(container: &Value) -> Value {
    let host = &container["HostConfig"];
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

pub(super) fn ulimits(container: &Value) -> Value {
    let limits = items(&container["HostConfig"]["Ulimits"]).iter();
    limits.map(|it| (text(&it["Name"]), json!({"soft": it["Soft"], "hard": it["Hard"]}))).collect()
}

pub(super) fn tmpfs(container: &Value) -> Value {
    let mounts = entries(&container["HostConfig"]["Tmpfs"]).map(|(path, options)| format!("{path}:{}", text(options)));
    mounts.map(|mount| mount.trim_end_matches(':').to_owned()).collect()
}

/// A container in another's network, or in the machine's, gets its name from there.
pub(super) fn hostname(container: &Value) -> Value {
    let name = &container["Config"]["Hostname"];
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
            ("ipv4_address", endpoint["IPAMConfig"]["IPv4Address"].clone()),
            ("ipv6_address", endpoint["IPAMConfig"]["IPv6Address"].clone()),
            ("link_local_ips", endpoint["IPAMConfig"]["LinkLocalIPs"].clone()),
        ];
        (name, keys.into_iter().filter(|(_, value)| is_set(value)).collect())
    })
}

/// Returns the names under which a container finds those that it is linked to. Compose adds numbered ones of its own.
pub(super) fn link_aliases(container: &Value) -> Value {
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
