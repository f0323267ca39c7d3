//! Which of the endpoints that the cluster names a worker may dial.

use longshore_transport::Carrier;
use longshore_wire::uri::TlsVerify;
use longshore_wire::{Endpoint, Transport};

/// Returns an endpoint received from the cluster if it is at least as secure as the current session. A worker that uses
/// TLS never follows a redirect to plaintext, and never stops verifying certificates. QUIC is allowed only for workers
/// that already use it.
pub(super) fn without_downgrade(current: Carrier, endpoint: Endpoint) -> Option<Endpoint> {
    let encrypted = matches!(current, Carrier::Tls | Carrier::Wss | Carrier::Quic);
    let tls_verify = endpoint.tls_verify.filter(|verify| *verify != TlsVerify::Binding);
    let is_transport_allowed = endpoint.transport != Transport::Quic || current == Carrier::Quic;
    let keeps_encryption = endpoint.transport.is_encrypted() || !encrypted;
    (is_transport_allowed && keeps_encryption).then_some(Endpoint { tls_verify, ..endpoint })
}

/// Whether both endpoints refer to the same listener, possibly under different host names.
pub(super) fn is_same_listener(one: &Endpoint, other: &Endpoint) -> bool {
    (one.transport, one.address) == (other.transport, other.address) && (!one.is_unresolved() || one.host == other.host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_never_downgrades_the_transport() {
        let endpoint = |text: &str, tls_verify| Endpoint {
            transport: text.parse().unwrap(),
            address: "127.0.0.1:1".parse().unwrap(),
            host: "c1".into(),
            path: "/".into(),
            tls_verify,
        };
        assert!(without_downgrade(Carrier::Wss, endpoint("tcp", None)).is_none());
        assert!(without_downgrade(Carrier::Tls, endpoint("wss", None)).is_some());
        assert!(without_downgrade(Carrier::Tcp, endpoint("ws", None)).is_some());
        assert!(without_downgrade(Carrier::Quic, endpoint("tcp", None)).is_none());
        assert!(without_downgrade(Carrier::Quic, endpoint("quic", None)).is_some());
        assert!(without_downgrade(Carrier::Wss, endpoint("quic", None)).is_none());
        let verify = |tls_verify| without_downgrade(Carrier::Tls, endpoint("tls", tls_verify)).unwrap().tls_verify;
        assert_eq!(verify(Some(TlsVerify::Binding)), None);
        assert_eq!(verify(Some(TlsVerify::Ca)), Some(TlsVerify::Ca));
    }
}
