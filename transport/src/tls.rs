//! TLS 1.2 and 1.3 with rustls and ring, including certificate verification.
//!
//! No other crate in the workspace uses rustls. Every server must prove that it has the private key of its certificate,
//! even in the mode that accepts any certificate.

mod authority;
mod certificate;
mod client;
mod describe;
mod explain;
mod key;
mod read_ahead;
mod server;
mod trust;

pub use authority::{CertificateAuthority, PemIdentity};
pub(crate) use client::Connector;
pub use client::{ClientTls, ClientTlsOptions};
pub(crate) use describe::describe;
pub(crate) use explain::TlsHandshakeError;
pub(crate) use read_ahead::ReadAhead;
pub use server::ServerTls;

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{CipherSuite, ConnectionCommon, NamedGroup};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

/// An error from loading or applying TLS settings.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A certificate, key or password file cannot be read, written or parsed.
    #[error("cannot use {path}: {message}")]
    File { path: PathBuf, message: String },
    #[error("tls_verify=ca requires tls.ca_file")]
    NoCaFile,
    #[error("tls_verify=pin requires tls.pin_file")]
    NoPinFile,
    /// The system's trust store is empty or unreadable.
    #[error("tls_verify=system: the system's trust store cannot be used: {0}")]
    SystemTrustStore(String),
    /// The host is not a valid TLS server name.
    #[error("'{0}' is neither a DNS name nor an IP address, so it cannot be used as a TLS server name")]
    InvalidServerName(String),
    /// rustls rejected the settings.
    #[error("invalid TLS settings: {0}")]
    Settings(#[from] rustls::Error),
    #[error("cannot generate a certificate: {0}")]
    Generate(#[from] rcgen::Error),
}

impl TlsError {
    /// Creates the error for a certificate, key or password file that cannot be used.
    fn file(path: &Path, reason: impl std::fmt::Display) -> Self {
        Self::File { path: path.to_owned(), message: reason.to_string() }
    }
}

/// Returns the crypto provider. It is passed explicitly because another library may change the process default.
fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
        #[expect(deprecated, reason = "the provider with post-quantum key exchange needs aws-lc")]
        let mut provider = rustls::crypto::ring::default_provider();
        // As in browsers, AES-128 goes first. It matches the strength of the key exchange, and is faster than AES-256.
        provider.cipher_suites.sort_by_key(|it| it.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
        // P-384 takes many times the CPU time of the other groups.
        provider.kx_groups.sort_by_key(|it| it.name() == NamedGroup::secp384r1);
        Arc::new(provider)
    });
    Arc::clone(&PROVIDER)
}

/// Generates the key of a certificate. The library's default, P-384, signs many times more slowly.
fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// Reads all certificates from a PEM file. Fails if there are none.
fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let pem = longshore_input::read_pem(path).map_err(|error| TlsError::file(path, error))?;
    let parsed: Result<_, _> = CertificateDer::pem_slice_iter(&pem).collect();
    let certificates: Vec<_> = parsed.map_err(|error| TlsError::file(path, error))?;
    if certificates.is_empty() {
        Err(TlsError::file(path, "the file contains no PEM certificate"))
    } else {
        Ok(certificates)
    }
}

/// Returns the `tls-exporter` channel binding (RFC 9266): 32 bytes known only to the two ends of this connection.
fn exporter<Data>(connection: &ConnectionCommon<Data>) -> std::io::Result<[u8; 32]> {
    connection
        .export_keying_material([0; 32], b"EXPORTER-Channel-Binding", Some(b""))
        .map_err(|error| std::io::Error::other(format!("cannot export TLS keying material: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pem_files_with_byte_order_marks_and_whitespace_are_parsed() {
        let dir = tempfile::tempdir().unwrap();
        ServerTls::self_signed(&["c1".to_owned()], Some(dir.path())).unwrap();
        let cert = dir.path().join("tls.crt");
        let key = dir.path().join("tls.key");
        let original = read_certificates(&cert).unwrap().remove(0);
        let mangled = |path| format!("\u{feff}{}", std::fs::read_to_string(path).unwrap().replace('\n', " \t\r\n  "));
        std::fs::write(&cert, mangled(&cert).repeat(2)).unwrap();
        std::fs::write(&key, mangled(&key)).unwrap();
        assert_eq!(read_certificates(&cert).unwrap(), [original.clone(), original]);
        ServerTls::from_files(&cert, &key).unwrap();
    }
}
