//! The key with which a cluster proves itself to a joining machine.
//!
//! Everyone who has a join token can complete the handshake as its server. So the token pins the public half of this
//! key, and the cluster signs the session with the other half. A signature is worthless in another session.

use super::SessionKey;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};

const SEED_PURPOSE: &str = "longshore cluster key\0";
const PROOF_PURPOSE: &str = "longshore join proof\0";

/// A cluster's Ed25519 key pair.
#[derive(Debug)]
pub struct ClusterKey(Ed25519KeyPair);

impl ClusterKey {
    /// Derives the pair from a key that all control nodes have, and nobody else.
    pub fn derive(shared: &SessionKey) -> Self {
        let pair = Ed25519KeyPair::from_seed_unchecked(shared.derive(SEED_PURPOSE).as_slice());
        Self(pair.expect("any 32 bytes are a valid seed"))
    }

    /// The public key, as it appears in a join token.
    pub fn pin(&self) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(self.0.public_key())
    }

    /// Signs the session that has this key.
    pub fn prove(&self, session: &SessionKey) -> Vec<u8> {
        self.0.sign(session.derive(PROOF_PURPOSE).as_slice()).as_ref().to_vec()
    }

    /// Whether `proof` is the signature of this session by the key with this pin.
    pub fn is_proof(pin: &str, session: &SessionKey, proof: &[u8]) -> bool {
        let message = session.derive(PROOF_PURPOSE);
        let verifies = |key| UnparsedPublicKey::new(&ED25519, key).verify(message.as_slice(), proof).is_ok();
        BASE64_URL_SAFE_NO_PAD.decode(pin).is_ok_and(verifies)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_holds_only_for_its_cluster_and_its_session() {
        let [shared, other_shared, session, other_session] = [1, 2, 3, 4].map(|byte| SessionKey::new([byte; 32]));
        let pin = ClusterKey::derive(&shared).pin();
        let proof = ClusterKey::derive(&shared).prove(&session);
        assert!(ClusterKey::is_proof(&pin, &session, &proof));
        assert!(!ClusterKey::is_proof(&pin, &other_session, &proof));
        assert!(!ClusterKey::is_proof(&pin, &session, &ClusterKey::derive(&other_shared).prove(&session)));
        assert!(!ClusterKey::is_proof(&pin[1..], &session, &proof) && !ClusterKey::is_proof(&pin, &session, &[]));
    }
}
