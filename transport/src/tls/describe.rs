//! Summarizes a TLS connection in one line, for `longshore doctor`.

use super::certificate::not_after;
use longshore_wire::uri::TlsVerify;
use rustls::{CommonState, ProtocolVersion};
use sha2::{Digest as _, Sha256};

/// Describes the protocol version, the server's certificate and how it was verified.
pub(crate) fn describe(connection: &CommonState, verify: TlsVerify) -> String {
    let protocol = match connection.protocol_version() {
        Some(ProtocolVersion::TLSv1_3) => "TLS 1.3",
        Some(ProtocolVersion::TLSv1_2) => "TLS 1.2",
        _ => "TLS",
    };
    let verified = match verify {
        TlsVerify::Binding => "not verified: authentication relies on TLS channel binding (tls_verify=binding)",
        TlsVerify::System => "verified with the system's roots (tls_verify=system)",
        TlsVerify::Ca => "verified with tls.ca_file (tls_verify=ca)",
        TlsVerify::Pin => "matches tls.pin_file (tls_verify=pin)",
    };
    let Some(certificate) = connection.peer_certificates().and_then(<[_]>::first) else { return protocol.to_owned() };
    // Eight bytes of the fingerprint are enough to tell two certificates apart.
    let fingerprint: String = Sha256::digest(certificate).iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    let validity = not_after(certificate).map_or_else(String::new, |expiry| {
        format!(" valid until {}-{:02}-{:02}", expiry.year(), expiry.month(), expiry.day())
    });
    format!("{protocol}, certificate {fingerprint}{validity}, {verified}")
}
