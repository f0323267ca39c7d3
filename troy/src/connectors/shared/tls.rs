//! The `tls` setting of clients and servers.

use anyhow::{Context as _, Result, bail};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use serde::Deserialize;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio_rustls::TlsAcceptor;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ServerTls {
    cert: PathBuf,
    key: PathBuf,
}

impl ServerTls {
    pub(crate) fn acceptor(&self) -> Result<TlsAcceptor> {
        let builder = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth();
        Ok(Arc::new(builder.with_single_cert(load_certificates(&self.cert)?, load_private_key(&self.key)?)?).into())
    }
}

/// A client's `tls` setting: a boolean, or a record of custom settings.
#[derive(Deserialize)]
#[serde(untagged, expecting = "tls must be true, false, or a record with any of `cafile`, `domain`, `cert`, `key`")]
pub(crate) enum TlsSetting {
    Enabled(bool),
    Custom(ClientTls),
}

impl TlsSetting {
    /// Returns TLS settings if the setting enables TLS or the URL's scheme is the secure one.
    pub(crate) fn for_scheme(setting: Option<&Self>, scheme: &str, secure_scheme: &str) -> Result<Option<ClientTls>> {
        let settings = setting.unwrap_or(&Self::Enabled(scheme == secure_scheme)).settings();
        if settings.is_none() && scheme == secure_scheme {
            bail!("{secure_scheme}:// conflicts with `\"tls\": false`");
        }
        Ok(settings)
    }

    /// Returns the client's TLS settings, or `None` if TLS is disabled.
    pub(crate) fn settings(&self) -> Option<ClientTls> {
        match self {
            Self::Enabled(enabled) => enabled.then(ClientTls::default),
            Self::Custom(tls) => Some(tls.clone()),
        }
    }
}

#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ClientTls {
    /// CA certificates that are trusted instead of the system's.
    cafile: Option<PathBuf>,
    /// The name in the server's certificate, if it is not the host of the URL.
    pub(crate) domain: Option<String>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
}

impl ClientTls {
    pub(crate) fn config(&self) -> Result<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(match &self.cafile {
            Some(file) => load_certificates(file)?,
            None => rustls_native_certs::load_native_certs().certs,
        });
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        Ok(match (&self.cert, &self.key) {
            (Some(cert), Some(key)) => {
                builder.with_client_auth_cert(load_certificates(cert)?, load_private_key(key)?)?
            }
            (None, None) => builder.with_no_client_auth(),
            _ => bail!("tls: `cert` and `key` must be set together"),
        })
    }
}

fn read_pem(file: &Path) -> Result<Vec<u8>> {
    longshore_input::read_pem(file).with_context(|| format!("cannot read {}", file.display()))
}

#[expect(deprecated, reason = "the provider with post-quantum key exchange needs aws-lc")]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn load_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read_pem(file)?).collect();
    parsed.with_context(|| format!("cannot read certificates from {}", file.display()))
}

fn load_private_key(file: &Path) -> Result<PrivateKeyDer<'static>> {
    PrivateKeyDer::from_pem_slice(&read_pem(file)?)
        .with_context(|| format!("cannot read a private key from {}", file.display()))
}
