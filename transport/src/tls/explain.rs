//! Translates TLS handshake errors into a description and advice for the operator.

use longshore_wire::uri::TlsVerify;
use rustls::{AlertDescription, CertificateError, Error, InvalidMessage, OtherError, PeerIncompatible};
use std::borrow::Cow;
use std::io;
use std::path::{Path, PathBuf};

/// The error for a peer that supports only TLS 1.1 or older.
const OBSOLETE_VERSION: TlsHandshakeError = TlsHandshakeError::fixed(
    "the peer supports only TLS 1.1 or older, which is insecure",
    "enable TLS 1.2 or 1.3 on the peer",
);
const NO_EXTENDED_MASTER_SECRET: TlsHandshakeError = TlsHandshakeError::fixed(
    "the peer uses TLS 1.2 without the extended master secret (RFC 7627), which channel binding requires",
    "upgrade the software that terminates TLS for the peer, or enable TLS 1.3 on it",
);

/// A failed TLS handshake, with advice. Callers receive it inside an [`io::Error`].
#[derive(Debug, thiserror::Error)]
#[error("{problem}; {advice}")]
pub(crate) struct TlsHandshakeError {
    /// What went wrong, without the advice.
    pub(crate) problem: Cow<'static, str>,
    /// Advice that applies to links between nodes.
    advice: &'static str,
    /// Whether no trusted CA has signed the server's certificate.
    pub(crate) is_unknown_issuer: bool,
    /// Whether this node has rejected the server's certificate, for any reason.
    pub(crate) is_certificate: bool,
}

impl TlsHandshakeError {
    /// Creates an error from static texts, for use in constants.
    const fn fixed(problem: &'static str, advice: &'static str) -> Self {
        Self { problem: Cow::Borrowed(problem), advice, is_unknown_issuer: false, is_certificate: false }
    }

    fn new(problem: impl Into<Cow<'static, str>>, advice: &'static str) -> Self {
        Self { problem: problem.into(), advice, is_unknown_issuer: false, is_certificate: false }
    }

    /// Marks the error as caused by a certificate that no trusted CA has signed.
    fn unknown_issuer(self) -> Self {
        Self { is_unknown_issuer: true, ..self }
    }
}

/// How a server's certificate is verified, as context for error messages.
pub(super) struct Verification {
    pub(super) verify: TlsVerify,
    /// The host name that the certificate must match.
    pub(super) host: String,
    /// The CA file or pin file, depending on the mode.
    pub(super) file: Option<PathBuf>,
}

impl Verification {
    /// Whether the certificate itself authenticates the server, rather than channel binding.
    pub(super) fn verifies_certificate(&self) -> bool {
        self.verify != TlsVerify::Binding
    }

    /// Adds a description and advice to a failed outbound handshake.
    pub(super) fn explain(&self, error: io::Error) -> io::Error {
        with_explanation(error, |cause| match cause {
            Error::InvalidCertificate(cause) => {
                Some(TlsHandshakeError { is_certificate: true, ..self.explain_certificate_error(cause) })
            }
            Error::AlertReceived(AlertDescription::ProtocolVersion)
            | Error::PeerIncompatible(
                PeerIncompatible::ServerDoesNotSupportTls12Or13
                | PeerIncompatible::ServerTlsVersionIsDisabledByOurConfig,
            ) => Some(OBSOLETE_VERSION),
            Error::PeerIncompatible(PeerIncompatible::ExtendedMasterSecretExtensionRequired) => {
                Some(NO_EXTENDED_MASTER_SECRET)
            }
            Error::AlertReceived(AlertDescription::UnrecognisedName) => Some(TlsHandshakeError::new(
                format!("the server does not recognize the name '{}'", self.host),
                "dial a name that the server accepts, or add this name to the server's TLS configuration",
            )),
            Error::InvalidMessage(InvalidMessage::InvalidContentType | InvalidMessage::UnknownProtocolVersion) => {
                Some(TlsHandshakeError::new("the server's response is not TLS", "check the port and the transport"))
            }
            _ => None,
        })
    }

    fn explain_certificate_error(&self, cause: &CertificateError) -> TlsHandshakeError {
        let file = self.file.as_deref().unwrap_or_else(|| Path::new("")).display();
        match cause {
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => TlsHandshakeError::new(
                "the server's certificate has expired",
                "renew it, or correct this machine's clock",
            ),
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => TlsHandshakeError::new(
                "the server's certificate is not valid yet",
                "correct this machine's clock, or the certificate's dates",
            ),
            CertificateError::NotValidForName => self.name_mismatch("another name"),
            CertificateError::NotValidForNameContext { presented, .. } => self.name_mismatch(&format_names(presented)),
            // A CA with the same name but a different key causes a bad signature.
            CertificateError::UnknownIssuer | CertificateError::BadSignature if self.verify == TlsVerify::Ca => {
                TlsHandshakeError::new(
                    format!("the server's certificate is not signed by any CA in tls.ca_file {file}"),
                    "add the CA that signed it (behind a TLS-intercepting firewall, the firewall's own CA)",
                )
                .unknown_issuer()
            }
            CertificateError::UnknownIssuer | CertificateError::BadSignature => TlsHandshakeError::new(
                "the server's certificate is not signed by any CA in the system's trust store",
                "install the CA in the system's trust store, or set tls.ca_file and tls.verify = \"ca\"",
            )
            .unknown_issuer(),
            CertificateError::ApplicationVerificationFailure => TlsHandshakeError::new(
                format!("the server's certificate does not match any in tls.pin_file {file}"),
                "if the certificate was renewed, add it to tls.pin_file; otherwise suspect a man-in-the-middle attack",
            ),
            CertificateError::Other(other) if is_ca_used_as_end_entity(other) => TlsHandshakeError::new(
                "the server's certificate is a CA certificate",
                "issue a certificate with basicConstraints CA:FALSE, or use tls.verify = \"pin\" or \"binding\"",
            ),
            other => TlsHandshakeError::new(
                format!("the server's certificate is invalid ({other})"),
                "issue a new certificate, or use tls.verify = \"pin\" or \"binding\"",
            ),
        }
    }

    fn name_mismatch(&self, presented_names: &str) -> TlsHandshakeError {
        TlsHandshakeError::new(
            format!("the server's certificate is for {presented_names}, not for '{}'", self.host),
            "dial a name that it contains, or issue a certificate for this name",
        )
    }
}

/// Whether a CA certificate was used as a server certificate. Matches text, as rustls does not export the type.
fn is_ca_used_as_end_entity(error: &OtherError) -> bool {
    format!("{error:?}").contains("CaUsedAsEndEntity")
}

/// Formats the first few names of a certificate. Certificates of large providers have hundreds.
fn format_names(presented: &[String]) -> String {
    const MAX_LISTED_NAMES: usize = 5;
    let mut listed: Vec<_> = presented.iter().take(MAX_LISTED_NAMES).map(|name| extract_name(name)).collect();
    if presented.len() > MAX_LISTED_NAMES {
        listed.push("others");
    }
    if listed.is_empty() { "no host name".to_owned() } else { listed.join(", ") }
}

/// Extracts the name from rustls's notation `DnsName("a.example")`.
fn extract_name(name: &str) -> &str {
    let inside = name.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')')).unwrap_or(name);
    inside.trim_matches('"')
}

/// Adds a description and advice to a failed inbound handshake.
pub(super) fn explain_accept_error(error: io::Error) -> io::Error {
    with_explanation(error, |cause| match cause {
        Error::PeerIncompatible(
            PeerIncompatible::Tls12NotOffered
            | PeerIncompatible::Tls12NotOfferedOrEnabled
            | PeerIncompatible::SupportedVersionsExtensionRequired
            // TLS 1.1 has no such extension.
            | PeerIncompatible::SignatureAlgorithmsExtensionRequired,
        ) => Some(OBSOLETE_VERSION),
        Error::PeerIncompatible(PeerIncompatible::ExtendedMasterSecretExtensionRequired) => Some(NO_EXTENDED_MASTER_SECRET),
        Error::AlertReceived(
            alert @ (AlertDescription::UnknownCA
            | AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown
            | AlertDescription::CertificateExpired),
        ) => Some(TlsHandshakeError::new(
            format!("the client rejected this node's certificate ({alert:?})"),
            "add the CA or the certificate to the client's tls.ca_file or tls.pin_file, or renew the certificate",
        )),
        Error::InvalidMessage(InvalidMessage::InvalidContentType | InvalidMessage::UnknownProtocolVersion) => {
            Some(TlsHandshakeError::new("the client did not start a TLS handshake", "check the client's transport setting"))
        }
        _ => None,
    })
}

/// Replaces the error's source with a [`TlsHandshakeError`], if `classify` recognizes it.
fn with_explanation(error: io::Error, classify: impl FnOnce(&Error) -> Option<TlsHandshakeError>) -> io::Error {
    if error.kind() == io::ErrorKind::UnexpectedEof {
        let source = TlsHandshakeError::new(
            "the peer closed the connection during the TLS handshake",
            "a firewall may be blocking the connection, or the port does not serve TLS",
        );
        return io::Error::new(io::ErrorKind::UnexpectedEof, source);
    }
    let cause = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    match cause.and_then(classify) {
        Some(source) => io::Error::new(error.kind(), source),
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::pki_types::UnixTime;
    use rustls::server::ParsedCertificate;

    #[test]
    fn ca_certificate_presented_by_a_server_is_recognized() {
        let mut params = rcgen::CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(certificate.der().clone()).unwrap();
        let result = rustls::client::verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(certificate.der()).unwrap(),
            &roots,
            &[],
            UnixTime::now(),
            crate::tls::provider().signature_verification_algorithms.all,
        );
        let Err(Error::InvalidCertificate(CertificateError::Other(error))) = result else { panic!("{result:?}") };
        assert!(is_ca_used_as_end_entity(&error));
    }
}
