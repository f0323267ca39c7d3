//! Reads a private key from a PEM file, and decrypts it if it is encrypted PKCS #8 (RFC 5958).

use super::TlsError;
use pkcs8::{Document, EncryptedPrivateKeyInfoRef};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use std::path::Path;
use zeroize::Zeroizing;

const PEM_BEGIN: &str = "-----BEGIN ENCRYPTED PRIVATE KEY-----";
const PEM_END: &str = "-----END ENCRYPTED PRIVATE KEY-----";
const CONVERSION_ADVICE: &str = "convert it with `openssl pkcs8 -topk8 -v2 aes-256-cbc -in OLD -out NEW`";

/// Reads the PEM private key at `path`. An encrypted key is decrypted with the password in `password_file`.
pub(super) fn read(path: &Path, password_file: Option<&Path>) -> Result<PrivateKeyDer<'static>, TlsError> {
    let pem = Zeroizing::new(longshore_input::read_pem(path).map_err(|error| TlsError::file(path, error))?);
    let text = String::from_utf8_lossy(&pem);
    let lines: Vec<&str> = match (PrivateKeyDer::from_pem_slice(&pem), text.split_once(PEM_BEGIN)) {
        (Ok(key), _) => return Ok(key),
        (Err(_), Some((_, rest))) => rest.split(PEM_END).take(1).flat_map(str::split_whitespace).collect(),
        (Err(_), None) if text.contains("Proc-Type: 4,ENCRYPTED") => {
            return Err(TlsError::file(
                path,
                format!("the key has OpenSSL's legacy PEM encryption; {CONVERSION_ADVICE}"),
            ));
        }
        (Err(error), None) => return Err(TlsError::file(path, error)),
    };
    // This parser accepts neither blank lines nor other PEM sections, so rebuild a clean document.
    let document =
        Document::from_pem(&[PEM_BEGIN, &lines.join("\n"), PEM_END].join("\n")).map(|(_, document)| document).ok();
    let encrypted = document.as_ref().and_then(|der| EncryptedPrivateKeyInfoRef::try_from(der.as_bytes()).ok());
    let encrypted = encrypted.filter(|key| key.encryption_algorithm.pbes2().is_some()).ok_or_else(|| {
        TlsError::file(path, format!("the key is corrupt, or its encryption is not supported; {CONVERSION_ADVICE}"))
    })?;
    let file = password_file.ok_or_else(|| TlsError::file(path, "the key is encrypted; set tls.key_password_file"))?;
    let bytes = Zeroizing::new(std::fs::read(file).map_err(|error| TlsError::file(file, error))?);
    let decoded = Zeroizing::new(longshore_input::decode_lossy(&bytes).into_owned());
    let key = password_candidates(&bytes, &decoded).into_iter().find_map(|password| encrypted.decrypt(password).ok());
    let wrong_password =
        || TlsError::file(path, format!("the password in {} does not decrypt the key", file.display()));
    Ok(PrivatePkcs8KeyDer::from(key.ok_or_else(wrong_password)?.as_bytes().to_vec()).into())
}

/// Returns the passwords to try: the first line exactly as OpenSSL's `file:` reads it, then variants without the byte
/// order mark and whitespace that an editor may have added.
fn password_candidates<'a>(bytes: &'a [u8], decoded: &'a str) -> Vec<&'a [u8]> {
    let exact = bytes.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let first_line = |text: &'a str| text.lines().next().unwrap_or_default().as_bytes();
    let mut candidates = vec![exact, first_line(decoded), first_line(longshore_input::trim(decoded))];
    candidates.dedup();
    candidates
}
