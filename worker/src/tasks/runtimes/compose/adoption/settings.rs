//! Compares the settings of an old container with those of the service that replaces it. Does no IO.

use super::keys::{self, IMAGE_KEYS, text};
use crate::tasks::runtimes::compose::difference::{Difference, Kind};
use crate::tasks::runtimes::compose::model::{Service, Text};
use longshore_archive::compose::{entries, items};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Docker and Longshore set the labels with these prefixes.
const OWN_LABELS: [&str; 3] = ["com.docker.", "desktop.docker.io/", "longshore."];
/// The `PATH` of a container whose image sets none.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// What a container gets, beside what its image alone would give. It holds secrets, and so lacks `Debug`.
#[derive(Default)]
pub(super) struct Settings {
    own: Values,
    of_image: Values,
    /// The keys of which the engine tells exactly, so that an addition is known to be one.
    exact: BTreeSet<&'static str>,
}

type Values = BTreeMap<(Kind, String), BTreeSet<String>>;

impl Settings {
    /// Reads the engine's description of a container, and the `Config` of its image.
    pub(super) fn of_container(container: &Value, image: &Value) -> Self {
        let mut settings =
            Self { own: read_config(&container["Config"]), of_image: engine_defaults(container), ..Self::default() };
        settings.of_image.extend(read_config(image));
        settings.own.retain(|key, value| settings.of_image.get(key) != Some(value));
        settings.add_ports_and_devices(keys::ports(container), keys::devices(container));
        for (key, value) in keys::host_settings(container) {
            settings.add_host_key(key, &value);
            settings.exact.extend((!keys::is_on_podman(container)).then_some(key));
        }
        for (_, endpoint) in entries(&container["NetworkSettings"]["Networks"]).filter(|(name, _)| *name != "host") {
            entries(&keys::attachment(container, endpoint)).for_each(|(key, value)| settings.add_host_key(key, value));
        }
        settings.add_host_key("restart", &keys::restart(container));
        if container["HostConfig"]["NetworkMode"] == "host" {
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
        for (key, value) in entries(&service) {
            let path = keys::path_in(&service, key);
            let value =
                if value["disable"] == true { &json!("NONE") } else { path.iter().fold(&service, |it, key| &it[key]) };
            if IMAGE_KEYS.iter().all(|(of_image, _)| of_image != key) {
                settings.add_host_key(key, &keys::chosen_part(key, value));
            } else if !text(value).is_empty() {
                settings.add_image_key(key, &unescaped(value));
            }
        }
        settings.add_ports_and_devices(keys::ports_of(&service), keys::devices_of(&service));
        if let Some(condition) = service["deploy"]["restart_policy"]["condition"].as_str() {
            settings.add_host_key("restart", &json!(if condition == "any" { "always" } else { condition }));
        }
        let limits = &service["deploy"]["resources"]["limits"];
        [("mem_limit", "memory"), ("cpus", "cpus")]
            .iter()
            .for_each(|(key, it)| settings.add_host_key(key, &limits[it]));
        for (_, network) in entries(&service["networks"]) {
            ["aliases", "ipv4_address"].iter().for_each(|key| settings.add_host_key(key, &network[key]));
        }
        // A device that is not a path is requested in the same way.
        let requests = [&service["gpus"], &service["deploy"]["resources"]["reservations"]["devices"]];
        let has_request = requests.iter().any(|it| !it.is_null()) || service["devices"].to_string().contains('=');
        settings.add_host_key("gpus", &json!(has_request));
        if service["network_mode"] == "host" {
            settings.add(Kind::Setting, "network_mode", String::new());
        }
        settings
    }

    /// Lists what `new` lacks, changes or adds. An added label, alias, health check or `restart` takes nothing away.
    pub(super) fn differences(&self, new: &Self, service: &str) -> Vec<Difference> {
        let is_exact = |name: &str| {
            self.exact.contains(name)
                || matches!(name, "command" | "entrypoint" | "network_mode" | "user" | "working_dir")
        };
        let counts_addition =
            |(kind, name): &(Kind, String)| *kind != Kind::Label && (*kind != Kind::Setting || is_exact(name));
        let keys: BTreeSet<_> = self.own.keys().chain(new.own.keys().filter(|key| counts_addition(key))).collect();
        let is_kept = |key| {
            let values = self.get(key).zip(new.get(key));
            values.is_some_and(|(old, new)| if counts_addition(key) { old == new } else { old.is_subset(new) })
        };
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

    fn get(&self, key: &(Kind, String)) -> Option<&BTreeSet<String>> {
        self.own.get(key).or(self.of_image.get(key))
    }

    fn add(&mut self, kind: Kind, name: &str, value: String) {
        self.own.entry((kind, name.to_owned())).or_default().insert(value);
    }

    fn add_ports_and_devices(&mut self, ports: Vec<String>, devices: Vec<String>) {
        for port in ports {
            // No client can rely on a port that the engine chooses.
            if let Some(published) = port.rsplit(':').nth(1).filter(|published| !published.is_empty()) {
                self.add(Kind::Port, published, port.clone());
            }
        }
        for (source, target) in devices.iter().filter_map(|device| device.split_once(':')) {
            self.add(Kind::Device, source, target.to_owned());
        }
    }

    fn add_image_key(&mut self, key: &str, value: &str) {
        // Podman splits the words of a health check anew.
        let value = if key == "healthcheck" { value.replace('\0', " ") } else { value.to_owned() };
        self.add(Kind::Setting, key, value);
    }

    /// Adds a setting in one spelling, because the engine and Compose each have their own.
    fn add_host_key(&mut self, key: &str, value: &Value) {
        let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        for value in values.iter().filter(|value| keys::is_set(value)).map(text) {
            let value = match key {
                "gpus" => String::new(),
                "cpus" => format!("{:.2}", value.parse::<f64>().unwrap_or_default()),
                "stop_grace_period" => humantime::parse_duration(&value).unwrap_or_default().as_secs().to_string(),
                _ => value.to_uppercase().trim_start_matches("CAP_").replace('=', ":"),
            };
            self.add(Kind::Setting, key, value);
        }
    }
}

fn read_config(config: &Value) -> Values {
    let mut settings = Settings::default();
    for (name, value) in keys::variables(config) {
        settings.add(Kind::Variable, name, value.to_owned());
    }
    for (name, value) in entries(&config["Labels"]).filter(|(name, _)| !is_own_label(name)) {
        settings.add(Kind::Label, name, text(value));
    }
    keys::image_settings(config).for_each(|(key, value)| settings.add_image_key(key, &text(&value)));
    settings.own
}

/// What the engine has added to a container's `Config`. Docker has such defaults too, but only Podman lists them.
fn engine_defaults(container: &Value) -> Values {
    if !keys::is_on_podman(container) {
        return Values::new();
    }
    let config = &container["Config"];
    // Its default is in the image's /etc/passwd, which the engine does not describe.
    let home = items(&config["Env"]).iter().find(|it| text(it).starts_with("HOME="));
    let (path, hostname) = (format!("PATH={DEFAULT_PATH}"), format!("HOSTNAME={}", text(&config["Hostname"])));
    read_config(
        &json!({"Env": [home, path, hostname, "TERM=xterm", "container=podman"], "WorkingDir": "/", "StopSignal": config["StopSignal"]}),
    )
}

fn is_own_label(name: &str) -> bool {
    OWN_LABELS.iter().any(|prefix| name.starts_with(prefix))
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
    fn a_limit_that_the_shop_has_removed_is_a_difference_and_a_default_is_none() {
        let host = json!({"ShmSize": 64 << 20, "SecurityOpt": ["label=disable"], "IpcMode": "private", "LogConfig": {"Type": "json-file"}});
        let container = json!({"HostConfig": host});
        assert_eq!(names(&container, json!({"shm_size": "67108864", "logging": {"driver": "local"}})), [""; 0]);
        let limited = json!({"read_only": true, "mem_limit": "1000", "security_opt": ["no-new-privileges"]});
        assert_eq!(names(&container, limited), ["mem_limit", "read_only", "security_opt"]);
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
