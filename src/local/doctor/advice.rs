//! The last line of `longshore doctor`: advice on the most informative failure.

use super::{EndpointReport, Problem, UriReport};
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
    match (accepted, errors.max_by_key(|error| progress(error))) {
        (0, None) => no_endpoint(uris),
        (0, Some(error)) => format!("This node cannot join. {}", cure(error)),
        (_, None) => format!("OK: {} accepted this node.", count(accepted)),
        (_, Some(error)) => {
            let failed = count(endpoints.len() - accepted);
            format!("OK: {} accepted this node. {failed} failed: {}", count(accepted), cure(error))
        }
    }
}

fn count(endpoints: usize) -> String {
    if endpoints == 1 { "1 endpoint".to_owned() } else { format!("{endpoints} endpoints") }
}

fn no_endpoint(uris: &[UriReport]) -> String {
    if uris.iter().any(|uri| matches!(uri.result, Err(DiscoveryError::Unreachable { .. }))) {
        "No name server responds: check the network and dns.nameservers, or use an IP address in cluster.discovery."
            .to_owned()
    } else {
        "DNS has no address for cluster.discovery: check the name, add NAPTR, SRV or A records, or use an IP address."
            .to_owned()
    }
}

/// Ranks an error by how far the connection got. The error with the highest rank is the most informative.
fn progress(problem: &Problem) -> u8 {
    match problem {
        Problem::Proof { .. } => 5,
        Problem::Dial(DialError::Status { .. } | DialError::WebSocket { .. }) => 4,
        Problem::Dial(DialError::Tls { .. } | DialError::TlsSettings { .. }) => 3,
        Problem::Dial(DialError::Proxy { .. }) => 2,
        Problem::Dial(DialError::Connect { source, .. }) if source.kind() == ErrorKind::ConnectionRefused => 1,
        Problem::Dial(_) => 0,
    }
}

fn cure(problem: &Problem) -> String {
    let advice = match problem {
        Problem::Proof { error, bound } => return handshake(error, *bound),
        Problem::Dial(DialError::Status { .. }) => {
            "A web server responded, but does not serve this path: set the WebSocket path with ;path=, or configure the web server to proxy it."
        }
        Problem::Dial(DialError::WebSocket { .. }) => {
            "The server does not speak WebSocket: check the transport and port."
        }
        Problem::Dial(DialError::Tls { .. } | DialError::TlsSettings { .. }) => {
            "The TLS handshake failed: check the transport and port, and that tls.verify (tls.ca_file, tls.pin_file) matches the certificate."
        }
        Problem::Dial(DialError::Proxy { .. }) => {
            "The proxy rejected the connection: check proxy.url, its user and password, and the proxy's access rules."
        }
        Problem::Dial(DialError::Connect { source, .. }) if source.kind() == ErrorKind::ConnectionRefused => {
            "Nothing is listening on that port: check that the control node is running and that the port matches its [[listen]]."
        }
        Problem::Dial(DialError::Timeout { .. }) => {
            "No response: a firewall may be dropping packets. Use wss on port 443, or set proxy.url if this network has a proxy."
        }
        Problem::Dial(_) => "The endpoint is unreachable: check the address and the route to it.",
    };
    advice.to_owned()
}

/// Returns advice for a handshake error. With channel binding, a TLS-intercepting middlebox invalidates the proof,
/// which the control node cannot tell from a wrong secret.
fn handshake(error: &HandshakeError, bound: bool) -> String {
    let advice = match error {
        HandshakeError::Rejected { code: RejectCode::Credential, .. } if bound => {
            "The secret is wrong: compare auth.secret_file and auth.credential with `longshore credential list`. Alternatively, a middlebox such as a firewall may be intercepting TLS: in that case, verify its certificate instead (tls.verify = \"ca\" and tls.ca_file)."
        }
        HandshakeError::Rejected { code: RejectCode::Credential, .. } => {
            "The secret is wrong: compare auth.secret_file and auth.credential with `longshore credential list`."
        }
        HandshakeError::Rejected { code: RejectCode::Binding, .. } => {
            "TLS is terminated in front of the control node: verify the load balancer's certificate instead (tls.verify = \"system\" or \"ca\")."
        }
        HandshakeError::Rejected { code: RejectCode::Cluster, .. } | HandshakeError::Cluster { .. } => {
            "The endpoint belongs to another cluster: check cluster.name and the address."
        }
        HandshakeError::Rejected { code: RejectCode::Busy, .. } => "The control node is busy: try again in a moment.",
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
