//! A provider's public keys, and their use by `jsonwebtoken`, which has no backend for ring of its own.

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::signature::{self, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, Header};
use ring::signature::{self as ring_signature, RsaPublicKeyComponents, UnparsedPublicKey};
use serde_json::Value;

static RING: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
    verifier_factory: |algorithm, key| Ok::<_, Error>(Box::new(RingVerifier(*algorithm, key.clone()))),
    key_utils: KeyUtils::new_unimplemented(),
};

/// A public key for signatures.
pub(super) struct Key {
    id: Option<String>,
    /// The key determines these, and never the token (RFC 8725, section 3.1).
    algorithms: Vec<Algorithm>,
    pub(super) decoding: DecodingKey,
}

impl Key {
    /// Parses a JSON Web Key. Returns `None` for any key that is not an asymmetric one for signatures.
    pub(super) fn parse(jwk: &Value) -> Option<Self> {
        use Algorithm::{ES256, ES384, EdDSA, PS256, PS384, PS512, RS256, RS384, RS512};
        // Fails only if it is installed already.
        let _ = RING.install_default();
        let field = |name: &str| jwk[name].as_str();
        if field("use").is_some_and(|purpose| purpose != "sig") {
            return None;
        }
        let (mut algorithms, decoding) = match (field("kty")?, field("crv")) {
            ("RSA", _) => (
                vec![RS256, RS384, RS512, PS256, PS384, PS512],
                DecodingKey::from_rsa_components(field("n")?.trim_end_matches('='), field("e")?.trim_end_matches('=')),
            ),
            ("EC", Some("P-256")) => (vec![ES256], DecodingKey::from_ec_components(field("x")?, field("y")?)),
            ("EC", Some("P-384")) => (vec![ES384], DecodingKey::from_ec_components(field("x")?, field("y")?)),
            ("OKP", Some("Ed25519")) => (vec![EdDSA], DecodingKey::from_ed_components(field("x")?)),
            _ => return None,
        };
        if let Some(name) = field("alg") {
            algorithms.retain(|algorithm| name.parse().is_ok_and(|named: Algorithm| named == *algorithm));
        }
        (!algorithms.is_empty()).then_some(Self {
            id: field("kid").map(str::to_owned),
            algorithms,
            decoding: decoding.ok()?,
        })
    }

    /// Whether a token with this header may have been signed with the key.
    pub(super) fn fits(&self, header: &Header) -> bool {
        self.algorithms.contains(&header.alg) && (header.kid.is_none() || header.kid == self.id)
    }
}

struct RingVerifier(Algorithm, DecodingKey);

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        let is_valid = match self.1.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                let key = RsaPublicKeyComponents { n: without_leading_zeros(n), e: without_leading_zeros(e) };
                rsa_parameters(self.0).is_some_and(|parameters| key.verify(parameters, message, signature).is_ok())
            }
            DecodingKeyKind::SecretOrDer(point) => curve_algorithm(self.0)
                .is_some_and(|algorithm| UnparsedPublicKey::new(algorithm, point).verify(message, signature).is_ok()),
        };
        if is_valid { Ok(()) } else { Err(signature::Error::new()) }
    }
}

/// Some providers publish a number with its sign byte, which ring rejects.
fn without_leading_zeros(number: &[u8]) -> &[u8] {
    &number[number.iter().take_while(|byte| **byte == 0).count()..]
}

fn rsa_parameters(algorithm: Algorithm) -> Option<&'static ring_signature::RsaParameters> {
    match algorithm {
        Algorithm::RS256 => Some(&ring_signature::RSA_PKCS1_2048_8192_SHA256),
        Algorithm::RS384 => Some(&ring_signature::RSA_PKCS1_2048_8192_SHA384),
        Algorithm::RS512 => Some(&ring_signature::RSA_PKCS1_2048_8192_SHA512),
        Algorithm::PS256 => Some(&ring_signature::RSA_PSS_2048_8192_SHA256),
        Algorithm::PS384 => Some(&ring_signature::RSA_PSS_2048_8192_SHA384),
        Algorithm::PS512 => Some(&ring_signature::RSA_PSS_2048_8192_SHA512),
        _ => None,
    }
}

fn curve_algorithm(algorithm: Algorithm) -> Option<&'static dyn ring_signature::VerificationAlgorithm> {
    match algorithm {
        Algorithm::ES256 => Some(&ring_signature::ECDSA_P256_SHA256_FIXED),
        Algorithm::ES384 => Some(&ring_signature::ECDSA_P384_SHA384_FIXED),
        Algorithm::EdDSA => Some(&ring_signature::ED25519),
        _ => None,
    }
}
