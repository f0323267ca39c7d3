//! A new cluster's own certificate authority, which issues the certificates of its control nodes. It writes no files.

use super::client::server_name;
use super::{TlsError, generate_key};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose,
};
use std::time::{Duration, SystemTime};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// 30 years, because a machine that is offline cannot learn of a new CA.
const CA_LIFETIME_DAYS: u32 = 10_950;

/// A self-signed CA that exists only in memory.
pub struct CertificateAuthority(CertifiedIssuer<'static, KeyPair>);

/// A certificate and its unencrypted private key, both in PEM.
pub struct PemIdentity {
    pub certificate: String,
    pub key: String,
}

impl CertificateAuthority {
    /// The longest that Apple's systems accept for a server's certificate.
    pub const SERVER_LIFETIME_DAYS: u32 = 825;

    /// Generates a CA with the common name `name`.
    ///
    /// # Errors
    /// Fails if the system provides no random numbers.
    pub fn generate(name: &str) -> Result<Self, TlsError> {
        let mut params = certificate_params(name, Vec::new(), CA_LIFETIME_DAYS)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        Ok(Self(CertifiedIssuer::self_signed(params, generate_key()?)?))
    }

    /// Returns the CA's own certificate and key.
    pub fn identity(&self) -> PemIdentity {
        PemIdentity { certificate: self.0.pem(), key: self.0.key().serialize_pem() }
    }

    /// Generates a key and a certificate for the server `name`, which clients dial as one of `hosts`.
    ///
    /// # Errors
    /// Fails if a host is neither a DNS name nor an IP address.
    pub fn issue(&self, name: &str, hosts: &[&str]) -> Result<PemIdentity, TlsError> {
        let mut alt_names = Vec::new();
        for host in hosts {
            server_name(host)?;
            // A name in a certificate must not end with a dot.
            alt_names.push(host.trim_end_matches('.').to_owned());
        }
        let mut params = certificate_params(name, alt_names, Self::SERVER_LIFETIME_DAYS)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        // Python requires it since 3.13.
        params.use_authority_key_identifier_extension = true;
        let key = generate_key()?;
        Ok(PemIdentity { certificate: params.signed_by(&key, &self.0)?.pem(), key: key.serialize_pem() })
    }
}

fn certificate_params(name: &str, alt_names: Vec<String>, lifetime_days: u32) -> Result<CertificateParams, TlsError> {
    let mut params = CertificateParams::new(alt_names)?;
    params.distinguished_name.push(DnType::CommonName, name);
    let now = rcgen::date_time_ymd(1970, 1, 1) + SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    // A client's clock may be behind this machine's.
    params.not_before = now - DAY;
    params.not_after = params.not_before + DAY * lifetime_days;
    Ok(params)
}
