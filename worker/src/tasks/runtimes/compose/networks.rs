//! A project's networks. They last as long as the task, so that their subnets stay.
//!
//! The engine adds a route for the subnet of each bridge. One that contains the address of a control node, the proxy or a name
//! server would cut the worker off.

use super::Project;
use super::error::ProjectError;
use super::model::Model;
use crate::tasks::runtimes::engine::{Error, WORKER_LABEL, elements, short_hash};
use crate::tasks::runtimes::plan::RunPlan;
use ipnet::IpNet;
use serde_json::{Value, json};
use std::net::IpAddr;

/// The label with a hash of a network's definition. Compose before 2.31 ignores a change.
const DEFINITION_LABEL: &str = "longshore.definition";
const BRIDGE: &str = "bridge";
/// The label of a network that only keeps the engine from handing out its subnet again.
const PLACEHOLDER_LABEL: &str = "longshore.placeholder";
const MAX_SUBNET_ATTEMPTS: usize = 4;

/// Labels the networks that belong to the project alone. Other projects may share one that has a name of its own.
pub(super) fn add_labels(model: &mut Model, project: &str, worker: &str) {
    for (key, network) in &mut model.networks {
        if network.name.0 == format!("{project}_{key}") {
            let definition = serde_json::to_string(network).expect("a model has only strings as keys");
            network.labels.insert(DEFINITION_LABEL.to_owned(), short_hash(definition.as_ref()));
            network.labels.insert(WORKER_LABEL.to_owned(), worker.to_owned());
        }
    }
}

impl Project {
    /// Fails if a subnet that the file names hides an address that the worker needs.
    pub(super) fn check_subnets(&self, model: &Model) -> Result<(), ProjectError> {
        for (key, network) in model.networks.iter().filter(|(_, it)| it.driver.as_ref().is_none_or(|it| it == BRIDGE)) {
            if let Some((subnet, address)) = network.subnets().find_map(|subnet| self.find_hidden(subnet)) {
                return Err(ProjectError::HiddenAddress {
                    network: format!("networks.{key}"),
                    subnet,
                    address,
                    advice: "choose another subnet",
                });
            }
        }
        Ok(())
    }

    /// Fails if the file fixes a subnet that a network of the project `other` has. That network is never removed.
    pub(super) async fn check_subnets_beside(&self, model: &Model, other: &str) -> Result<(), ProjectError> {
        let overlaps = |first: &str, second: &str| match (first.parse::<IpNet>(), second.parse::<IpNet>()) {
            (Ok(first), Ok(second)) => first.contains(&second) || second.contains(&first),
            _ => false,
        };
        for old in elements(&self.engine.list("/networks", &[self.other(other).label()]).await?) {
            let taken = || elements(&old["IPAM"]["Config"]).iter().filter_map(|range| range["Subnet"].as_str());
            for (key, network) in model.networks.iter().filter(|(_, it)| old["Name"] != it.name.0) {
                if let Some(subnet) = network.subnets().find(|subnet| taken().any(|other| overlaps(subnet, other))) {
                    let name = &old["Name"];
                    return Err(ProjectError::SubnetTaken {
                        key: key.clone(),
                        name: name.to_string(),
                        subnet: subnet.to_owned(),
                    });
                }
            }
        }
        Ok(())
    }

    fn find_hidden(&self, subnet: &str) -> Option<(IpNet, IpAddr)> {
        let range: IpNet = subnet.parse().ok()?;
        let address = self.uplink.iter().find(|address| range.contains(*address))?;
        Some((range, *address))
    }

    /// Creates the missing networks before any container starts, so that a bad subnet can still be refused.
    /// `arguments` are those of the `up` that will follow.
    pub(super) async fn provide_networks(
        &self,
        plan: &RunPlan,
        model: &Model,
        arguments: &[&str],
    ) -> Result<(), ProjectError> {
        let result = self.create_networks(plan, model, arguments).await;
        for placeholder in
            elements(&self.engine.list("/networks", &[format!("{PLACEHOLDER_LABEL}={}", self.name)]).await?)
        {
            self.engine.delete(&path_of(placeholder)).await?;
        }
        result
    }

    async fn create_networks(&self, plan: &RunPlan, model: &Model, arguments: &[&str]) -> Result<(), ProjectError> {
        let mut result = self.refuse_bad_subnets().await?;
        for _ in 0..MAX_SUBNET_ATTEMPTS {
            let existing = self.engine.get("/networks").call().await?;
            let mut missing = Vec::from_iter(model.networks.values().filter(|it| !it.external).map(|it| &it.name.0));
            missing.retain(|name| !elements(&existing).iter().any(|network| network["Name"] == **name));
            if missing.is_empty() {
                return Ok(());
            }
            self.check_subnets(model)?;
            // A container refers to its network by id, so it cannot start once that has been removed.
            for container in self.containers().await? {
                if !container.is_up() && missing.iter().any(|it| container.network_settings.networks.contains_key(*it))
                {
                    self.engine.delete(&format!("/containers/{}", container.id)).await?;
                }
            }
            self.call(plan, model, &[&["up", "--no-start"], arguments].concat()).await?;
            result = self.refuse_bad_subnets().await?;
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// Removes the project's networks that hide an address, and describes one of them. The engine keeps one in use.
    async fn refuse_bad_subnets(&self) -> Result<Result<(), ProjectError>, Error> {
        let mut result = Ok(());
        let networks = self.engine.list("/networks", &[self.label()]).await?;
        for network in elements(&networks).iter().filter(|network| network["Driver"] == BRIDGE) {
            let mut subnets = elements(&network["IPAM"]["Config"]).iter().filter_map(|range| range["Subnet"].as_str());
            if let Some((subnet, address)) = subnets.find_map(|subnet| self.find_hidden(subnet))
                && self.engine.delete(&path_of(network)).await.is_ok()
            {
                self.occupy(&subnet.to_string()).await;
                let advice = "give the network a subnet in the Compose file, or set Docker's `default-address-pools`";
                result = Err(ProjectError::HiddenAddress {
                    network: format!("network {}", network["Name"]),
                    subnet,
                    address,
                    advice,
                });
            }
        }
        Ok(result)
    }

    /// Makes the engine choose another subnet. The placeholder's bridge has no address, and so adds no route.
    async fn occupy(&self, subnet: &str) {
        let placeholder = json!({
            "Name": format!("{}-{}", self.name, short_hash(subnet.as_ref())),
            "IPAM": {"Config": [{"Subnet": subnet}]},
            "Options": {"com.docker.network.bridge.inhibit_ipv4": "true", "com.docker.network.bridge.enable_ip_masquerade": "false"},
            "Labels": {PLACEHOLDER_LABEL: self.name},
        });
        // An engine that refuses may still choose another.
        let _ = self.engine.post("/networks/create").json(placeholder).call().await;
    }

    /// Returns the names of the project's own networks whose definition has changed.
    pub(super) async fn outdated_networks(&self, model: &Model) -> Result<Vec<String>, Error> {
        let is_outdated = |network: &&Value| {
            let wanted = model.networks.values().find(|wanted| network["Name"] == wanted.name.0);
            let hash = wanted.and_then(|wanted| wanted.labels.get(DEFINITION_LABEL));
            hash.is_some_and(|hash| network["Labels"][DEFINITION_LABEL] != *hash)
        };
        let networks = self.own_networks().await?;
        Ok(elements(&networks)
            .iter()
            .filter(is_outdated)
            .filter_map(|it| Some(it["Name"].as_str()?.to_owned()))
            .collect())
    }

    /// Removes the project's own networks. The engine keeps one that a container of another project has joined.
    pub(super) async fn remove_networks(&self) {
        for network in elements(&self.own_networks().await.unwrap_or_default()) {
            let _ = self.engine.delete(&path_of(network)).await;
        }
    }

    async fn own_networks(&self) -> Result<Value, Error> {
        self.engine.list("/networks", &[self.label(), WORKER_LABEL.to_owned()]).await
    }
}

fn path_of(network: &Value) -> String {
    format!("/networks/{}", network["Id"].as_str().unwrap_or_default())
}
