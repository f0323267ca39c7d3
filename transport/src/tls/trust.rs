//! Certificate verification without a CA: pinning, or accepting any certificate.
//!
//! The server must still prove with a signature that it has the certificate's private key.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};
use std::sync::Arc;

/// Which certificates are accepted. Their names and validity periods are ignored.
#[derive(Debug)]
pub(super) enum CertPolicy {
    /// Any certificate. The Longshore handshake authenticates the server with a proof bound to the TLS connection.
    Any,
    /// Only these exact certificates.
    Pinned(Vec<CertificateDer<'static>>),
}

/// Verifies a server certificate against a [`CertPolicy`] instead of a CA.
#[derive(Debug)]
pub(super) struct NoCaVerifier {
    policy: CertPolicy,
    provider: Arc<CryptoProvider>,
}

impl NoCaVerifier {
    pub(super) const fn new(policy: CertPolicy, provider: Arc<CryptoProvider>) -> Self {
        Self { policy, provider }
    }
}

impl ServerCertVerifier for NoCaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match &self.policy {
            CertPolicy::Pinned(pins) if !pins.contains(end_entity) => {
                Err(Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure))
            }
            CertPolicy::Any | CertPolicy::Pinned(_) => Ok(ServerCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
