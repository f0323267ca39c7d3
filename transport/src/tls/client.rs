//! TLS for outgoing connections.

use super::explain::Verification;
use super::trust::{CertPolicy, NoCaVerifier};
use super::{ReadAhead, TlsError, exporter, provider, read_certificates};
use crate::files::{FileWatcher, Reload};
use crate::link::Io;
use longshore_wire::Endpoint;
use longshore_wire::uri::TlsVerify;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use tokio::sync::Notify;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// Settings for verifying server certificates.
#[derive(Debug, Clone, Default)]
pub struct ClientTlsOptions {
    /// The verification mode for endpoints that do not specify one.
    pub verify: TlsVerify,
    /// PEM file with the root certificates for `verify = "ca"`.
    pub ca_file: Option<PathBuf>,
    /// PEM file with the pinned server certificates for `verify = "pin"`. It may contain several, to allow rotation.
    pub pin_file: Option<PathBuf>,
}

/// TLS for outgoing connections. Clones share the settings, including changes made by [`Self::reload`].
#[derive(Clone)]
pub struct ClientTls(Arc<Shared>);

/// The settings and rustls configurations that all clones of a `ClientTls` share.
struct Shared {
    options: ClientTlsOptions,
    watcher: FileWatcher,
    configs: RwLock<Arc<ModeConfigs>>,
    reloaded: Notify,
}

/// One rustls configuration per verification mode.
struct ModeConfigs {
    /// The configuration that accepts any certificate and relies on channel binding.
    binding: Arc<ClientConfig>,
    /// The configuration that verifies against `ca_file`, or `None` if that file is not set.
    ca: Option<Arc<ClientConfig>>,
    /// The configuration that accepts only the certificates in `pin_file`, or `None` if that file is not set.
    pin: Option<Arc<ClientConfig>>,
    /// Loaded on first use, because the system trust store has more than a hundred certificates.
    system: Mutex<Option<Arc<ClientConfig>>>,
}

impl ClientTls {
    /// Loads the configured files. Does blocking IO.
    ///
    /// # Errors
    /// Fails if a file is invalid, or if the default verification mode needs a file that is not configured.
    pub fn new(options: ClientTlsOptions) -> Result<Self, TlsError> {
        let watcher = FileWatcher::new([&options.ca_file, &options.pin_file].into_iter().flatten().cloned());
        let configs = RwLock::new(Arc::new(ModeConfigs::load(&options)?));
        Ok(Self(Arc::new(Shared { options, watcher, configs, reloaded: Notify::new() })))
    }

    /// Reloads the files for new connections, and returns whether it did. Does blocking IO.
    ///
    /// # Errors
    /// Fails if a file is invalid. The previous settings then stay in use.
    pub fn reload(&self, reload: Reload) -> Result<bool, TlsError> {
        if !self.0.watcher.should_reload(reload) {
            return Ok(false);
        }
        // This also clears the TLS session cache, so every server must present its certificate again.
        let reloaded = Arc::new(ModeConfigs::load(&self.0.options)?);
        *self.0.configs.write().unwrap_or_else(PoisonError::into_inner) = reloaded;
        self.0.reloaded.notify_one();
        Ok(true)
    }

    /// Makes the next connection read the system's trust store again, which may have got a new root.
    pub(crate) fn forget_system_roots(&self) {
        let configs = self.0.configs.read().unwrap_or_else(PoisonError::into_inner);
        configs.system.lock().unwrap_or_else(PoisonError::into_inner).take();
    }

    /// Resolves after a reload, for one waiter.
    pub async fn reloaded(&self) {
        self.0.reloaded.notified().await;
    }

    /// Returns the same settings without the cached sessions, with which a server would present no certificate. Does
    /// blocking IO.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn without_sessions(&self) -> Result<Self, TlsError> {
        Self::new(self.0.options.clone())
    }

    /// Returns a connector for a proxy. The Longshore handshake does not authenticate proxies, so a CA has to.
    pub(crate) fn proxy_connector(&self, host: &str) -> Result<Connector, TlsError> {
        let verify = if self.0.options.ca_file.is_some() { TlsVerify::Ca } else { TlsVerify::System };
        self.connector_to(host, verify)
    }

    /// Returns the verification mode for `endpoint`.
    pub fn verify_mode(&self, endpoint: &Endpoint) -> TlsVerify {
        endpoint.tls_verify.unwrap_or(self.0.options.verify)
    }

    pub(crate) fn connector(&self, endpoint: &Endpoint) -> Result<Connector, TlsError> {
        self.connector_to(&endpoint.host, self.verify_mode(endpoint))
    }

    fn connector_to(&self, host: &str, verify: TlsVerify) -> Result<Connector, TlsError> {
        let host = host.strip_suffix('.').unwrap_or(host);
        let name = server_name(host)?;
        let configs = Arc::clone(&self.0.configs.read().unwrap_or_else(PoisonError::into_inner));
        let file = match verify {
            TlsVerify::Ca => self.0.options.ca_file.clone(),
            TlsVerify::Pin => self.0.options.pin_file.clone(),
            TlsVerify::Binding | TlsVerify::System => None,
        };
        let verification = Verification { verify, host: host.to_owned(), file };
        Ok(Connector { config: configs.config(verify)?, name, verification })
    }
}

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ClientTls").field(&self.0.options).finish()
    }
}

impl ModeConfigs {
    fn load(options: &ClientTlsOptions) -> Result<Self, TlsError> {
        let configs = Self {
            binding: config_without_ca(CertPolicy::Any)?,
            ca: options.ca_file.as_deref().map(config_with_ca_file).transpose()?,
            pin: options.pin_file.as_deref().map(config_with_pin_file).transpose()?,
            system: Mutex::default(),
        };
        configs.config(options.verify)?;
        Ok(configs)
    }

    fn config(&self, verify: TlsVerify) -> Result<Arc<ClientConfig>, TlsError> {
        match verify {
            TlsVerify::Binding => Ok(Arc::clone(&self.binding)),
            TlsVerify::Ca => self.ca.clone().ok_or(TlsError::NoCaFile),
            TlsVerify::Pin => self.pin.clone().ok_or(TlsError::NoPinFile),
            TlsVerify::System => {
                let mut loaded = self.system.lock().unwrap_or_else(PoisonError::into_inner);
                let config = loaded.take().map_or_else(config_with_system_roots, Ok);
                Ok(Arc::clone(loaded.insert(config.map_err(TlsError::SystemTrustStore)?)))
            }
        }
    }
}

/// Returns the name for SNI and certificate verification. An IP address is verified but not sent as SNI (RFC 6066 §3).
pub(super) fn server_name(host: &str) -> Result<ServerName<'static>, TlsError> {
    ServerName::try_from(host.to_owned()).map_err(|_| TlsError::InvalidServerName(host.to_owned()))
}

/// Opens one TLS connection.
pub(crate) struct Connector {
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
    verification: Verification,
}

/// An established client TLS connection.
pub(crate) struct TlsConnection {
    pub(crate) stream: TlsStream<ReadAhead>,
    /// The `tls-exporter` channel binding of the connection (RFC 9266).
    pub(crate) exporter: [u8; 32],
    /// Whether the server's certificate was verified against a CA or a pin.
    pub(crate) cert_verified: bool,
}

impl Connector {
    /// Returns the rustls configuration for QUIC, the server name, and whether the certificate is verified. Resumption
    /// is disabled, so that nothing is sent before the server has presented its certificate.
    pub(crate) fn for_quic(self, protocol: &[u8]) -> (Arc<ClientConfig>, String, bool) {
        let mut config = ClientConfig::clone(&self.config);
        config.alpn_protocols = vec![protocol.to_vec()];
        config.resumption = Resumption::disabled();
        (Arc::new(config), self.name.to_str().into_owned(), self.verification.verifies_certificate())
    }

    pub(crate) async fn connect(self, stream: Box<dyn Io>) -> std::io::Result<TlsConnection> {
        let result = TlsConnector::from(self.config).connect(self.name, ReadAhead::new(stream)).await;
        let stream = result.map_err(|error| self.verification.explain(error))?;
        let exporter = exporter(stream.get_ref().1)?;
        Ok(TlsConnection { stream, exporter, cert_verified: self.verification.verifies_certificate() })
    }
}

/// Builds a client configuration that checks the server's certificate against the policy `accept` instead of a
/// certificate authority.
fn config_without_ca(accept: CertPolicy) -> Result<Arc<ClientConfig>, TlsError> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(NoCaVerifier::new(accept, provider())))
        .with_no_client_auth();
    // In TLS 1.2, the exporter is unique per connection only with the extended master secret (RFC 9266 §4.2).
    config.require_ems = true;
    Ok(Arc::new(config))
}

fn config_with_roots(roots: RootCertStore) -> Result<Arc<ClientConfig>, TlsError> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.require_ems = true;
    Ok(Arc::new(config))
}

fn config_with_ca_file(path: &Path) -> Result<Arc<ClientConfig>, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in read_certificates(path)? {
        roots.add(certificate).map_err(|error| TlsError::file(path, error))?;
    }
    config_with_roots(roots)
}

fn config_with_pin_file(path: &Path) -> Result<Arc<ClientConfig>, TlsError> {
    config_without_ca(CertPolicy::Pinned(read_certificates(path)?))
}

fn config_with_system_roots() -> Result<Arc<ClientConfig>, String> {
    let native = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    let (added, _) = roots.add_parsable_certificates(native.certs);
    if added == 0 {
        let errors: Vec<_> = native.errors.iter().map(ToString::to_string).collect();
        return Err(if errors.is_empty() {
            "the trust store contains no certificates".to_owned()
        } else {
            errors.join("; ")
        });
    }
    config_with_roots(roots).map_err(|error| error.to_string())
}
