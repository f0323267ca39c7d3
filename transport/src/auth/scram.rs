//! The cryptography of SCRAM-SHA-256 (RFC 5802 §3, RFC 7677). The proofs cover Longshore's own handshake transcript.

use super::session_key::SessionKey;
use hmac::{Hmac, KeyInit as _, Mac as _};
use longshore_wire::credential::Verifier;
use pbkdf2::{Algorithm, Params, pbkdf2_hmac_with_params};
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;
use zeroize::Zeroizing;

/// Length of every key and proof, in bytes.
const KEY_LEN: usize = 32;
/// Prefix of every transcript, which prevents reuse of a proof in another protocol.
const DOMAIN_SEPARATOR: &[u8] = b"longshore-v1";

fn hmac(key: &[u8], data: &[u8]) -> [u8; KEY_LEN] {
    let mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts keys of any length");
    mac.chain_update(data).finalize().into_bytes().into()
}

fn xor(a: &[u8; KEY_LEN], b: &[u8; KEY_LEN]) -> Zeroizing<[u8; KEY_LEN]> {
    let mut bytes = Zeroizing::new(*a);
    for (byte, other) in bytes.iter_mut().zip(b) {
        *byte ^= other;
    }
    bytes
}

/// The SCRAM keys derived from a secret, a salt and an iteration count.
pub(crate) struct Keys {
    /// The SCRAM ClientKey.
    client: Zeroizing<[u8; KEY_LEN]>,
    /// The SCRAM StoredKey, which is the SHA-256 of the client key.
    pub(super) stored: Zeroizing<[u8; KEY_LEN]>,
    /// The SCRAM ServerKey.
    pub(super) server: Zeroizing<[u8; KEY_LEN]>,
}

impl Keys {
    /// Derives the keys with PBKDF2. Blocks: 600,000 iterations take 0.1 to 0.6 s on a server.
    pub(super) fn derive(secret: &[u8], salt: &[u8], iterations: u32) -> Self {
        let mut salted = Zeroizing::new([0; KEY_LEN]);
        let rounds = Params::new(iterations).expect("callers enforce MIN_ITERATIONS");
        // This function is compiled in the `pbkdf2` crate, which is optimized in debug builds too. The generic variants
        // would be compiled here, unoptimized.
        pbkdf2_hmac_with_params(secret, salt, Algorithm::Pbkdf2Sha256, rounds, salted.as_mut_slice());
        Self::from_salted(&salted)
    }

    /// Derives the keys from the output of PBKDF2, or from a random key, which needs no stretching.
    pub(crate) fn from_salted(salted: &[u8; KEY_LEN]) -> Self {
        let client = Zeroizing::new(hmac(salted, b"Client Key"));
        let stored = Zeroizing::new(Sha256::digest(client.as_slice()).into());
        Self { stored, client, server: Zeroizing::new(hmac(salted, b"Server Key")) }
    }

    /// Computes the proof that the client has the secret.
    pub(crate) fn client_proof(&self, transcript: &Transcript<'_>) -> [u8; KEY_LEN] {
        *xor(&self.client, &hmac(&*self.stored, &transcript.signing_input(Label::Client)))
    }

    /// Whether `proof` is the client's proof for the same secret.
    pub(crate) fn verify_client_proof(&self, transcript: &Transcript<'_>, proof: &[u8; KEY_LEN]) -> bool {
        self.client_proof(transcript).ct_eq(proof).into()
    }

    /// Computes the server's proof, on a server that has the secret itself.
    pub(crate) fn server_proof(&self, transcript: &Transcript<'_>) -> [u8; KEY_LEN] {
        hmac(&*self.server, &transcript.signing_input(Label::Server))
    }

    /// Whether `proof` was computed from this secret's verifier.
    pub(crate) fn verify_server_proof(&self, transcript: &Transcript<'_>, proof: &[u8; KEY_LEN]) -> bool {
        self.server_proof(transcript).ct_eq(proof).into()
    }

    /// Derives the key of the session that follows the handshake.
    pub(crate) fn session_key(&self, transcript: &Transcript<'_>) -> SessionKey {
        session_key(&*self.server, transcript)
    }
}

/// Whether `proof` was computed from the secret that `verifier` belongs to.
pub(crate) fn verify_client_proof(verifier: &Verifier, transcript: &Transcript<'_>, proof: &[u8; KEY_LEN]) -> bool {
    let client = xor(proof, &hmac(&verifier.stored_key, &transcript.signing_input(Label::Client)));
    Sha256::digest(client.as_slice()).as_slice().ct_eq(&verifier.stored_key).into()
}

/// Computes the proof that the server has the verifier.
pub(crate) fn server_proof(verifier: &Verifier, transcript: &Transcript<'_>) -> [u8; KEY_LEN] {
    hmac(&verifier.server_key, &transcript.signing_input(Label::Server))
}

/// Derives the session key. Both sides know the server key and the transcript, and the server key is never sent.
pub(crate) fn session_key(server_key: &[u8], transcript: &Transcript<'_>) -> SessionKey {
    SessionKey::new(hmac(server_key, &transcript.signing_input(Label::SessionKey)))
}

/// The purpose for which the transcript is signed. Distinct labels prevent a proof from being reflected to its sender.
#[derive(Clone, Copy)]
enum Label {
    /// The transcript is signed for the client's proof.
    Client,
    /// The transcript is signed for the server's proof.
    Server,
    /// The transcript is signed to derive the session key.
    SessionKey,
}

/// The handshake data that both sides must agree on.
#[derive(Clone, Copy)]
pub(crate) struct Transcript<'a> {
    /// The body of the hello, exactly as sent.
    pub(crate) hello: &'a [u8],
    /// The body of the challenge, exactly as sent.
    pub(crate) challenge: &'a [u8],
    /// The TLS exporter of this connection, if the proofs are bound to it.
    pub(crate) exporter: Option<[u8; 32]>,
}

impl Transcript<'_> {
    /// Returns the bytes to sign. Each part is length-prefixed, so different transcripts never encode identically.
    fn signing_input(&self, label: Label) -> Vec<u8> {
        let label: &[u8] = match label {
            Label::Client => b"client proof",
            Label::Server => b"server proof",
            Label::SessionKey => b"session key",
        };
        let exporter = self.exporter.as_ref().map_or(&[][..], <[u8; 32]>::as_slice);
        let mut bytes = Vec::new();
        for part in [DOMAIN_SEPARATOR, label, self.hello, self.challenge, exporter] {
            let length = u32::try_from(part.len()).expect("handshake messages are limited to a few KiB");
            bytes.extend_from_slice(&length.to_be_bytes());
            bytes.extend_from_slice(part);
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::{Secret, make_verifier_with_salt};
    use longshore_wire::Role;

    /// The example of RFC 7677 §3: user "user", password "pencil".
    #[test]
    fn keys_match_the_example_of_rfc_7677() {
        let salt = [0x5b, 0x6d, 0x99, 0x68, 0x9d, 0x12, 0x35, 0x8e, 0xec, 0xa0, 0x4b, 0x14, 0x12, 0x36, 0xfa, 0x81];
        let keys = Keys::derive(b"pencil", &salt, 4096);
        let auth = b"n=user,r=rOprNGfwEbeRWgbNEkqO,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,\
            s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096,c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let proof = xor(&keys.client, &hmac(&*keys.stored, auth));
        // p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ= and v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=
        assert_eq!(hex(&*proof), "747cdb65aa56224e2352137e52d7bdcad6a0f738df30782caa69a2cfb0277554");
        assert_eq!(hex(&hmac(&*keys.server, auth)), "eabae24d1062db75a9451ff0b6ea7e98c8546549ff741e672d3251b2397de46e");
    }

    #[test]
    fn a_proof_is_valid_for_its_own_transcript_and_direction_only() {
        let (secret, salt) = (b"a secret of enough bytes", b"salt");
        let keys = Keys::derive(secret, salt, 4096);
        let verifier =
            make_verifier_with_salt(&Secret::from_bytes(secret).unwrap(), "worker", Role::Worker, salt.to_vec(), 4096);
        let transcript = Transcript { hello: b"hello", challenge: b"challenge", exporter: None };
        let (client, server) = (keys.client_proof(&transcript), server_proof(&verifier, &transcript));
        assert!(verify_client_proof(&verifier, &transcript, &client) && keys.verify_server_proof(&transcript, &server));
        assert!(
            !keys.verify_server_proof(&transcript, &client) && !verify_client_proof(&verifier, &transcript, &server)
        );
        let sealed = keys.session_key(&transcript).seal(b"plain");
        assert!(session_key(&verifier.server_key, &transcript).open(&sealed).is_some());
        for other in [
            Transcript { hello: b"hell", challenge: b"ochallenge", exporter: None },
            Transcript { exporter: Some([1; 32]), ..transcript },
            Transcript { challenge: b"challenge2", ..transcript },
        ] {
            assert!(!verify_client_proof(&verifier, &other, &client) && !keys.verify_server_proof(&other, &server));
        }
    }
}
