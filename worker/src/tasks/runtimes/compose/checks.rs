//! Finds the reasons for which `compose up` would fail, while the previous version still runs.

use super::error::ProjectError;
use super::model::{Model, Service, Text};
use super::{Predecessor, Project};
use crate::services::RunEndpoints;
use crate::tasks::runtimes::engine::{PROJECT_LABEL, WORKER_LABEL, elements};
use longshore_archive::compose::items;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};

/// Adds the project of the container that holds a resource, if that was started by hand.
fn in_use(resource: String, holder: String, container: Option<&Value>) -> ProjectError {
    let labels = container.map(|container| &container["Labels"]).filter(|labels| labels[WORKER_LABEL].is_null());
    match labels.and_then(|labels| labels[PROJECT_LABEL].as_str()) {
        Some(project) => ProjectError::InUseByHand { resource, holder, project: project.to_owned() },
        None => ProjectError::InUse { resource, holder },
    }
}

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
pub(super) fn check_services(model: &Model, endpoints: &RunEndpoints) -> Result<(), ProjectError> {
    let services = || model.services.iter();
    if let Some((name, _)) = services().find(|(_, service)| !service.get("provider").is_null()) {
        return Err(ProjectError::Provider(name.clone()));
    }
    if let Some((name, _)) = services().find(|(_, service)| service.network_mode.as_deref() == Some("host")) {
        if endpoints.uses.is_empty() {
            return Ok(());
        }
        return Err(ProjectError::HostNetworkWithUses(name.clone()));
    }
    let is_reachable = |port: &Published| !port.is_udp && (port.ip.is_unspecified() || port.ip.is_loopback());
    for (name, port) in &endpoints.serves {
        if !services()
            .flat_map(|(_, service)| Published::of_service(service))
            .filter(is_reachable)
            .any(|published| published.port == *port)
        {
            return Err(ProjectError::UnpublishedPort { name: name.clone(), port: *port });
        }
    }
    Ok(())
}

/// Checks that the machine has what the model refers to, and that its ports and names are free, or belong to the
/// project that is `adopted`.
pub(super) async fn check_machine(
    model: &Model,
    project: &Project,
    predecessor: Predecessor,
    adopted: Option<&str>,
) -> Result<(), ProjectError> {
    project.check_writers(model, adopted).await?;
    project.check_subnets(model)?;
    project.outdated_resources(model).await?;
    for (kind, definitions) in [("volumes", &model.volumes), ("networks", &model.networks)] {
        for (key, name) in definitions.iter().filter(|(_, it)| it.external).map(|(key, it)| (key, &it.name.0)) {
            if project.engine.get(&format!("/{kind}/{name}")).call().await.is_err_and(|error| error.is_not_found()) {
                return Err(ProjectError::MissingExternal { kind, key: key.clone(), name: name.clone() });
            }
        }
    }
    for (kind, definitions) in [("secrets", &model.secrets), ("configs", &model.configs)] {
        let is_missing = |file: &Text| !file.as_path().exists() && !project.content().holds(file.as_path());
        if let Some((key, _)) =
            definitions.iter().find(|(_, definition)| definition.file.as_ref().is_some_and(is_missing))
        {
            return Err(ProjectError::MissingFile { kind, key: key.clone() });
        }
    }
    let mut obstacles = find_obstacles(model, project, predecessor, adopted).await?;
    if !obstacles.is_empty() {
        // A service that cannot start now, as while its device is unplugged, holds back no change of the others.
        for container in project.containers().await?.iter().filter(|it| !it.state.error.is_empty()) {
            obstacles.remove(container.service());
        }
    }
    obstacles.pop_first().map_or(Ok(()), |(name, obstacle)| Err(obstacle.in_service(&name)))
}

/// Returns why each service cannot start on this machine, if it cannot.
pub(super) async fn find_obstacles(
    model: &Model,
    project: &Project,
    predecessor: Predecessor,
    adopted: Option<&str>,
) -> Result<BTreeMap<String, ProjectError>, ProjectError> {
    let listed = project.engine.get("/containers/json?all=true").call().await?;
    let is_own = |name: &str| name == project.name || Some(name) == adopted;
    let (own, others): (Vec<&Value>, Vec<&Value>) =
        elements(&listed).iter().partition(|container| container["Labels"][PROJECT_LABEL].as_str().is_some_and(is_own));
    let has_unknown_ports = predecessor == Predecessor::Process
        || own.iter().any(|container| container["HostConfig"]["NetworkMode"] == "host");
    let mut claimed: Vec<(&String, Published)> = Vec::new();
    let mut obstacles = BTreeMap::new();
    for (name, service) in &model.services {
        obstacles.extend(check_service(service, project).err().map(|reason| (name.clone(), reason)));
        if let Some(other) =
            others.iter().find(|other| service.container_name.as_deref() == Some(container_name(other)))
        {
            let holder = format!("container '{}'", container_name(other));
            obstacles.insert(name.clone(), in_use("its `container_name`".to_owned(), holder, Some(other)));
        }
        for port in Published::of_service(service) {
            let publishes = |container: &&&Value| Published::of_container(container).any(|other| other.overlaps(port));
            let rival = claimed.iter().find(|(other, claim)| *other != name && claim.overlaps(port));
            let container = others.iter().find(publishes).copied().filter(|_| rival.is_none());
            let holder = match (rival, container) {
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
            obstacles.insert(name.clone(), in_use(format!("port {}", port.port), holder, container));
        }
    }
    Ok(obstacles)
}

/// Checks a service's devices and mounts.
fn check_service(service: &Service, project: &Project) -> Result<(), ProjectError> {
    for device in items(service.get("devices")) {
        // Older releases of Compose keep the short syntax. A device that is not a path is the engine's to resolve.
        let source = device["source"].as_str().or_else(|| device.as_str()?.split(':').next());
        if let Some(source) = source.filter(|source| source.starts_with('/') && !std::path::Path::new(source).exists())
        {
            return Err(ProjectError::MissingDevice(source.to_owned()));
        }
    }
    let required = service.volumes.iter().filter(|mount| mount.bind["create_host_path"] == false);
    let mut sources = required.filter_map(|mount| mount.source.as_ref().map(Text::as_path));
    if let Some(source) = sources.find(|source| !source.exists() && !project.content().holds(source)) {
        return Err(ProjectError::MissingSource(source.to_owned()));
    }
    Ok(())
}

pub(super) fn container_name(container: &Value) -> &str {
    container["Names"][0].as_str().unwrap_or_default().trim_start_matches('/')
}
