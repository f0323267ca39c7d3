//! The names that a project keeps from the one that it has adopted, so that its neighbours still find it.

use super::Project;
use super::checks::container_name;
use super::error::ProjectError;
use super::hand_run::HandRun;
use super::model::{Model, Resource, Text};
use crate::tasks::runtimes::engine::{Error, PROJECT_LABEL, elements};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;

pub(super) const NETWORK_KEY_LABEL: &str = "com.docker.compose.network";

#[derive(Default, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Origin {
    pub(super) project: String,
    /// The project that has adopted it.
    pub(super) successor: String,
    /// The names of the old networks, by key.
    networks: BTreeMap<String, String>,
    /// The names of the old containers, by service.
    aliases: BTreeMap<String, Vec<String>>,
}

impl Project {
    /// Finds the names to keep. A network that the app defines otherwise is not kept.
    pub(super) async fn find_origin(&self, old: &HandRun, model: &Model) -> Result<Origin, Error> {
        let mut origin = Origin { project: old.name.clone(), successor: self.name.clone(), ..Origin::default() };
        for existing in elements(&self.engine.list("/networks", &[self.other(&old.name).label()]).await?) {
            let key = existing["Labels"][NETWORK_KEY_LABEL].as_str().unwrap_or_default();
            if let Some((wanted, name)) = model.networks.get(key).zip(existing["Name"].as_str())
                && fits(existing, wanted)
            {
                origin.networks.insert(key.to_owned(), name.to_owned());
            }
        }
        for container in old.containers.iter().filter(|container| container.is_replica()) {
            let name = container.name().trim_end_matches(super::hand_run::RENAMED_SUFFIX);
            origin.aliases.entry(container.service().to_owned()).or_default().push(name.to_owned());
        }
        Ok(origin)
    }

    pub(super) async fn keep_names(&self, origin: &Origin, model: &mut Model) -> Result<(), ProjectError> {
        let existing = self.engine.get("/networks").call().await?;
        for (key, network) in model.networks.iter_mut().filter(|(key, it)| it.name.0 == format!("{}_{key}", self.name))
        {
            let Some(kept) = origin.networks.get(key) else { continue };
            match elements(&existing).iter().find(|it| it["Name"] == *kept) {
                Some(existing) if !fits(existing, network) => {
                    self.check_may_leave(kept).await?;
                    continue;
                }
                // Compose might otherwise replace the network, after which the old containers could not start again.
                Some(_) => {
                    *network = Resource::default();
                    network.external = true;
                }
                None => {}
            }
            network.name = Text(kept.clone());
        }
        for (name, service) in &mut model.services {
            service.add_aliases(origin.aliases.get(name).map_or(&[], Vec::as_slice));
        }
        Ok(())
    }

    /// Fails if the project would leave a neighbour behind on a kept network.
    async fn check_may_leave(&self, network: &str) -> Result<(), ProjectError> {
        let filters = json!({"network": [network]}).to_string();
        let users = self.engine.get("/containers/json").query("filters", &filters).call().await?;
        let (own, others): (Vec<_>, Vec<_>) =
            elements(&users).iter().partition(|it| it["Labels"][PROJECT_LABEL] == self.name);
        match others.first() {
            Some(other) if !own.is_empty() => Err(ProjectError::OutdatedInUse {
                kind: "network",
                name: network.to_owned(),
                user: container_name(other).to_owned(),
            }),
            _ => Ok(()),
        }
    }

    /// Returns whether the adopted project runs again. Its containers are then taken off the kept networks, where they
    /// would get connections that are meant for the task's services of the same names.
    pub(super) async fn isolate_original(&self, name: &str, origin: Option<&Origin>) -> Result<bool, Error> {
        let containers = self.other(name).containers().await?;
        let running = Vec::from_iter(containers.iter().filter(|it| it.is_replica() && it.may_run()));
        for name in origin.iter().flat_map(|origin| origin.networks.values()) {
            for container in running.iter().filter(|it| it.network_settings.networks.contains_key(name)) {
                let request = self.engine.post(&format!("/networks/{name}/disconnect"));
                // It may have exited since, and its next start is noticed again.
                let _ = request.json(json!({"Container": container.id})).call().await;
            }
        }
        Ok(!running.is_empty())
    }
}

fn fits(existing: &Value, wanted: &Resource) -> bool {
    let has_subnet = |subnet: &str| elements(&existing["IPAM"]["Config"]).iter().any(|it| it["Subnet"] == subnet);
    existing["Driver"] == wanted.driver.as_deref().unwrap_or("bridge")
        && existing["Internal"] == (wanted.get("internal") == true)
        && (existing["EnableIPv6"] == true || wanted.get("enable_ipv6") != true)
        && wanted.driver_opts.iter().all(|(name, value)| existing["Options"][name] == value.0)
        && wanted.subnets().all(has_subnet)
}
