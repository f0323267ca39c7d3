//! Finds the reasons for which `compose up` would fail, while the previous version still runs.

use super::model::{Model, Service, Text};
use super::{Predecessor, Project};
use crate::services::RunEndpoints;
use crate::tasks::engine::{PROJECT_LABEL, elements};
use longshore_archive::compose::{PROVIDER_REFUSAL, items};
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};

/// A port of the machine that a container publishes.
#[derive(Clone, Copy)]
struct Published {
    ip: IpAddr,
    port: u16,
    is_udp: bool,
}

impl Published {
    fn new(ip: &str, port: Option<u16>, protocol: &str) -> Option<Self> {
        let ip = ip.parse().unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        Some(Self { ip, port: port.filter(|port| *port != 0)?, is_udp: protocol == "udp" })
    }

    /// Returns the fixed ports of a service. From a range, the engine chooses a free one.
    fn of_service(service: &Service) -> impl Iterator<Item = Self> {
        service.ports.iter().filter_map(|port| Self::new(&port.host_ip, port.published.parse().ok(), &port.protocol))
    }

    fn of_container(container: &Value) -> impl Iterator<Item = Self> {
        elements(&container["Ports"]).iter().filter_map(|port| {
            let number = port["PublicPort"].as_u64().and_then(|number| number.try_into().ok());
            Self::new(port["IP"].as_str().unwrap_or_default(), number, port["Type"].as_str()?)
        })
    }

    fn overlaps(self, other: Self) -> bool {
        let shares_address = self.ip == other.ip || self.ip.is_unspecified() || other.ip.is_unspecified();
        shares_address && (self.port, self.is_udp) == (other.port, other.is_udp)
    }

    fn is_bound(self) -> bool {
        let address = (self.ip, self.port);
        let error = if self.is_udp { UdpSocket::bind(address).err() } else { TcpListener::bind(address).err() };
        error.is_some_and(|error| error.kind() == ErrorKind::AddrInUse)
    }
}

/// Checks that each service is a container, and the model against the flow's `serves` and `uses`.
pub(super) fn check_services(model: &Model, endpoints: &RunEndpoints) -> Result<(), String> {
    let services = || model.services.iter();
    if let Some((name, _)) = services().find(|(_, service)| !service.get("provider").is_null()) {
        return Err(format!("service '{name}' {PROVIDER_REFUSAL}"));
    }
    if let Some((name, _)) = services().find(|(_, service)| service.network_mode.as_deref() == Some("host")) {
        if endpoints.uses.is_empty() {
            return Ok(());
        }
        return Err(format!(
            "service '{name}' has `network_mode: host`, which a flow with `uses` cannot have: its connections cannot be told from those of other users"
        ));
    }
    let is_reachable = |port: &Published| !port.is_udp && (port.ip.is_unspecified() || port.ip.is_loopback());
    for (name, port) in &endpoints.serves {
        if !services()
            .flat_map(|(_, service)| Published::of_service(service))
            .filter(is_reachable)
            .any(|published| published.port == *port)
        {
            return Err(format!(
                "serves.{name} has port {port}, which no service publishes; add \"127.0.0.1:{port}:{port}\" to a service's `ports`"
            ));
        }
    }
    Ok(())
}

/// Checks that the machine has what the model refers to, and that its ports and names are free.
pub(super) async fn check_machine(model: &Model, project: &Project, predecessor: Predecessor) -> Result<(), String> {
    project.check_subnets(model)?;
    project.outdated_resources(model).await?;
    for (kind, definitions) in [("volumes", &model.volumes), ("networks", &model.networks)] {
        for (key, name) in definitions.iter().filter(|(_, it)| it.external).map(|(key, it)| (key, &it.name.0)) {
            if project.engine.get(&format!("/{kind}/{name}")).call().await.is_err_and(|error| error.is_not_found()) {
                return Err(format!("{kind}.{key} is external, but this machine's engine has no '{name}'"));
            }
        }
    }
    for (kind, definitions) in [("secrets", &model.secrets), ("configs", &model.configs)] {
        let is_missing = |file: &Text| !file.as_path().exists() && !project.content().holds(file.as_path());
        if let Some((key, _)) =
            definitions.iter().find(|(_, definition)| definition.file.as_ref().is_some_and(is_missing))
        {
            return Err(format!("the file of {kind}.{key} does not exist"));
        }
    }
    let mut obstacles = find_obstacles(model, project, predecessor).await?;
    if !obstacles.is_empty() {
        // A service that cannot start now, as while its device is unplugged, holds back no change of the others.
        for container in project.containers().await?.iter().filter(|it| !it.state.error.is_empty()) {
            obstacles.remove(container.service());
        }
    }
    obstacles.pop_first().map_or(Ok(()), |(name, obstacle)| Err(format!("service '{name}': {obstacle}")))
}

/// Returns why each service cannot start on this machine, if it cannot.
pub(super) async fn find_obstacles(
    model: &Model,
    project: &Project,
    predecessor: Predecessor,
) -> Result<BTreeMap<String, String>, String> {
    let listed = project.engine.get("/containers/json?all=true").call().await?;
    let (own, others): (Vec<&Value>, Vec<&Value>) =
        elements(&listed).iter().partition(|container| container["Labels"][PROJECT_LABEL] == project.name);
    let has_unknown_ports = predecessor == Predecessor::Process
        || own.iter().any(|container| container["HostConfig"]["NetworkMode"] == "host");
    let mut claimed: Vec<(&String, Published)> = Vec::new();
    let mut obstacles = BTreeMap::new();
    for (name, service) in &model.services {
        obstacles.extend(check_service(service, project, &others).err().map(|reason| (name.clone(), reason)));
        for port in Published::of_service(service) {
            let publishes = |container: &&&Value| Published::of_container(container).any(|other| other.overlaps(port));
            let rival = claimed.iter().find(|(other, claim)| *other != name && claim.overlaps(port));
            let holder = match (rival, others.iter().find(publishes)) {
                (Some((other, _)), _) => format!("service '{other}'"),
                (_, Some(container)) => format!("container '{}'", container_name(container)),
                _ if !has_unknown_ports && own.iter().find(publishes).is_none() && port.is_bound() => {
                    "another process".to_owned()
                }
                _ => {
                    claimed.push((name, port));
                    continue;
                }
            };
            obstacles.insert(name.clone(), format!("port {} is in use by {holder}", port.port));
        }
    }
    Ok(obstacles)
}

/// Checks a service's devices, mounts and name. `others` are the containers outside the project.
fn check_service(service: &Service, project: &Project, others: &[&Value]) -> Result<(), String> {
    for device in items(service.get("devices")) {
        // Older releases of Compose keep the short syntax. A device that is not a path is the engine's to resolve.
        let source = device["source"].as_str().or_else(|| device.as_str()?.split(':').next());
        if let Some(source) = source.filter(|source| source.starts_with('/') && !std::path::Path::new(source).exists())
        {
            return Err(format!("this machine has no device {source}"));
        }
    }
    let required = service.volumes.iter().filter(|mount| mount.bind["create_host_path"] == false);
    let mut sources = required.filter_map(|mount| mount.source.as_ref().map(Text::as_path));
    if let Some(source) = sources.find(|source| !source.exists() && !project.content().holds(source)) {
        return Err(format!("the mount source {} does not exist", source.display()));
    }
    match service.container_name.as_deref() {
        Some(name) if others.iter().any(|container| container_name(container) == name) => {
            Err(format!("another container is named '{name}'; remove it, or the service's `container_name`"))
        }
        _ => Ok(()),
    }
}

pub(super) fn container_name(container: &Value) -> &str {
    container["Names"][0].as_str().unwrap_or_default().trim_start_matches('/')
}
