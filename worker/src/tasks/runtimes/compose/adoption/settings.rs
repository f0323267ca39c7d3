//! Compares the settings of an old container with those of the service that replaces it. Does no IO.

use crate::tasks::runtimes::compose::container::SERVICE_LABEL;
use crate::tasks::runtimes::compose::difference::{Difference, Kind};
use crate::tasks::runtimes::compose::model::{Service, Text};
use longshore_archive::compose::{entries, items};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Compose's keys that have a default in the image, each with its name in the engine's `Config`.
const IMAGE_KEYS: [(&str, &str); 4] =
    [("command", "Cmd"), ("entrypoint", "Entrypoint"), ("user", "User"), ("working_dir", "WorkingDir")];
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
/// Docker and Longshore set the labels with these prefixes.
const OWN_LABELS: [&str; 3] = ["com.docker.", "desktop.docker.io/", "longshore."];
/// Podman gives this as the runtime of every container, whereas Docker names a program such as `runc`.
const PODMAN_RUNTIME: &str = "oci";
/// The `PATH` of a container whose image sets none.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// What a container gets, beside what its image alone would give. It holds secrets, and so lacks `Debug`.
#[derive(Default)]
pub(super) struct Settings {
    own: Values,
    of_image: Values,
}

type Values = BTreeMap<(Kind, String), BTreeSet<String>>;

impl Settings {
    /// Reads the engine's description of a container, and the `Config` of its image.
    pub(super) fn of_container(container: &Value, image: &Value) -> Self {
        let mut settings = Self { own: read_config(&container["Config"]), of_image: engine_defaults(container) };
        settings.of_image.extend(read_config(image));
        settings.own.retain(|key, value| settings.of_image.get(key) != Some(value));
        let host = &container["HostConfig"];
        for (target, bindings) in entries(&host["PortBindings"]) {
            for binding in items(bindings) {
                settings.add_port(&text(&binding["HostIp"]), &text(&binding["HostPort"]), target);
            }
        }
        for device in items(&host["Devices"]) {
            settings.add(Kind::Device, &text(&device["PathOnHost"]), text(&device["PathInContainer"]));
        }
        HOST_KEYS.iter().for_each(|(key, name)| settings.add_host_key(key, &host[name]));
        settings.add_network_names(container);
        if !items(&host["DeviceRequests"]).is_empty() {
            settings.add(Kind::Setting, "gpus", String::new());
        }
        if host["NetworkMode"] == "host" {
            settings.add(Kind::Setting, "network_mode", String::new());
        }
        settings
    }

    /// Reads a service, and the `Config` of its image.
    pub(super) fn of_service(service: &Service, image: &Value) -> Self {
        let mut settings = Self { of_image: read_config(image), ..Self::default() };
        let service = serde_json::to_value(service).expect("a model has only strings as keys");
        let unescaped = |value: &Value| Text::from(text(value)).0;
        for (kind, key) in [(Kind::Variable, "environment"), (Kind::Label, "labels")] {
            let values = entries(&service[key]).filter(|(name, value)| !value.is_null() && !is_own_label(name));
            values.for_each(|(name, value)| settings.add(kind, name, unescaped(value)));
        }
        for (key, _) in IMAGE_KEYS.iter().filter(|(key, _)| !text(&service[key]).is_empty()) {
            settings.add(Kind::Setting, key, unescaped(&service[key]));
        }
        for port in items(&service["ports"]) {
            let target = format!("{}/{}", text(&port["target"]), port["protocol"].as_str().unwrap_or("tcp"));
            settings.add_port(&text(&port["host_ip"]), &text(&port["published"]), &target);
        }
        for device in items(&service["devices"]) {
            // Older releases of Compose keep the short syntax.
            let short = device
                .as_str()
                .map_or_else(|| [text(&device["source"]), text(&device["target"])].join(":"), str::to_owned);
            let mut paths = short.split(':').filter(|part| part.starts_with('/'));
            if let Some(source) = paths.next() {
                settings.add(Kind::Device, source, paths.next().unwrap_or(source).to_owned());
            }
        }
        HOST_KEYS.iter().for_each(|(key, _)| settings.add_host_key(key, &service[key]));
        settings.add_host_key("mem_limit", &service["deploy"]["resources"]["limits"]["memory"]);
        settings.add_host_key("hostname", &service["hostname"]);
        for (_, network) in entries(&service["networks"]) {
            ["aliases", "ipv4_address"].iter().for_each(|key| settings.add_host_key(key, &network[key]));
        }
        // A device that is not a path is requested in the same way.
        let requests = [&service["gpus"], &service["deploy"]["resources"]["reservations"]["devices"]];
        if requests.iter().any(|it| !it.is_null()) || service["devices"].to_string().contains('=') {
            settings.add(Kind::Setting, "gpus", String::new());
        }
        if service["network_mode"] == "host" {
            settings.add(Kind::Setting, "network_mode", String::new());
        }
        settings
    }

    /// Lists what `new` lacks or changes, and the variables and ports that it adds. Other additions take nothing away.
    pub(super) fn differences(&self, new: &Self, service: &str) -> Vec<Difference> {
        let added = new.own.keys().filter(|(kind, _)| matches!(kind, Kind::Variable | Kind::Port));
        let keys: BTreeSet<_> = self.own.keys().chain(added).collect();
        let is_kept = |key| self.get(key).zip(new.get(key)).is_some_and(|(old, new)| old.is_subset(new));
        keys.into_iter().filter(|key| !is_kept(key)).map(|(kind, name)| Difference::new(*kind, name, service)).collect()
    }

    pub(super) fn variable(&self, name: &str) -> Option<&String> {
        self.own.get(&(Kind::Variable, name.to_owned()))?.first()
    }

    /// Whether only the image gives a container this setting.
    pub(super) fn is_of_image(&self, difference: &Difference) -> bool {
        let key = (difference.kind, difference.name.clone());
        self.of_image.contains_key(&key) && !self.own.contains_key(&key)
    }

    /// Adds the names and addresses of a container that neither the engine nor Compose has chosen.
    fn add_network_names(&mut self, container: &Value) {
        let is_chosen = |name: &&Value| {
            let is_id =
                name.as_str().is_some_and(|it| it.len() == 12 && it.bytes().all(|digit| digit.is_ascii_hexdigit()));
            let is_service = **name == container["Config"]["Labels"][SERVICE_LABEL];
            !is_id && !is_service && **name != text(&container["Name"]).trim_start_matches('/')
        };
        let hostname = &container["Config"]["Hostname"];
        for (_, network) in entries(&container["NetworkSettings"]["Networks"]).filter(|(name, _)| *name != "host") {
            let aliases = items(&network["Aliases"]).iter().filter(is_chosen).filter(|alias| *alias != hostname);
            aliases.for_each(|alias| self.add_host_key("aliases", alias));
            self.add_host_key("ipv4_address", &network["IPAMConfig"]["IPv4Address"]);
            if is_chosen(&hostname) && container["HostConfig"]["UTSMode"] != "host" {
                self.add_host_key("hostname", hostname);
            }
        }
    }

    fn get(&self, key: &(Kind, String)) -> Option<&BTreeSet<String>> {
        self.own.get(key).or(self.of_image.get(key))
    }

    fn add(&mut self, kind: Kind, name: &str, value: String) {
        self.own.entry((kind, name.to_owned())).or_default().insert(value);
    }

    /// No client can rely on a port that the engine chooses.
    fn add_port(&mut self, address: &str, published: &str, target: &str) {
        if !matches!(published, "" | "0") {
            self.add(Kind::Port, published, format!("{} {target}", address.trim_start_matches("0.0.0.0")));
        }
    }

    fn add_host_key(&mut self, key: &str, value: &Value) {
        let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        for value in values.iter().map(text).filter(|value| !matches!(value.as_str(), "" | "0" | "false" | "{}")) {
            // The engine and Compose spell hosts and capabilities differently.
            self.add(Kind::Setting, key, value.to_uppercase().trim_start_matches("CAP_").replace('=', ":"));
        }
    }
}

fn read_config(config: &Value) -> Values {
    let mut settings = Settings::default();
    for (name, value) in items(&config["Env"]).iter().filter_map(|entry| entry.as_str()?.split_once('=')) {
        settings.add(Kind::Variable, name, value.to_owned());
    }
    for (name, value) in entries(&config["Labels"]).filter(|(name, _)| !is_own_label(name)) {
        settings.add(Kind::Label, name, text(value));
    }
    for (key, name) in IMAGE_KEYS.iter().filter(|(_, name)| !text(&config[name]).is_empty()) {
        settings.add(Kind::Setting, key, text(&config[name]));
    }
    settings.own
}

/// What the engine has added to a container's `Config`. Docker has such defaults too, but only Podman lists them.
fn engine_defaults(container: &Value) -> Values {
    if container["HostConfig"]["Runtime"] != PODMAN_RUNTIME {
        return Values::new();
    }
    let config = &container["Config"];
    // Its default is in the image's /etc/passwd, which the engine does not describe.
    let home = items(&config["Env"]).iter().find(|it| text(it).starts_with("HOME="));
    let (path, hostname) = (format!("PATH={DEFAULT_PATH}"), format!("HOSTNAME={}", text(&config["Hostname"])));
    read_config(&json!({"Env": [home, path, hostname, "TERM=xterm", "container=podman"], "WorkingDir": "/"}))
}

fn is_own_label(name: &str) -> bool {
    OWN_LABELS.iter().any(|prefix| name.starts_with(prefix))
}

fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(words) => Vec::from_iter(words.iter().map(text)).join("\0"),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(container: &Value, service: Value) -> Vec<String> {
        let old = Settings::of_container(container, &json!({"Env": ["PATH=/bin", "PG=15"], "Cmd": ["sh"]}));
        let new = Settings::of_service(&serde_json::from_value(service).unwrap(), &json!({"Env": ["PG=16"]}));
        old.differences(&new, "web").into_iter().map(|difference| difference.name).collect()
    }

    #[test]
    fn only_what_the_project_has_set_is_compared_whatever_its_spelling() {
        let container = json!({
            "Config": {"Env": ["PATH=/bin", "PG=15", "KEY=a$b"], "Cmd": ["sh"], "Labels": {"com.docker.compose.x": "1", "route": "a"}},
            "HostConfig": {
                "PortBindings": {"80/tcp": [{"HostIp": "0.0.0.0", "HostPort": "8081"}, {"HostIp": "", "HostPort": ""}]},
                "Devices": [{"PathOnHost": "/dev/lp0", "PathInContainer": "/dev/lp0"}],
                "CapAdd": ["CAP_NET_ADMIN"], "ExtraHosts": ["nas:10.0.0.2"], "Privileged": false, "Memory": 0,
            },
        });
        let equal = json!({
            "environment": {"KEY": "a$$b", "UNSET": null}, "labels": {"route": "a", "added": "1"},
            "ports": [{"published": "8081", "target": 80}], "devices": ["/dev/lp0"],
            "cap_add": ["NET_ADMIN"], "extra_hosts": ["nas=10.0.0.2"],
        });
        assert_eq!(names(&container, equal), [""; 0]);
        let other = json!({"environment": {"KEY": "x", "DEBUG": "1"}, "ports": [{"published": "8081", "target": 81}]});
        assert_eq!(names(&container, other), ["DEBUG", "KEY", "8081", "/dev/lp0", "route", "cap_add", "extra_hosts"]);
    }

    #[test]
    fn podmans_defaults_are_not_the_projects_settings() {
        let variables = ["container=podman", "HOME=/root", "HOSTNAME=f55b0cfcf847", "TERM=vt100"];
        let config = json!({"Env": variables, "Hostname": "f55b0cfcf847", "WorkingDir": "/"});
        let [on_podman, on_docker] = ["oci", "runc"].map(|it| json!({"Config": config, "HostConfig": {"Runtime": it}}));
        assert_eq!(names(&on_podman, json!({})), ["TERM"]);
        assert_eq!(names(&on_podman, json!({"environment": {"HOME": "/srv", "TERM": "vt100"}})), ["HOME"]);
        assert_eq!(names(&on_docker, json!({})), ["HOME", "HOSTNAME", "TERM", "container", "working_dir"]);
    }
}
