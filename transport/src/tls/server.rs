//! TLS for incoming connections, including a node's self-signed certificate.

use super::{ReadAhead, TlsError, certificate, explain, exporter, generate_key, key, provider, read_certificates};
use crate::files::{FileWatcher, Reload};
use crate::link::Io;
use longshore_util::atomic_file;
use rcgen::CertificateParams;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::Ticketer;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::server::{Acceptor, ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{NamedGroup, ServerConfig};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use tokio_rustls::LazyConfigAcceptor;

/// File name of a node's self-signed certificate, which peers can pin.
const CERT_FILE_NAME: &str = "tls.crt";
/// File name of the certificate's private key.
const KEY_FILE_NAME: &str = "tls.key";

/// TLS for incoming connections. Clones share the certificate, which [`Self::reload`] replaces.
#[derive(Clone)]
pub struct ServerTls {
    /// Lacks the slow group P-384, which rustls would choose for every client that supports it.
    config: Arc<ServerConfig>,
    /// For a client that supports none of the groups in `config`.
    fallback: Arc<ServerConfig>,
    /// Holds the certificate that new connections receive.
    current: Arc<CertResolver>,
    /// The files to reload from, or `None` for a certificate that exists only in memory.
    source: Option<Arc<CertFiles>>,
}

/// The files from which the certificate and key are loaded.
struct CertFiles {
    cert: PathBuf,
    key: PathBuf,
    /// The file with the password of an encrypted key.
    password: Option<PathBuf>,
    watcher: FileWatcher,
}

impl CertFiles {
    fn read(&self) -> Result<CertifiedKey, TlsError> {
        let chain = read_certificates(&self.cert)?;
        let private_key = key::read(&self.key, self.password.as_deref())?;
        CertifiedKey::from_der(chain, private_key, &provider()).map_err(|error| TlsError::file(&self.cert, error))
    }
}

/// Provides the current certificate to new connections.
#[derive(Debug)]
struct CertResolver(RwLock<Arc<CertifiedKey>>);

impl CertResolver {
    fn get(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn set(&self, certificate: CertifiedKey) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(certificate);
    }
}

impl ResolvesServerCert for CertResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.get())
    }
}

impl ServerTls {
    /// Loads a PEM certificate chain (leaf first) and its PEM key. Does blocking IO.
    ///
    /// # Errors
    /// Fails if a file is invalid, or if the key does not match the certificate.
    pub fn from_files(cert: impl AsRef<Path>, key: impl AsRef<Path>) -> Result<Self, TlsError> {
        Self::with_password(cert.as_ref(), key.as_ref(), None)
    }

    /// Like [`Self::from_files`], with an optional password file for an encrypted key.
    ///
    /// # Errors
    /// Also fails if the password is missing or wrong.
    pub fn with_password(cert: &Path, key: &Path, password_file: Option<&Path>) -> Result<Self, TlsError> {
        let watcher = FileWatcher::new([cert, key].into_iter().chain(password_file).map(Path::to_owned));
        let source = CertFiles { cert: cert.into(), key: key.into(), password: password_file.map(Into::into), watcher };
        let certificate = source.read()?;
        Ok(Self { source: Some(Arc::new(source)), ..Self::new(certificate)? })
    }

    /// Generates a self-signed certificate for `names`. If `dir` is given, stores it there as `tls.crt` and `tls.key`
    /// (mode 0600) so that peers can pin it, and reuses these files if they exist. The certificate never expires,
    /// because the Longshore handshake authenticates the node. Does blocking IO.
    ///
    /// # Errors
    /// Fails if a name is not valid in a certificate, or if the files cannot be read or written.
    pub fn self_signed(names: &[String], dir: Option<&Path>) -> Result<Self, TlsError> {
        let paths = dir.map(|dir| (dir.join(CERT_FILE_NAME), dir.join(KEY_FILE_NAME)));
        if let Some((cert, key)) = &paths
            && cert.exists()
            && key.exists()
        {
            return Self::from_files(cert, key);
        }
        let signing_key = generate_key()?;
        let generated = CertificateParams::new(names)?.self_signed(&signing_key)?;
        if let Some((cert, key)) = &paths {
            // Write the key first, so that a crash never leaves a certificate without its key.
            write_atomically(key, signing_key.serialize_pem().as_bytes(), 0o600)?;
            write_atomically(cert, generated.pem().as_bytes(), 0o644)?;
            return Self::from_files(cert, key);
        }
        let key = PrivatePkcs8KeyDer::from(signing_key.serialize_der());
        Self::new(CertifiedKey::from_der(vec![generated.der().clone()], key.into(), &provider())?)
    }

    fn new(certificate: CertifiedKey) -> Result<Self, TlsError> {
        let current = Arc::new(CertResolver(RwLock::new(Arc::new(certificate))));
        let mut fast = Arc::unwrap_or_clone(provider());
        fast.kx_groups.retain(|it| it.name() != NamedGroup::secp384r1);
        let (config, fallback) = (server_config(fast.into(), &current)?, server_config(provider(), &current)?);
        Ok(Self { config, fallback, current, source: None })
    }

    /// Reloads the files for new connections, and returns whether it did. Does blocking IO.
    ///
    /// # Errors
    /// Fails if a file is invalid or the key does not match the certificate. The previous one then stays in use.
    pub fn reload(&self, reload: Reload) -> Result<bool, TlsError> {
        let Some(source) = &self.source else { return Ok(false) };
        if !source.watcher.should_reload(reload) {
            return Ok(false);
        }
        self.current.set(source.read()?);
        Ok(true)
    }

    /// Returns the earliest expiry in the certificate chain, in seconds since the Unix epoch, or `None` if none can be
    /// parsed.
    pub fn not_after(&self) -> Option<i64> {
        let earliest = self.current.get().cert.iter().filter_map(|der| certificate::not_after(der)).min()?;
        earliest.unix_duration().as_secs().try_into().ok()
    }

    /// Returns the certificate chain, in DER.
    pub fn chain(&self) -> Vec<Vec<u8>> {
        self.current.get().cert.iter().map(|der| der.to_vec()).collect()
    }

    /// Whether the certificate is a CA certificate (`CA:TRUE`), which rustls does not accept from a server.
    pub fn is_ca(&self) -> bool {
        self.current.get().cert.first().is_some_and(|der| certificate::is_ca(der))
    }

    /// Accepts TLS on a connection that does not carry a session, such as one to the HTTP API.
    ///
    /// # Errors
    /// Fails if the TLS handshake fails.
    pub async fn open(&self, stream: Box<dyn Io>) -> std::io::Result<Box<dyn Io>> {
        Ok(self.accept(stream).await?.0)
    }

    /// Returns the rustls configuration for QUIC.
    pub(crate) fn for_quic(&self, protocol: &[u8]) -> Arc<ServerConfig> {
        let mut config = ServerConfig::clone(&self.config);
        config.alpn_protocols = vec![protocol.to_vec()];
        config.send_tls13_tickets = 0;
        Arc::new(config)
    }

    /// Runs the server side of the TLS handshake. Returns the stream and its exporter.
    pub(crate) async fn accept(&self, stream: Box<dyn Io>) -> std::io::Result<(Box<dyn Io>, [u8; 32])> {
        let acceptor = LazyConfigAcceptor::new(Acceptor::default(), ReadAhead::new(stream));
        let start = acceptor.await.map_err(explain::explain_accept_error)?;
        let offered = start.client_hello().named_groups().unwrap_or_default();
        let is_fast = self.config.crypto_provider().kx_groups.iter().any(|it| offered.contains(&it.name()));
        let config = Arc::clone(if is_fast { &self.config } else { &self.fallback });
        let stream = start.into_stream(config).await.map_err(explain::explain_accept_error)?;
        let exporter = exporter(stream.get_ref().1)?;
        Ok((Box::new(stream), exporter))
    }
}

impl fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ServerTls(..)")
    }
}

fn server_config(provider: Arc<CryptoProvider>, current: &Arc<CertResolver>) -> Result<Arc<ServerConfig>, TlsError> {
    let resolver: Arc<dyn ResolvesServerCert> = Arc::<CertResolver>::clone(current);
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(resolver);
    // In TLS 1.2, the exporter is unique per connection only with the extended master secret (RFC 9266 §4.2).
    config.require_ems = true;
    // Session tickets avoid the cost of signatures when a whole fleet reconnects. They are stateless, so nothing is
    // stored per worker, and each connection still gets a fresh exporter. The ticket keys stay in memory, because
    // keys stolen from a disk could decrypt recorded TLS 1.2 connections.
    config.ticketer = Ticketer::new()?;
    config.send_tls13_tickets = 1;
    Ok(Arc::new(config))
}

/// Writes a file atomically, with the given permissions.
fn write_atomically(path: &Path, content: &[u8], mode: u32) -> Result<(), TlsError> {
    use std::os::unix::fs::OpenOptionsExt as _;
    let temp_path = path.with_extension("tmp");
    let try_write = || -> std::io::Result<()> {
        // The mode applies only to a new file, so remove one that a crash may have left behind.
        match std::fs::remove_file(&temp_path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let file = std::fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(&temp_path)?;
        atomic_file::write_to(file, content)?;
        atomic_file::rename(&temp_path, path)
    };
    try_write().map_err(|error| TlsError::file(path, error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn a_self_signed_certificate_is_stored_and_reused() {
        let dir = tempfile::tempdir().unwrap();
        let names = ["control-1".to_owned(), "127.0.0.1".to_owned()];
        ServerTls::self_signed(&names, Some(dir.path())).unwrap();
        let read = || std::fs::read(dir.path().join(CERT_FILE_NAME)).unwrap();
        let first = read();
        ServerTls::self_signed(&names, Some(dir.path())).unwrap();
        assert_eq!(read(), first);
        let mode = std::fs::metadata(dir.path().join(KEY_FILE_NAME)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn the_error_names_the_invalid_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("empty.pem");
        std::fs::write(&path, "").unwrap();
        let error = ServerTls::from_files(&path, &path).unwrap_err().to_string();
        assert!(error.contains("empty.pem") && error.contains("no PEM certificate"), "{error}");
    }
}
