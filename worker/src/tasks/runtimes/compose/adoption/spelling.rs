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
    if let Some(condition) = service["deploy"]["restart_policy"]["condition"].as_str() {
        service["restart"] = json!(if condition == "any" { "always" } else { condition });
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
    let long = || [text(&device["source"]), text(&device["target"])].join(":");
    let short = device.as_str().map_or_else(long, str::to_owned);
    let mut paths = short.split(':').filter(|part| part.starts_with('/'));
    let source = paths.next()?;
    Some(format!("{source}:{}", paths.next().unwrap_or(source)))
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
    devices.map(|it| format!("{}:{}", text(&it["PathOnHost"]), text(&it["PathInContainer"]))).collect()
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
    json!(container["HostConfig"]["RestartPolicy"]["Name"].as_str().filter(|name| *name != "no"))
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

pub(super) fn cpus(container: &Value) -> Value {
    let nanos = container["HostConfig"]["NanoCpus"].as_f64();
    json!(nanos.map(|nanos| (nanos / 1e6).round() / 1e3))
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

/// Returns the name of each network of a container, with the names and the address that its project has chosen there.
pub(super) fn attachments(container: &Value) -> impl Iterator<Item = (&String, Value)> {
    let networks = entries(&container["NetworkSettings"]["Networks"]).filter(|(name, _)| *name != "host");
    networks.map(|(name, endpoint)| {
        let is_own = |alias: &&Value| is_chosen(container, alias) && **alias != container["Config"]["Hostname"];
        let keys = [
            ("aliases", items(&endpoint["Aliases"]).iter().filter(is_own).cloned().collect()),
            ("ipv4_address", endpoint["IPAMConfig"]["IPv4Address"].clone()),
        ];
        (name, keys.into_iter().filter(|(_, value)| is_set(value)).collect())
    })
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
