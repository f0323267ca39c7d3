//! One connection to a NATS server. The client library's own reconnect is not used, because it ignores `reconnect` and
//! does not resend.

use super::Nats;
use crate::connectors::shared::net::CONNECT_TIMEOUT;
use crate::hub::{Context, Phase, Traffic};
use anyhow::{Context as _, Result, anyhow};
use async_nats::{Client, ConnectOptions, Event, ServerError};
use std::future::pending;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use tokio::net::{TcpSocket, lookup_host};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::timeout;

/// The library disconnects after three pings without a response, even if they only wait behind data on a slow link.
/// This interval disables that, for connections that detect stalls by themselves.
pub(super) const RARE_PING_INTERVAL: Duration = Duration::from_secs(3600);
/// The library discards server errors beyond this many in one burst.
pub(super) const MAX_DENIALS_PER_BURST: usize = 128;
/// Holds the denials until they are read.
const DENIAL_CAPACITY: usize = 32 * MAX_DENIALS_PER_BURST;

/// A connected client, and the errors that the server reports to it.
pub(super) struct Connection {
    pub(super) client: Client,
    /// The first error that made the connection unusable.
    fatal_error: watch::Receiver<Option<String>>,
    /// The subject of each publish that the server has denied for lack of permission.
    denials: Mutex<mpsc::Receiver<String>>,
    local_port: u16,
    peer_port: u16,
}

impl Connection {
    pub(super) fn traffic(&self) -> Traffic {
        Traffic::between(self.local_port, self.peer_port)
    }

    async fn wait_for_disconnect(&self) -> anyhow::Error {
        let _ = self.fatal_error.clone().wait_for(Option::is_some).await;
        anyhow!("{}", self.fatal_error.borrow().as_deref().unwrap_or("closed"))
    }

    /// Runs `work`, and fails early if the connection is lost.
    pub(super) async fn while_connected<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            error = self.wait_for_disconnect() => Err(error),
            result = work => result,
        }
    }

    /// Waits until the server denies publishes, and returns the subject of each. Cancel safe.
    pub(super) async fn next_denials(&self) -> Vec<String> {
        let mut subjects = Vec::new();
        if self.denials.lock().await.recv_many(&mut subjects, DENIAL_CAPACITY).await == 0 {
            pending::<()>().await;
        }
        subjects
    }
}

impl Nats {
    pub(super) fn options(&self) -> Result<ConnectOptions> {
        let mut options =
            ConnectOptions::new().connection_timeout(CONNECT_TIMEOUT).max_reconnects(1).ignore_discovered_servers();
        if let Some((username, password)) = self.config.username.clone().zip(self.config.password.clone()) {
            options = options.user_and_password(username, password);
        }
        if let Some(token) = self.config.token.clone() {
            options = options.token(token);
        }
        if let Some(tls) = &self.broker.tls {
            options = options.require_tls(true).tls_client_config(tls.config()?);
            if let Some(domain) = &tls.domain {
                options = options.tls_server_name(domain);
            }
        }
        Ok(options)
    }

    /// Connects to the server. Returns `None` if the flow closes first.
    pub(super) async fn connect(&self, context: Context<'_>, ping_interval: Duration) -> Result<Option<Connection>> {
        let connected = context.run_until(Phase::Closing, self.dial(ping_interval)).await;
        connected.transpose().context("cannot connect")
    }

    /// Connects from a known local port, by which the library's socket can be found later. A local address limits the
    /// library to one address family, so each family gets its own attempt.
    async fn dial(&self, ping_interval: Duration) -> Result<Connection> {
        let lookup = timeout(CONNECT_TIMEOUT, lookup_host(self.broker.address())).await;
        let servers = lookup.context("timed out resolving the host name")??;
        let mut result = Err(anyhow!("the host name resolved to no usable address"));
        for local_ip in wildcard_addresses(servers) {
            // The machine may not support this family.
            let Ok(local_address) = choose_local_port(local_ip) else { continue };
            result = self.dial_from(local_address, ping_interval).await;
            if result.is_ok() {
                break;
            }
        }
        result
    }

    async fn dial_from(&self, local_address: SocketAddr, ping_interval: Duration) -> Result<Connection> {
        let (error_sender, fatal_error) = watch::channel(None);
        let (denial_sender, denials) = mpsc::channel(DENIAL_CAPACITY);
        let options =
            self.options()?.local_address(local_address).ping_interval(ping_interval).event_callback(move |event| {
                if let Event::ServerError(error) = &event
                    && let Some(subject) = denied_subject(error)
                {
                    let _ = denial_sender.try_send(subject);
                } else if matches!(event, Event::Disconnected | Event::Closed | Event::ServerError(_)) {
                    error_sender.send_modify(|first| _ = first.get_or_insert(event.to_string()));
                }
                async {}
            });

        // The library already includes the error's sources in its message.
        let client = options.connect(self.broker.address()).await.map_err(|error| anyhow!("{error}"))?;
        let local_port = local_address.port();
        Ok(Connection { client, fatal_error, denials: Mutex::new(denials), local_port, peer_port: self.broker.port })
    }
}

/// The error for a publish that the server has denied.
pub(super) fn denial_error(subject: &str) -> anyhow::Error {
    anyhow!("permissions violation: the NATS user has no permission to publish to {subject:?}")
}

/// Returns the wildcard address of each address family in `servers`, in the order of their first occurrence.
fn wildcard_addresses(servers: impl IntoIterator<Item = SocketAddr>) -> Vec<IpAddr> {
    let mut wildcards = Vec::new();
    for server in servers {
        let wildcard = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        if !wildcards.contains(&wildcard) {
            wildcards.push(wildcard);
        }
    }
    wildcards
}

/// Returns `ip` with a port that is currently free.
fn choose_local_port(ip: IpAddr) -> std::io::Result<SocketAddr> {
    let socket = if ip.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.bind(SocketAddr::new(ip, 0))?;
    socket.local_addr()
}

/// Returns the subject if the server has denied a publish. The NATS protocol reports that only as text, in `-ERR`.
fn denied_subject(error: &ServerError) -> Option<String> {
    let ServerError::Other(text) = error else { return None };
    let (reason, quoted) = text.split_at(text.find('"').unwrap_or(text.len()));
    // The server escapes quotes and backslashes as JSON does.
    let subject = || serde_json::from_str(quoted).unwrap_or_else(|_| quoted.to_owned());
    reason.to_lowercase().contains("violation for publish").then(subject)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_with_both_address_families_gets_one_attempt_for_each() {
        let servers = ["[::1]:4222", "127.0.0.1:4222", "127.0.0.2:4222"].map(|address| address.parse().unwrap());
        assert_eq!(Vec::from_iter(wildcard_addresses(servers).iter().map(IpAddr::to_string)), ["::", "0.0.0.0"]);
    }

    #[test]
    fn denied_publish_is_distinguished_from_other_server_errors() {
        let subject = |text: &str| denied_subject(&ServerError::Other(text.to_owned()));
        assert_eq!(subject(r#"Permissions Violation for Publish to "a.B""#).unwrap(), "a.B");
        assert_eq!(subject(r#"Permissions Violation for Publish to "a\"\\""#).unwrap(), r#"a"\"#);
        assert_eq!(subject(r#"Permissions Violation for Subscription to "a""#), None);
        assert_eq!(denied_subject(&ServerError::AuthorizationViolation), None);
    }
}
