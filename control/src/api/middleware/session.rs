//! Dashboard session tokens. Each is an encrypted reference to the API token that created the sign-in link, so the
//! server stores nothing per session.

use crate::api::Context;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use longshore_state::{State, Token};
use longshore_transport::SessionKey;
use longshore_wire::{Code, Digest, Failure, decode, encode};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

const SESSION_TOKEN_PREFIX: &str = "lsd_";

/// The content of a session token.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Session {
    /// The hash of the token whose permissions the session inherits. `None` if it was created on the Unix socket.
    pub(crate) parent: Option<Digest>,
    /// Whether the session is limited to reads.
    pub(crate) read_only: bool,
    /// When the session expires, in Unix milliseconds.
    pub(crate) expires_ms: u64,
}

impl Session {
    /// Decrypts a session token. Returns `None` if `token` is not a dashboard session token.
    pub(crate) fn open(context: &Context, token: &str) -> Option<Result<Self, Failure>> {
        let sealed = BASE64_URL_SAFE_NO_PAD.decode(token.strip_prefix(SESSION_TOKEN_PREFIX)?).ok();
        let session = sealed.and_then(|sealed| decode(&sealing_key(context).open(&sealed)?).ok());
        Some(session.ok_or_else(|| invalid_session("is not valid on this control node")))
    }

    /// Encrypts this session into a bearer token.
    pub(crate) fn seal(&self, context: &Context) -> String {
        format!("{SESSION_TOKEN_PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(sealing_key(context).seal(&encode(self))))
    }

    /// Checks that the session and its parent token are still valid. Returns the parent token, if there is one.
    pub(crate) fn validate<'a>(&self, state: &'a State, now_ms: u64) -> Result<Option<&'a Token>, Failure> {
        if self.expires_ms <= now_ms {
            return Err(invalid_session("has expired"));
        }
        let Some(digest) = self.parent else { return Ok(None) };
        let is_valid = |token: &&Token| token.expires_ms.is_none_or(|expires| expires > now_ms);
        let parent = state.auth().token_by_digest(digest).filter(is_valid);
        parent
            .map(Some)
            .ok_or_else(|| invalid_session("is no longer valid, because its token was revoked or has expired"))
    }
}

/// Builds an `Unauthenticated` error. `reason` completes the message "this dashboard session …".
fn invalid_session(reason: &str) -> Failure {
    Failure::new(Code::Unauthenticated, format!("this dashboard session {reason}"))
}

/// Derives the key that seals sessions. Control nodes with the same secret derive the same key.
///
/// The secret is never in a snapshot, so a backup is not enough to forge sessions. The ticket key is random, so a
/// session token does not help an attacker to guess the secret.
fn sealing_key(context: &Context) -> SessionKey {
    let random = context.group.state().auth().ticket_key().map_or(context.dashboard.fallback_key, |key| key.0);
    let hash = Sha256::new_with_prefix(b"longshore dashboard\0").chain_update(context.peers.keyring().fingerprint().0);
    SessionKey::new(hash.chain_update(random).finalize().into())
}
