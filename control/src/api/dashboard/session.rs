//! A session token: a sealed reference to the token that made the link. Nothing is stored for it.

use crate::api::Context;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use longshore_state::{State, Token};
use longshore_transport::SessionKey;
use longshore_wire::{Code, Digest, Failure, decode, encode};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

const PREFIX: &str = "lsd_";

/// The content of a session token.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(in crate::api) struct Session {
    /// The token whose rights it has; `None` for the Unix socket.
    pub(super) parent: Option<Digest>,
    pub(in crate::api) read_only: bool,
    pub(in crate::api) expires_ms: u64,
}

impl Session {
    /// `None` if this is another kind of token.
    pub(in crate::api) fn open(context: &Context, token: &str) -> Option<Result<Self, Failure>> {
        let sealed = BASE64_URL_SAFE_NO_PAD.decode(token.strip_prefix(PREFIX)?).ok();
        let session = sealed.and_then(|sealed| decode(&key(context).open(&sealed)?).ok());
        Some(session.ok_or_else(|| ended("is not valid on this control node")))
    }

    pub(super) fn seal(&self, context: &Context) -> String {
        format!("{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(key(context).seal(&encode(self))))
    }

    /// Its parent token, as long as both are valid.
    pub(in crate::api) fn check<'a>(&self, state: &'a State, now_ms: u64) -> Result<Option<&'a Token>, Failure> {
        if self.expires_ms <= now_ms {
            return Err(ended("has expired"));
        }
        let Some(digest) = self.parent else { return Ok(None) };
        let is_valid = |token: &&Token| token.expires_ms.is_none_or(|expires| expires > now_ms);
        let parent = state.tokens().find(|token| token.digest == digest).filter(is_valid);
        parent.map(Some).ok_or_else(|| ended("has ended, because its token was revoked or has expired"))
    }
}

fn ended(why: &str) -> Failure {
    Failure::new(Code::Unauthenticated, format!("this dashboard session {why}"))
}

/// Control nodes with the same secret derive the same key. The secret is in no snapshot, so a backup cannot forge sessions; the
/// ticket key is random, so a session does not help to guess the secret.
fn key(context: &Context) -> SessionKey {
    let random = context.group.state().ticket_key().map_or(context.dashboard.own_key, |key| key.0);
    let hash = Sha256::new_with_prefix(b"longshore dashboard\0").chain_update(context.peers.keyring().fingerprint().0);
    SessionKey::new(hash.chain_update(random).finalize().into())
}
