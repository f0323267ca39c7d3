//! A key known only to the two ends of a session. It encrypts sensitive payloads, even on an unencrypted link.

use chacha20poly1305::aead::Aead as _;
use chacha20poly1305::{ChaCha20Poly1305, Key, KeyInit as _, Nonce};
use sha2::{Digest as _, Sha256};
use std::fmt;
use zeroize::Zeroizing;

/// Length of a nonce, in bytes (RFC 8439).
const NONCE_LEN: usize = 12;

/// The symmetric key of one session, which both sides derive during the handshake.
#[derive(Clone)]
pub struct SessionKey(Zeroizing<[u8; 32]>);

impl SessionKey {
    pub fn new(key: [u8; 32]) -> Self {
        Self(Zeroizing::new(key))
    }

    /// Encrypts a message for the peer with ChaCha20-Poly1305 (RFC 8439). The output starts with the random nonce.
    pub fn seal(&self, plaintext: &[u8]) -> Vec<u8> {
        let nonce: [u8; NONCE_LEN] = rand::random();
        let sealed = self
            .cipher()
            .encrypt(&Nonce::from(nonce), plaintext)
            .expect("encryption fails only for messages above 256 GiB");
        [nonce.as_slice(), &sealed].concat()
    }

    /// Decrypts a message from the peer. Returns `None` if it was sealed with another key or has been modified.
    pub fn open(&self, sealed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let (nonce, sealed) = sealed.split_first_chunk::<NONCE_LEN>()?;
        self.cipher().decrypt(&Nonce::from(*nonce), sealed).ok().map(Zeroizing::new)
    }

    /// Derives a value for one purpose, which reveals nothing about the key.
    pub(super) fn derive(&self, purpose: &str) -> Zeroizing<[u8; 32]> {
        Zeroizing::new(Sha256::new_with_prefix(purpose).chain_update(self.0.as_slice()).finalize().into())
    }

    fn cipher(&self) -> ChaCha20Poly1305 {
        ChaCha20Poly1305::new(&Key::from(*self.0))
    }
}

impl fmt::Debug for SessionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SessionKey(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sealed_message_opens_only_with_the_same_key() {
        let key = SessionKey::new([1; 32]);
        let sealed = key.seal(b"plain");
        assert_eq!(key.open(&sealed).unwrap().as_slice(), b"plain");
        assert_ne!(key.seal(b"plain"), sealed, "each message has a fresh nonce");
        assert!(SessionKey::new([2; 32]).open(&sealed).is_none());
        let mut tampered = sealed.clone();
        *tampered.last_mut().unwrap() ^= 1;
        assert!(key.open(&tampered).is_none() && key.open(&sealed[..5]).is_none());
    }
}
