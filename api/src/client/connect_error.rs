//! Classifies why a connection to one API address failed.

use super::address::Address;
use std::{fmt, io};
use tokio_rustls::rustls::{self, CertificateError, InvalidMessage, OtherError};

/// A failed attempt to connect to one address. See [`Error::connect_errors`](crate::Error::connect_errors).
#[derive(Debug, Clone)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ConnectError {
    /// The address, in canonical form.
    pub address: String,
    /// The machine-readable cause.
    pub kind: ConnectErrorKind,
    /// The cause as reported by the operating system, or by the TLS or HTTP library.
    pub message: String,
}

/// The cause of a [`ConnectError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum ConnectErrorKind {
    /// The peer responded to the readiness probe in a protocol other than HTTP, such as TLS.
    NotHttp,
    /// The client's trust store has no valid CA certificate.
    EmptyTrustStore,
    /// The server's certificate is not signed by a trusted CA.
    UntrustedCertificate,
    /// The server's certificate does not contain the host name.
    CertificateNameMismatch,
    /// The server presented a CA certificate as its own.
    CaCertificate,
    /// The server's certificate has expired.
    CertificateExpired,
    /// The server's certificate is not valid yet.
    CertificateNotYetValid,
    /// The server's certificate was rejected for another reason.
    InvalidCertificate,
    /// Any other cause, such as a refused connection.
    Other,
}

impl ConnectErrorKind {
    /// Whether the client rejected the server's certificate.
    pub fn is_certificate_error(self) -> bool {
        !matches!(self, Self::NotHttp | Self::EmptyTrustStore | Self::Other)
    }
}

impl ConnectError {
    pub(super) fn from_io(address: &Address, error: &io::Error) -> Self {
        let (kind, message) = match error.get_ref() {
            Some(inner) if let Some(rustls::Error::InvalidCertificate(cause)) = inner.downcast_ref() => {
                (certificate_error_kind(cause), cause.to_string())
            }
            Some(inner)
                if let Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) =
                    inner.downcast_ref() =>
            {
                (
                    ConnectErrorKind::Other,
                    "the server does not use TLS; set `api.tls = \"on\"` on the control node".to_owned(),
                )
            }
            Some(inner) if inner.is::<EmptyTrustStoreError>() => (ConnectErrorKind::EmptyTrustStore, error.to_string()),
            _ => (ConnectErrorKind::Other, error.to_string()),
        };
        Self { address: address.to_string(), kind, message }
    }

    pub(super) fn from_http(address: &Address, error: &(dyn std::error::Error + 'static)) -> Self {
        let is_not_http = error.downcast_ref().is_some_and(hyper::Error::is_parse);
        let kind = if is_not_http { ConnectErrorKind::NotHttp } else { ConnectErrorKind::Other };
        Self { address: address.to_string(), kind, message: error.to_string() }
    }
}

impl fmt::Display for ConnectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = if self.kind.is_certificate_error() { "invalid peer certificate: " } else { "" };
        write!(f, "{}: {prefix}{}", self.address, self.message)
    }
}

impl std::error::Error for ConnectError {}

#[derive(Debug)]
pub(super) struct EmptyTrustStoreError;

impl fmt::Display for EmptyTrustStoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the trust store has no valid CA certificate")
    }
}

impl std::error::Error for EmptyTrustStoreError {}

fn certificate_error_kind(error: &CertificateError) -> ConnectErrorKind {
    use CertificateError as Error;
    match error {
        // A CA with the same name and another key, such as another node's own certificate, causes a bad signature.
        Error::UnknownIssuer | Error::BadSignature => ConnectErrorKind::UntrustedCertificate,
        Error::NotValidForName | Error::NotValidForNameContext { .. } => ConnectErrorKind::CertificateNameMismatch,
        Error::Expired | Error::ExpiredContext { .. } => ConnectErrorKind::CertificateExpired,
        Error::NotValidYet | Error::NotValidYetContext { .. } => ConnectErrorKind::CertificateNotYetValid,
        Error::Other(other) if is_ca_used_as_end_entity(other) => ConnectErrorKind::CaCertificate,
        _ => ConnectErrorKind::InvalidCertificate,
    }
}

/// Matches the variant's name, because rustls does not export the type of this error.
fn is_ca_used_as_end_entity(error: &OtherError) -> bool {
    format!("{error:?}").contains("CaUsedAsEndEntity")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::address::provider;
    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier as _;
    use rustls::pki_types::{CertificateDer, UnixTime, pem::PemObject as _};
    use std::sync::Arc;
    use std::time::Duration;

    /// A Unix time at which both certificates are valid. They are self-signed, for the name `a.test`.
    const VALID_AT: u64 = 1_800_000_000;
    /// A self-signed CA certificate for `a.test`, in PEM.
    const CA: &str = "\
-----BEGIN CERTIFICATE-----
MIIBgTCCASigAwIBAgIUAzHQXwiTBD7wcJXOmO3xI/YmVukwCgYIKoZIzj0EAwIw
DTELMAkGA1UEAwwCY2EwHhcNMjYxMjI2MTAzMDQ1WhcNMzYxMjIzMTAzMDQ1WjAN
MQswCQYDVQQDDAJjYTBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABGFe/QDfId5r
2UXO9HNueO95xDDrJxoVjAxrYmCYXHRsllDve9xjEpum8T537CG85JZg0KgBDJHc
O0Yikl9bKKmjZjBkMB0GA1UdDgQWBBQtcH8EP2jBSwiPbdg1Gw4BoI0Z2jAfBgNV
HSMEGDAWgBQtcH8EP2jBSwiPbdg1Gw4BoI0Z2jARBgNVHREECjAIggZhLnRlc3Qw
DwYDVR0TAQH/BAUwAwEB/zAKBggqhkjOPQQDAgNHADBEAiBQn+dUDNKPQD7D4Wiz
LgQofh3qode8qhSr2SS1is66vAIgXdeqtGial8Du+Gnz1N5YO8LCs0W7MtkFQEl7
Q/acU50=
-----END CERTIFICATE-----
";
    /// A self-signed server certificate for `a.test`, in PEM.
    const LEAF: &str = "\
-----BEGIN CERTIFICATE-----
MIIBgzCCASmgAwIBAgIUEvsljV0xlUMFox1zddAZ5Yr2VLUwCgYIKoZIzj0EAwIw
DzENMAsGA1UEAwwEbGVhZjAeFw0yNjEyMjYxMDMwNDVaFw0zNjEyMjMxMDMwNDVa
MA8xDTALBgNVBAMMBGxlYWYwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAASGDumm
u2a8VnT0kfM4pP7GjlcRvWACvC73AIKftdWZclf3wQytbNondwKoXLFodFP65avD
0E8tBptGSbKdKLE1o2MwYTAdBgNVHQ4EFgQU3G2HW7DWn6sg85P6FKhFmAZL3wEw
HwYDVR0jBBgwFoAU3G2HW7DWn6sg85P6FKhFmAZL3wEwEQYDVR0RBAowCIIGYS50
ZXN0MAwGA1UdEwEB/wQCMAAwCgYIKoZIzj0EAwIDSAAwRQIhAOkQMI1CfDUJQ7OD
J/q4SOfe9MBK8YaU7q6OsAHEkDGJAiAvjIHGrFfIKQqyXsDI/U5OQwbKca9UEMKW
II30/vHJaA==
-----END CERTIFICATE-----
";

    /// Verifies the `presented` certificate against the `trusted` one, and returns the kind of the resulting error.
    fn verify(trusted: &str, presented: &str, host: &str, unix_time: u64) -> ConnectErrorKind {
        let parse = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(parse(trusted)).unwrap();
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build().unwrap();
        let now = UnixTime::since_unix_epoch(Duration::from_secs(unix_time));
        let error = verifier.verify_server_cert(&parse(presented), &[], &host.try_into().unwrap(), &[], now);
        ConnectError::from_io(&Address::parse("https://a.test").unwrap(), &io::Error::other(error.unwrap_err())).kind
    }

    #[test]
    fn plain_http_at_an_https_address_names_the_setting() {
        let config = rustls::ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
        let mut client = rustls::ClientConnection::new(Arc::new(config), "a.test".try_into().unwrap()).unwrap();
        client.read_tls(&mut &b"HTTP/1.1 400 Bad Request\r\n\r\n"[..]).unwrap();
        let error = io::Error::other(client.process_new_packets().unwrap_err());
        let message = ConnectError::from_io(&Address::parse("https://a.test").unwrap(), &error).message;
        assert!(message.contains("api.tls"), "{message}");
    }

    #[test]
    fn certificate_errors_of_rustls_are_classified() {
        assert_eq!(verify(CA, LEAF, "a.test", VALID_AT), ConnectErrorKind::UntrustedCertificate);
        assert_eq!(verify(CA, CA, "a.test", VALID_AT), ConnectErrorKind::CaCertificate);
        assert_eq!(verify(LEAF, LEAF, "b.test", VALID_AT), ConnectErrorKind::CertificateNameMismatch);
        assert_eq!(verify(LEAF, LEAF, "a.test", 2 * VALID_AT), ConnectErrorKind::CertificateExpired);
        assert_eq!(verify(LEAF, LEAF, "a.test", 0), ConnectErrorKind::CertificateNotYetValid);
    }
}
