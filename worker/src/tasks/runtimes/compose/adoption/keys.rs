//! The keys of a service that are not simply compared as a set of texts. [`super::spelling`] lists all keys.

use super::spelling::{NETWORK_KEYS, text};
use crate::tasks::runtimes::compose::difference::Kind;
use crate::tasks::runtimes::engine::NO_SELINUX_LABEL;
use jiff::SignedDuration;
use longshore_archive::compose::items;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// These keep the log on the machine, as Longshore's default does.
pub(super) const LOCAL_LOG_DRIVERS: [&str; 2] = ["json-file", "local"];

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

pub(super) fn shape(key: &str) -> Shape {
    match key {
        "environment" => Shape::Map(Kind::Variable),
        "labels" => Shape::Map(Kind::Label),
        "annotations" | "blkio_config" | "logging/options" | "ulimits" => Shape::Map(Kind::Setting),
        // No client can rely on a port that the engine chooses.
        "ports" => Shape::List(Kind::Port, |port| port.rsplit(':').nth(1).filter(|published| !published.is_empty())),
        "devices" => Shape::List(Kind::Device, |device| device.split(':').next()),
        "command" | "entrypoint" | "healthcheck/test" => Shape::Command,
        _ => Shape::Set,
    }
}

/// Returns the name of a key in a refusal.
pub(super) fn name(key: &str) -> &str {
    key.split_once('/').map_or(key, |(name, _)| name)
}

/// Whether the app may set what the old container lacks.
pub(super) fn may_add(key: &str, is_on_podman: bool) -> bool {
    match name(key) {
        // An addition takes nothing away.
        "annotations" | "healthcheck" | "hostname" | "labels" | "links" | "mac_address" | "restart" => true,
        _ if key == "logging/options" || NETWORK_KEYS.contains(&key) => true,
        // The engine discards these limits if the kernel lacks them.
        "blkio_config" | "mem_swappiness" | "memswap_limit" | "oom_kill_disable" => true,
        "command" | "devices" | "entrypoint" | "environment" | "network_mode" | "ports" | "user" | "working_dir" => {
            false
        }
        // Podman does not describe all that it was given, so an addition is not known to be one.
        _ => is_on_podman,
    }
}

/// Returns an item of a key's value in the one spelling in which it is compared, or `None` if it does not count.
pub(super) fn normalize(key: &str, item: &Value, is_on_podman: bool) -> Option<String> {
    let item_text = text(item);
    // Either `=` or `:` separates a name from its value, and names and addresses have no case.
    let pair = item_text.to_lowercase().replace(':', "=");
    let duration = || item_text.parse::<SignedDuration>().unwrap_or_default();
    Some(match key {
        "cap_add" | "cap_drop" => pair.trim_start_matches("cap_").to_owned(),
        "cpus" => format!("{:.2}", item_text.parse::<f64>().unwrap_or_default()),
        // Podman does not describe a device's permissions.
        "devices" if is_on_podman => Vec::from_iter(item_text.split(':').take(2)).join(":"),
        "gpus" => device_request(item),
        // Podman splits the words of a health check anew.
        "healthcheck/test" => item_text.replace('\0', " "),
        "healthcheck/interval" | "healthcheck/timeout" | "healthcheck/start_period" | "healthcheck/start_interval" => {
            duration().as_millis().to_string()
        }
        // The engine has the id of the container whose namespace another shares, and Compose has a name.
        "ipc" | "network_mode" | "pid" if item_text.starts_with("container:") => "shared".to_owned(),
        // The other modes are compared as networks.
        "network_mode" if item_text != "host" && !item_text.starts_with("service:") => return None,
        "logging/driver" if LOCAL_LOG_DRIVERS.contains(&item_text.as_str()) => return None,
        "pids_limit" if item_text == "-1" => return None,
        // Longshore and the engine add this.
        "security_opt" if pair == NO_SELINUX_LABEL => return None,
        "security_opt" if is_seccomp_profile(item) => item_text.split_whitespace().collect(),
        "dns" | "extra_hosts" | "ipv6_address" | "link_local_ips" | "mac_address" | "security_opt" => pair,
        "stop_grace_period" => duration().as_secs().to_string(),
        // Podman gives a signal's number.
        "stop_signal" if is_on_podman => signal_number(&item_text)?.to_string(),
        "umask" => u32::from_str_radix(item_text.trim_start_matches("0o"), 8).map_or(item_text, |it| it.to_string()),
        "ulimits" if !item.is_object() => text(&json!({"soft": item, "hard": item})),
        _ => item_text,
    })
}

/// Describes which devices are requested. Compose adds the capability `gpu`, and the engine picks the driver.
fn device_request(request: &Value) -> String {
    let sorted = |key: &str| BTreeSet::from_iter(items(&request[key]).iter().map(text).filter(|it| it != "gpu"));
    let count = text(&request["count"]).parse::<u32>().ok().filter(|count| *count > 0);
    format!("{count:?} {:?} {:?} {}", sorted("device_ids"), sorted("capabilities"), text(&request["options"]))
}

/// Linux's number for a signal's name or number. Returns `None` for a real-time signal, whose number varies.
fn signal_number(signal: &str) -> Option<usize> {
    const NAMES: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP TSTP \
                         TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";
    let signal = signal.to_uppercase();
    let is_it =
        |(number, name): &(usize, &str)| signal.trim_start_matches("SIG") == *name || signal == number.to_string();
    (1..).zip(NAMES.split(' ')).find(is_it).map(|(number, _)| number)
}

/// Compose gives the engine the content of a seccomp profile in place of its path.
pub(super) fn is_seccomp_profile(option: &Value) -> bool {
    option.as_str().is_some_and(|option| option.starts_with("seccomp") && !option.ends_with("unconfined"))
}

/// Returns the value of a key in a service, or null.
pub(super) fn find<'a>(service: &'a Value, key: &str) -> &'a Value {
    let at = |place: &str| place.split('/').fold(service, |value, name| &value[name]);
    places(service, key).into_iter().map(at).find(|value| !value.is_null()).unwrap_or(&Value::Null)
}

/// Returns the paths at which a service has a key, or would. If it has any limit in `deploy`, Compose requires all there.
pub(super) fn places<'a>(service: &Value, key: &'a str) -> Vec<&'a str> {
    let (section, in_deploy) = match key {
        "cpus" => ("limits", "deploy/resources/limits/cpus"),
        "mem_limit" => ("limits", "deploy/resources/limits/memory"),
        "mem_reservation" => ("reservations", "deploy/resources/reservations/memory"),
        "pids_limit" => ("limits", "deploy/resources/limits/pids"),
        _ => return vec![key],
    };
    if service["deploy"]["resources"][section].is_null() {
        vec![key]
    } else if service[key].is_null() {
        vec![in_deploy]
    } else {
        vec![in_deploy, key]
    }
}
