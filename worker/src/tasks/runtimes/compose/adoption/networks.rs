//! Compares the networks of an old container with those of the service that replaces it. Does no IO.

use super::spelling;
use crate::tasks::runtimes::compose::container::Container;
use crate::tasks::runtimes::compose::hand_run::HandRun;
use crate::tasks::runtimes::compose::model::Model;
use crate::tasks::runtimes::compose::origin::NETWORK_KEY_LABEL;
use crate::tasks::runtimes::engine::PROJECT_LABEL;
use longshore_archive::compose::{entries, items};
use longshore_wire::adoption::Edit;
use serde_json::{Value, json};

/// The engine's own networks, which Compose selects by `network_mode`.
const NETWORK_MODES: [&str; 3] = ["bridge", "host", "none"];

pub(super) struct Networks<'a> {
    pub(super) old: &'a HandRun,
    pub(super) new: &'a Model,
    /// The engine's description of all of its networks.
    pub(super) existing: Value,
}

impl Networks<'_> {
    /// Names the networks that the service of a container would not join.
    pub(super) fn find_left<'a>(&self, container: &'a Container) -> Vec<&'a String> {
        let mut joined = Vec::new();
        if let Some(service) = self.new.services.get(container.service()) {
            let networks = entries(service.get("networks")).filter_map(|(key, _)| self.new.networks.get(key));
            joined.extend(networks.map(|network| &network.name.0).chain(&service.network_mode));
        }
        container.network_settings.networks.keys().filter(|network| !joined.contains(network)).collect()
    }

    /// Returns the edits that give a service all networks of a container. Naming only some would take it off the default
    /// network.
    pub(super) fn keep(&self, service: &str, container: &Value) -> Vec<Edit> {
        let (of_mode, of_networks) = (["services", service, "network_mode"], ["services", service, "networks"]);
        let mode = container["HostConfig"]["NetworkMode"].as_str().unwrap_or_default();
        // The engine has only the id of a neighbour, which changes when that is replaced.
        if mode.starts_with("container:") {
            return Vec::new();
        }
        // Podman calls the mode `bridge` on a project's own networks too.
        let has_own_networks = mode == "bridge" && container["NetworkSettings"]["Networks"][mode].is_null();
        if mode.starts_with("service:") || (NETWORK_MODES.contains(&mode) && !has_own_networks) {
            return vec![Edit::merge(&of_mode, json!(mode)), Edit::replace(&of_networks, Value::Null)];
        }
        let mut edits = Vec::new();
        if self.new.services.get(service).is_some_and(|it| it.network_mode.is_some()) {
            edits.push(Edit::replace(&of_mode, Value::Null));
        }
        for (name, attachment) in spelling::attachments(container) {
            let (key, definition) = self.define(name, &attachment);
            edits.extend(definition.map(|definition| Edit::merge(&["networks", key], definition)));
            edits.push(Edit::merge(&["services", service, "networks", key], attachment));
        }
        edits
    }

    /// Returns the key of a network, and its definition if the app's is missing or does not suffice for an attachment.
    fn define<'a>(&'a self, name: &'a str, attachment: &Value) -> (&'a str, Option<Value>) {
        let network = items(&self.existing).iter().find(|it| it["Name"] == name).unwrap_or(&Value::Null);
        let is_own = network["Labels"][PROJECT_LABEL] == self.old.name;
        let own_key = if is_own { network["Labels"][NETWORK_KEY_LABEL].as_str() } else { None };
        let in_app = self.new.networks.iter().find(|(_, it)| it.name.0 == name).map(|(key, _)| key.as_str());
        let key = in_app.or(own_key).unwrap_or(name);
        if own_key.is_none() || network["Driver"] != "bridge" {
            return (key, in_app.is_none().then(|| json!({"name": name, "external": true})));
        }
        let mut definition = json!({});
        if network["Internal"] == true {
            definition["internal"] = json!(true);
        }
        let of_app = self.new.networks.get(key);
        if !attachment["ipv6_address"].is_null() {
            definition["enable_ipv6"] = json!(true);
        }
        let has_address = ["ipv4_address", "ipv6_address"].iter().any(|key| !attachment[key].is_null());
        let lacks_subnets = has_address && of_app.is_none_or(|it| it.subnets().next().is_none());
        if lacks_subnets {
            let subnets = items(&network["IPAM"]["Config"]).iter().map(|it| json!({"subnet": it["Subnet"]}));
            definition["ipam"] = json!({"config": Value::from_iter(subnets)});
        }
        let is_missing = of_app.is_none() && key != "default";
        (key, (lacks_subnets || is_missing).then_some(definition))
    }
}
