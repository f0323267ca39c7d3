//! TLS 1.2 and 1.3 with rustls and ring, and how certificates are verified.
//!
//! No other crate of the workspace uses rustls. Every peer must prove that it has the key of its certificate, even where any
//! certificate is accepted.

mod client;
mod describe;
mod explain;
mod key;
mod server;
mod trust;

pub(crate) use client::Connector;
pub use client::{ClientTls, ClientTlsOptions};
pub(crate) use describe::describe;
pub(crate) use explain::TlsHandshakeError;
pub use server::ServerTls;

use rustls::ConnectionCommon;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use x509_parser::time::ASN1Time;

/// Why TLS cannot be configured.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A PEM file is unusable.
    #[error("cannot use {path}: {message}")]
    File {
        /// The file.
        path: PathBuf,
        /// Why.
        message: String,
    },
    /// `verify = "ca"` without a CA.
    #[error("tls_verify=ca needs tls.ca_file")]
    NoCaFile,
    /// `verify = "pin"` without a certificate.
    #[error("tls_verify=pin needs tls.pin_file")]
    NoPinFile,
    /// The system's trust store is empty or unreadable.
    #[error("tls_verify=system: the system's trust store cannot be used: {0}")]
    System(String),
    /// A certificate cannot contain the host.
    #[error("'{0}' is neither a DNS name nor an IP address, so TLS cannot be opened to it")]
    Name(String),
    /// rustls rejects the settings.
    #[error("the TLS settings do not work: {0}")]
    Settings(#[from] rustls::Error),
    /// No certificate could be made.
    #[error("cannot make a certificate for this node: {0}")]
    Generate(#[from] rcgen::Error),
}

impl TlsError {
    fn file(path: &Path, why: impl std::fmt::Display) -> Self {
        Self::File { path: path.to_owned(), message: why.to_string() }
    }
}

/// The cryptography. Named explicitly, because another library may change the default of the process.
fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> =
        LazyLock::new(|| Arc::new(rustls::crypto::ring::default_provider()));
    Arc::clone(&PROVIDER)
}

/// All certificates of a PEM file; at least one.
fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let pem = longshore_input::read_pem(path).map_err(|error| TlsError::file(path, error))?;
    let read: Result<_, _> = CertificateDer::pem_slice_iter(&pem).collect();
    let found: Vec<_> = read.map_err(|error| TlsError::file(path, error))?;
    if found.is_empty() { Err(TlsError::file(path, "it holds no PEM certificate")) } else { Ok(found) }
}

/// When a certificate expires. `None` when it cannot be read.
fn not_after(certificate: &[u8]) -> Option<ASN1Time> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    Some(certificate.validity().not_after)
}

/// The `tls-exporter` of RFC 9266: 32 bytes that only the two ends of this connection know.
fn exporter<Data>(connection: &ConnectionCommon<Data>) -> std::io::Result<[u8; 32]> {
    connection
        .export_keying_material([0; 32], b"EXPORTER-Channel-Binding", Some(b""))
        .map_err(|error| std::io::Error::other(format!("no TLS exporter: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pem_files_with_byte_order_marks_and_blanks_are_read_whole() {
        let dir = tempfile::tempdir().unwrap();
        ServerTls::self_signed(&["c1".to_owned()], Some(dir.path())).unwrap();
        let (cert, key) = (dir.path().join("tls.crt"), dir.path().join("tls.key"));
        let clean = certificates(&cert).unwrap().remove(0);
        let saved = |path| format!("\u{feff}{}", std::fs::read_to_string(path).unwrap().replace('\n', " \t\r\n  "));
        std::fs::write(&cert, saved(&cert).repeat(2)).unwrap();
        std::fs::write(&key, saved(&key)).unwrap();
        assert_eq!(certificates(&cert).unwrap(), [clean.clone(), clean]);
        ServerTls::from_files(&cert, &key).unwrap();
    }
}
