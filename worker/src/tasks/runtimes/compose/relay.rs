//! Lets a project's containers reach the services that its flow uses.
//!
//! ```text
//! container ─▶ GATEWAY:PORT ─▶ 127.0.0.1:PORT ─▶ provider
//! ```
//!
//! Every local user and every other container can connect to the gateway's address, so a client must have the address
//! of one of the project's containers. Both listeners are the worker's, so connections outlast a run.

use super::Project;
use crate::services::TaskLog;
use crate::tasks::runtimes::engine::{Engine, Error, elements, query_blocking};
use longshore_archive::compose::entries;
use longshore_spawn::JoinSet;
use rustix::net::sockopt::set_socket_linger;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

/// For each service. The worker has a limit of its own for all tasks together.
const MAX_CONNECTIONS: usize = 4096;
/// How long the containers' addresses are trusted. The engine reuses that of a container that has exited.
const ADDRESS_TTL: Duration = Duration::from_millis(200);
/// The delay after `accept` has failed, as it does without a free descriptor.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
const LISTEN_RETRY_DELAY: Duration = Duration::from_millis(500);

impl Engine {
    /// Returns the address at which containers reach this machine. An error is a message for users. Blocks.
    pub(crate) fn gateway_blocking(&self) -> Result<IpAddr, String> {
        query_blocking(self.gateway())
    }

    /// Returns the machine's address on the default bridge, which containers reach from any bridge network.
    async fn gateway(&self) -> Result<IpAddr, String> {
        let needs = "`uses` needs the default bridge of a Docker engine that runs as root";
        let bridge = self.get("/networks/bridge").call().await.map_err(|error| format!("{needs}: {error}"))?;
        let gateway = elements(&bridge["IPAM"]["Config"]).iter().find_map(|range| match range["Gateway"].as_str() {
            Some(gateway) => gateway.parse::<Ipv4Addr>().ok(),
            // Docker omits it until its second start.
            None => {
                let subnet: Ipv4Addr = range["Subnet"].as_str()?.split('/').next()?.parse().ok()?;
                Some(Ipv4Addr::from_bits(subnet.to_bits() | 1))
            }
        });
        let gateway = gateway.ok_or(needs)?;
        std::net::TcpListener::bind((gateway, 0)).map_err(|error| format!("{needs}: {gateway}: {error}"))?;
        Ok(gateway.into())
    }
}

impl Project {
    /// Relays a port of the flow's `uses`, until the returned set is dropped.
    pub(crate) fn start_relay(&self, port: u16, log: TaskLog) -> JoinSet<()> {
        let (mut relay, project) = (JoinSet::new(), self.clone());
        relay.spawn(async move { serve(project.listen(port, &log).await, port, project, log).await });
        relay
    }

    /// After a boot, the engine's bridge may not exist yet.
    async fn listen(&self, port: u16, log: &TaskLog) -> TcpListener {
        let mut has_warned = false;
        loop {
            let bind =
                async { TcpListener::bind((self.engine.gateway().await.map_err(io::Error::other)?, port)).await };
            match bind.await {
                Ok(listener) => return listener,
                Err(error) if !std::mem::replace(&mut has_warned, true) => {
                    log.write(format!("cannot listen on port {port} for `uses` yet: {error}"));
                }
                Err(_) => sleep(LISTEN_RETRY_DELAY).await,
            }
        }
    }
}

async fn serve(listener: TcpListener, port: u16, project: Project, log: TaskLog) {
    let mut connections = JoinSet::new();
    let mut known = (Vec::new(), Instant::now());
    let mut has_warned = false;
    loop {
        let Ok((client, address)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let _ = client.set_zero_linger();
        while connections.try_join_next().is_some() {}
        if !known.0.contains(&address.ip()) || known.1.elapsed() > ADDRESS_TTL {
            // While the engine does not respond, it starts no container that could take over an address.
            known = (container_addresses(&project, address.ip()).await.unwrap_or(known.0), Instant::now());
        }
        if known.0.contains(&address.ip()) && connections.len() < MAX_CONNECTIONS {
            connections.spawn(async move { drop(relay(client, port).await) });
        } else if !std::mem::replace(&mut has_warned, true) {
            let rule = format!("only the project's containers may open up to {MAX_CONNECTIONS}");
            log.write(format!("refused a connection from {address} to port {port}: {rule}"));
        }
    }
}

/// Returns the addresses of the project's containers, as far as needed to judge `client`.
async fn container_addresses(project: &Project, client: IpAddr) -> Result<Vec<IpAddr>, Error> {
    let listed = project.engine.list("/containers/json", &[project.label()]).await?;
    let networks = elements(&listed).iter().flat_map(|container| entries(&container["NetworkSettings"]["Networks"]));
    let addresses: Vec<IpAddr> = networks.filter_map(|(_, it)| it["IPAddress"].as_str()?.parse().ok()).collect();
    if addresses.contains(&client) {
        return Ok(addresses);
    }
    // A container runs before the list shows it. Inspecting each one is slower, but waits for its start.
    let containers = project.containers().await?;
    let endpoints = containers.iter().flat_map(|container| container.network_settings.networks.values());
    Ok(endpoints.filter_map(|endpoint| endpoint.address.parse().ok()).collect())
}

/// Copies in both directions. Unless both finish, both ends are reset, so that neither takes a part for the whole.
async fn relay(mut client: TcpStream, port: u16) -> io::Result<()> {
    let mut worker = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
    worker.set_zero_linger()?;
    client.set_nodelay(true).and_then(|()| worker.set_nodelay(true))?;
    tokio::io::copy_bidirectional(&mut client, &mut worker).await?;
    Ok(set_socket_linger(&client, None).and_then(|()| set_socket_linger(&worker, None))?)
}
