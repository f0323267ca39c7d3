//! A project as `compose config` prints it, and as Compose reads it again. Only the keys that the worker reads or
//! changes have types; all others pass through in `other`.
//!
//! Nothing here implements `Debug`, because a model holds secrets.

use super::error::ProjectError;
use longshore_archive::compose::items;
use longshore_wire::data::is_default;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

type Keys = Map<String, Value>;
pub(super) type Labels = BTreeMap<String, String>;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Model {
    pub(super) services: BTreeMap<String, Service>,
    pub(super) volumes: BTreeMap<String, Resource>,
    pub(super) networks: BTreeMap<String, Resource>,
    pub(super) secrets: BTreeMap<String, Resource>,
    pub(super) configs: BTreeMap<String, Resource>,
    #[serde(flatten)]
    other: Keys,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Service {
    pub(super) image: Text,
    pub(super) pull_policy: String,
    /// The image's name in the file.
    #[serde(skip)]
    pub(super) named_image: String,
    /// Set for a service of an inactive profile, which only an export has.
    #[serde(skip)]
    pub(super) is_inactive: bool,
    #[serde(skip_serializing)]
    pub(super) profiles: Vec<String>,
    /// The image has been built by the time a model is passed to Compose.
    #[serde(skip_serializing)]
    pub(super) build: Option<Value>,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) platform: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) user: Option<Text>,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) container_name: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) network_mode: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) restart: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) logging: Option<Value>,
    pub(super) labels: Labels,
    pub(super) depends_on: BTreeMap<String, Dependency>,
    pub(super) volumes: Vec<Mount>,
    pub(super) ports: Vec<Port>,
    pub(super) security_opt: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) pre_start: Vec<Hook>,
    #[serde(flatten)]
    other: Keys,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Dependency {
    pub(super) condition: String,
    #[serde(flatten)]
    other: Keys,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Mount {
    #[serde(rename = "type")]
    pub(super) kind: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) source: Option<Text>,
    pub(super) target: Text,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) read_only: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) bind: Value,
    #[serde(flatten)]
    other: Keys,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Port {
    #[serde(skip_serializing_if = "is_default")]
    pub(super) host_ip: String,
    /// A number, or a range from which the engine chooses.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) published: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) protocol: String,
    #[serde(flatten)]
    other: Keys,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Hook {
    #[serde(skip_serializing_if = "is_default")]
    pub(super) image: Option<Text>,
    #[serde(flatten)]
    other: Keys,
}

/// The definition of a volume, network, secret or config.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Resource {
    pub(super) name: Text,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) external: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) driver: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) driver_opts: BTreeMap<String, Text>,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) labels: Labels,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) file: Option<Text>,
    /// The variable that holds the content.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) environment: Option<String>,
    #[serde(flatten)]
    other: Keys,
}

/// A secret or a config in one service.
pub(super) struct ServiceFile<'a> {
    pub(super) key: &'a str,
    pub(super) target: PathBuf,
    /// The entry in the service's list.
    pub(super) item: &'a Value,
    pub(super) definition: &'a Resource,
}

/// A string as Compose understands it. In a model, each of its `$` is doubled.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub(super) struct Text(pub(super) String);

impl Model {
    pub(super) fn parse(json: Value) -> Result<Self, ProjectError> {
        let mut model: Self = serde_json::from_value(json).map_err(ProjectError::Model)?;
        let names = Vec::from_iter(model.services.keys().cloned());
        for service in model.services.values_mut() {
            service.repair();
            service.named_image.clone_from(&service.image.0);
            // The model lacks the services of inactive profiles, but not the optional dependencies on them.
            service.depends_on.retain(|name, _| names.contains(name));
        }
        Ok(model)
    }

    pub(super) fn set_name(&mut self, project: &str) {
        self.other.insert("name".to_owned(), json!(project));
    }

    /// Iterates over the mounts of all services, each with the name of its service.
    pub(super) fn mounts(&self) -> impl Iterator<Item = (&str, &Mount)> + Clone {
        self.services.iter().flat_map(|(name, service)| service.volumes.iter().map(move |mount| (name.as_str(), mount)))
    }

    /// Returns the definition of the named volume of a mount.
    pub(super) fn volume_of(&self, mount: &Mount) -> Option<&Resource> {
        self.volumes.get(&mount.source.as_ref().filter(|_| mount.kind == "volume")?.0)
    }

    /// Returns the path on the machine that a mount binds, directly or through a volume.
    pub(super) fn path_of<'a>(&'a self, mount: &'a Mount) -> Option<&'a Path> {
        match mount.kind.as_str() {
            "bind" => mount.source.as_ref().map(Text::as_path),
            _ => self.volume_of(mount)?.bound_device(),
        }
    }

    /// Returns the path on the machine that a service has at `target`, as a mount, a secret or a config.
    pub(super) fn source_at(&self, service: &str, target: &Path) -> Option<&Path> {
        let service = self.services.get(service)?;
        if let Some(mount) = service.volumes.iter().find(|mount| mount.target.as_path() == target) {
            return self.path_of(mount);
        }
        let file = self.files_of(service).find(|file| file.target == target)?;
        file.definition.file.as_ref().map(Text::as_path)
    }

    /// Iterates over the secrets and the configs of a service.
    pub(super) fn files_of<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = ServiceFile<'a>> {
        let kinds = [("secrets", &self.secrets, "/run/secrets"), ("configs", &self.configs, "/")];
        kinds.into_iter().flat_map(move |(kind, definitions, dir)| {
            items(service.get(kind)).iter().filter_map(move |item| {
                let key = item["source"].as_str()?;
                let target = Path::new(dir).join(item["target"].as_str().unwrap_or(key));
                Some(ServiceFile { key, target, item, definition: definitions.get(key)? })
            })
        })
    }

    /// Whether another service waits for this one to complete.
    pub(super) fn is_awaited(&self, name: &str) -> bool {
        let mut dependencies = self.services.values().filter_map(|service| service.depends_on.get(name));
        dependencies.any(|dependency| dependency.condition == "service_completed_successfully")
    }
}

impl Service {
    /// Returns a key that has no type.
    pub(super) fn get(&self, key: &str) -> &Value {
        self.other.get(key).unwrap_or(&Value::Null)
    }

    /// Sets a key that has no type.
    pub(super) fn set(&mut self, key: &str, value: Value) {
        self.other.insert(key.to_owned(), value);
    }

    /// Gives the service further names on each of its networks.
    pub(super) fn add_aliases(&mut self, aliases: &[String]) {
        for (_, network) in self.other.get_mut("networks").and_then(Value::as_object_mut).into_iter().flatten() {
            let added = aliases.iter().map(|alias| json!(alias)).filter(|it| !items(&network["aliases"]).contains(it));
            network["aliases"] = items(&network["aliases"]).iter().cloned().chain(added).collect();
        }
    }

    pub(super) fn replicas(&self) -> u64 {
        self.get("scale").as_u64().or(self.get("deploy")["replicas"].as_u64()).unwrap_or(1)
    }

    /// Whether the service is in a namespace of the service `name`.
    pub(super) fn shares_namespace_of(&self, name: &str) -> bool {
        let modes = [self.network_mode.as_deref(), self.get("ipc").as_str(), self.get("pid").as_str()];
        modes.into_iter().flatten().any(|mode| mode.strip_prefix("service:") == Some(name))
    }

    /// Removes the keys that have had their effect, and rewrites those that Compose prints but cannot read.
    fn repair(&mut self) {
        self.other.retain(|key, _| !["env_file", "label_file", "develop"].contains(&key.as_str()));
        if self.get("memswap_limit") == "-1" {
            self.other.insert("memswap_limit".to_owned(), json!(-1));
        }
        let limits = self.other.get_mut("ulimits").and_then(Value::as_object_mut).into_iter().flatten();
        for limit in limits.filter_map(|(_, limit)| limit.as_object_mut()) {
            for bound in ["soft", "hard"] {
                limit.entry(bound).or_insert(json!(0));
            }
        }
        let lists = self.other.get_mut("blkio_config").and_then(Value::as_object_mut).into_iter().flatten();
        for device in lists.filter_map(|(_, list)| list.as_array_mut()).flatten().filter_map(Value::as_object_mut) {
            *device = std::mem::take(device).into_iter().map(|(key, value)| (key.to_lowercase(), value)).collect();
        }
    }
}

impl Mount {
    /// Makes this a bind of `dir`, which has the files of its source.
    pub(super) fn bind_to(&mut self, dir: &Path) {
        let options = self.other.remove("volume").unwrap_or_default();
        let source = options["subpath"].as_str().map_or_else(|| dir.to_owned(), |subpath| dir.join(subpath));
        (self.kind, self.source) = ("bind".to_owned(), Some(source.as_path().into()));
    }

    pub(super) fn anonymous_volume(target: &Path) -> Self {
        Self { kind: "volume".to_owned(), target: target.into(), ..Self::default() }
    }
}

impl Resource {
    /// Returns a key that has no type.
    pub(super) fn get(&self, key: &str) -> &Value {
        self.other.get(key).unwrap_or(&Value::Null)
    }

    /// Whether a volume's definition says where its data is.
    pub(super) fn has_own_storage(&self) -> bool {
        self.driver.as_ref().is_some_and(|driver| driver != "local") || !self.driver_opts.is_empty()
    }

    /// Returns the directory that a volume binds, if that is how it is defined.
    pub(super) fn bound_device(&self) -> Option<&Path> {
        let is_bind = self.driver_opts.get("o")?.0.split(',').any(|option| option == "bind");
        if is_bind { self.driver_opts.get("device").map(Text::as_path) } else { None }
    }

    /// Returns the subnets that a network's definition fixes.
    pub(super) fn subnets(&self) -> impl Iterator<Item = &str> {
        let ranges = self.other.get("ipam").and_then(|ipam| ipam["config"].as_array()).into_iter().flatten();
        ranges.filter_map(|range| range["subnet"].as_str())
    }
}

impl Text {
    pub(super) fn as_path(&self) -> &Path {
        self.0.as_ref()
    }
}

impl From<&Path> for Text {
    fn from(path: &Path) -> Self {
        Self(path.display().to_string())
    }
}

impl From<String> for Text {
    fn from(escaped: String) -> Self {
        Self(escaped.replace("$$", "$"))
    }
}

impl From<Text> for String {
    fn from(text: Text) -> Self {
        text.0.replace('$', "$$")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_keys_and_dollars_pass_through_and_what_compose_cannot_read_is_repaired() {
        let service = json!({
            "environment": {"A": "a$$b", "B": null},
            "env_file": ["/app/1/web.env"],
            "volumes": [{"type": "bind", "source": "/a$$b", "target": "/b", "consistency": "cached"}],
            "ulimits": {"core": {}, "nofile": {"hard": 9}, "memlock": -1},
            "memswap_limit": "-1",
            "blkio_config": {"weight": 1, "weight_device": [{"Path": "/dev/sda", "Weight": 2}]},
        });
        let model = Model::parse(json!({"services": {"a": service}})).unwrap();
        assert_eq!(model.services["a"].volumes[0].source.as_ref().unwrap().0, "/a$b");
        let printed = serde_json::to_value(model).unwrap()["services"]["a"].take();
        assert_eq!((&printed["environment"], &printed["volumes"]), (&service["environment"], &service["volumes"]));
        let limits = json!({"core": {"soft": 0, "hard": 0}, "nofile": {"soft": 0, "hard": 9}, "memlock": -1});
        assert_eq!((&printed["ulimits"], &printed["memswap_limit"]), (&limits, &json!(-1)));
        assert_eq!(printed["blkio_config"]["weight_device"], json!([{"path": "/dev/sda", "weight": 2}]));
        assert!(printed["env_file"].is_null());
    }
}
