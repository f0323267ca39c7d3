//! The last line of `longshore doctor`: advice on the most informative failure.

use super::{EndpointReport, ProbeError, UriReport};
use longshore_discovery::DiscoveryError;
use longshore_transport::{DialError, HandshakeError};
use longshore_wire::handshake::RejectCode;
use std::io::ErrorKind;

/// Summarizes the probe results and suggests what to do next.
pub(super) fn advice(uris: &[UriReport]) -> String {
    if uris.is_empty() {
        return "cluster.discovery is empty, so this node cannot discover a cluster. Set it to your control nodes, for example [\"longshore://control.example.com\"].".to_owned();
    }
    let endpoints: Vec<&EndpointReport> = uris.iter().flat_map(UriReport::endpoints).collect();
    let accepted = endpoints.iter().filter(|endpoint| endpoint.result.is_ok()).count();
    let errors = endpoints.iter().filter_map(|endpoint| endpoint.result.as_ref().err());
    match (accepted, errors.max_by_key(|error| progress_rank(error))) {
        (0, None) => dns_advice(uris),
        (0, Some(error)) => format!("This node cannot join. {}", error_advice(error)),
        (_, None) => format!("OK: {} accepted this node.", format_endpoint_count(accepted)),
        (_, Some(error)) => {
            let failed = format_endpoint_count(endpoints.len() - accepted);
            format!(
                "OK: {} accepted this node. {failed} failed: {}",
                format_endpoint_count(accepted),
                error_advice(error)
            )
        }
    }
}

fn format_endpoint_count(endpoints: usize) -> String {
    if endpoints == 1 { "1 endpoint".to_owned() } else { format!("{endpoints} endpoints") }
}

fn dns_advice(uris: &[UriReport]) -> String {
    if uris.iter().any(|uri| matches!(uri.result, Err(DiscoveryError::Unreachable { .. }))) {
        "No name server responds: check the network and dns.nameservers, or use an IP address in cluster.discovery."
            .to_owned()
    } else {
        "DNS has no address for cluster.discovery: check the name, add NAPTR, SRV or A records, or use an IP address."
            .to_owned()
    }
}

/// Ranks an error by how far the connection got. The error with the highest rank is the most informative.
fn progress_rank(error: &ProbeError) -> u8 {
    match error {
        ProbeError::Handshake { .. } => 5,
        ProbeError::Dial(DialError::Status { .. } | DialError::WebSocket { .. }) => 4,
        ProbeError::Dial(DialError::Tls { .. } | DialError::TlsSettings { .. }) => 3,
        ProbeError::Dial(DialError::Proxy { .. }) => 2,
        ProbeError::Dial(DialError::Connect { source, .. }) if source.kind() == ErrorKind::ConnectionRefused => 1,
        ProbeError::Dial(_) => 0,
    }
}

fn error_advice(probe_error: &ProbeError) -> String {
    let advice = match probe_error {
        ProbeError::Handshake { error, channel_bound: bound } => return handshake_advice(error, *bound),
        ProbeError::Dial(DialError::Status { .. }) => {
            "A web server responded, but does not serve this path: set the WebSocket path with ;path=, or configure the web server to proxy it."
        }
        ProbeError::Dial(DialError::WebSocket { .. }) => {
            "The server does not speak WebSocket: check the transport and port."
        }
        ProbeError::Dial(DialError::Tls { .. } | DialError::TlsSettings { .. }) => {
            "The TLS handshake failed: check the transport and port, and that tls.verify (tls.ca_file, tls.pin_file) matches the certificate."
        }
        ProbeError::Dial(DialError::Proxy { .. }) => {
            "The proxy rejected the connection: check proxy.url, its user and password, and the proxy's access rules."
        }
        ProbeError::Dial(DialError::Connect { source, .. }) if source.kind() == ErrorKind::ConnectionRefused => {
            "Nothing is listening on that port: check that the control node is running and that the port matches its [[listen]]."
        }
        ProbeError::Dial(DialError::Timeout { .. }) => {
            "No response: a firewall may be dropping packets. Use wss on port 443, or set proxy.url if this network has a proxy."
        }
        ProbeError::Dial(_) => "The endpoint is unreachable: check the address and the route to it.",
    };
    advice.to_owned()
}

/// Returns advice for a handshake error. With channel binding, a TLS-intercepting middlebox invalidates the proof,
/// which the control node cannot tell from a wrong secret.
fn handshake_advice(error: &HandshakeError, channel_bound: bool) -> String {
    let advice = match error {
        HandshakeError::RejectedByPeer { code: RejectCode::Credential, .. } if channel_bound => {
            "The secret is wrong: compare auth.secret_file and auth.credential with `longshore credential list`. Alternatively, a middlebox such as a firewall may be intercepting TLS: in that case, verify its certificate instead (tls.verify = \"ca\" and tls.ca_file)."
        }
        HandshakeError::RejectedByPeer { code: RejectCode::Credential, .. } => {
            "The secret is wrong: compare auth.secret_file and auth.credential with `longshore credential list`."
        }
        HandshakeError::RejectedByPeer { code: RejectCode::Binding, .. } => {
            "TLS is terminated in front of the control node: verify the load balancer's certificate instead (tls.verify = \"system\" or \"ca\")."
        }
        HandshakeError::RejectedByPeer { code: RejectCode::Cluster, .. }
        | HandshakeError::ClusterNameMismatch { .. } => {
            "The endpoint belongs to another cluster: check cluster.name and the address."
        }
        HandshakeError::RejectedByPeer { code: RejectCode::Busy, .. } => {
            "The control node is busy: try again in a moment."
        }
        HandshakeError::Timeout { .. } => {
            "Connected, but the handshake timed out: a middlebox may be buffering the data, or the control node is overloaded."
        }
        HandshakeError::Malformed(_) | HandshakeError::TooLong { .. } | HandshakeError::Closed { .. } => {
            "The server may not be a control node: check the transport, the port and the server's log."
        }
        other => return format!("The control node rejected the connection: {other}."),
    };
    advice.to_owned()
}
