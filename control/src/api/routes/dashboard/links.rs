//! One-time sign-in codes for the dashboard. They are stored only in the memory of the node that issued them.

use crate::api::middleware::access::hash_token;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use longshore_wire::{Code, Digest, Failure, NodeId};
use std::sync::{Mutex, PoisonError};

/// How long a code is valid: long enough to copy the link to another machine. After that, a link left in a terminal's
/// scrollback is harmless.
const CODE_LIFETIME_MS: u64 = 10 * 60 * 1000;
/// Maximum number of unused links per caller. An additional link replaces the oldest.
const MAX_LINKS_PER_CALLER: usize = 16;
/// Each code starts with this many characters from the end of the issuing node's id.
const ISSUER_PREFIX_LEN: usize = 4;

/// The access that a sign-in code grants.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Grant {
    /// The name of the caller that created the link.
    pub(super) caller: String,
    /// The hash of the token that created the link. `None` if it was created on the Unix socket.
    pub(super) parent: Option<Digest>,
    /// Whether the dashboard session that the code creates is limited to reads.
    pub(super) read_only: bool,
}

/// The sign-in links that this node has issued and that have not been used yet.
pub(super) struct SignInLinks {
    /// The end of this node's id, with which every code that it issues starts.
    issuer_prefix: String,
    /// The links that have not been used yet, oldest first.
    unused: Mutex<Vec<UnusedLink>>,
}

/// A sign-in link that has been issued and not redeemed yet.
struct UnusedLink {
    /// The hash of the sign-in code.
    digest: Digest,
    /// When the link expires, in Unix milliseconds.
    expires_ms: u64,
    grant: Grant,
}

impl SignInLinks {
    pub(super) fn new(node_id: NodeId) -> Self {
        let id = node_id.to_string();
        Self { issuer_prefix: id[id.len() - ISSUER_PREFIX_LEN..].to_owned(), unused: Mutex::default() }
    }

    /// Issues a code. Returns the code and its expiry time in Unix milliseconds.
    pub(super) fn issue(&self, grant: Grant, now_ms: u64) -> (String, u64) {
        // The base64 form of 16 bytes always ends with a letter. Terminals would cut trailing punctuation off a link.
        let code = format!("{}{}", self.issuer_prefix, BASE64_URL_SAFE_NO_PAD.encode(rand::random::<[u8; 16]>()));
        let mut unused = self.unused.lock().unwrap_or_else(PoisonError::into_inner);
        unused.retain(|link| link.expires_ms > now_ms);
        if let Some(oldest) = unused.iter().position(|link| link.grant.caller == grant.caller)
            && unused.iter().filter(|link| link.grant.caller == grant.caller).count() >= MAX_LINKS_PER_CALLER
        {
            unused.remove(oldest);
        }
        unused.push(UnusedLink { digest: hash_token(&code), expires_ms: now_ms + CODE_LIFETIME_MS, grant });
        (code, now_ms + CODE_LIFETIME_MS)
    }

    /// Consumes a code and returns its grant.
    pub(super) fn redeem(&self, code: &str, now_ms: u64) -> Result<Grant, Failure> {
        if !code.starts_with(&self.issuer_prefix) {
            let reason = "this sign-in link was issued by another control node; open it at that node's address";
            return Err(Failure::new(Code::Unavailable, reason));
        }
        let digest = hash_token(code);
        let mut unused = self.unused.lock().unwrap_or_else(PoisonError::into_inner);
        let found = unused.iter().position(|link| link.digest == digest && link.expires_ms > now_ms);
        let invalid_code = || Failure::new(Code::Unauthenticated, "this sign-in link was already used, or has expired");
        Ok(unused.remove(found.ok_or_else(invalid_code)?).grant)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a read-write grant for `caller`, without a parent token.
    fn grant(caller: &str) -> Grant {
        Grant { caller: caller.to_owned(), parent: None, read_only: false }
    }

    #[test]
    fn code_is_valid_once_before_expiry_on_the_issuing_node() {
        let [links, other] = [1, 2].map(|id| SignInLinks::new(ulid::Ulid::from(id as u128).into()));
        let (code, expires) = links.issue(grant("a"), 0);
        assert_eq!(other.redeem(&code, 0).unwrap_err().code, Code::Unavailable);
        assert_eq!(links.redeem(&code, expires).unwrap_err().code, Code::Unauthenticated);
        assert_eq!(links.redeem(&code, expires - 1).unwrap(), grant("a"));
        assert_eq!(links.redeem(&code, expires - 1).unwrap_err().code, Code::Unauthenticated);
    }

    #[test]
    fn caller_over_the_limit_evicts_only_its_own_links() {
        let links = SignInLinks::new(ulid::Ulid::from(1_u128).into());
        let (quiet, _) = links.issue(grant("quiet"), 0);
        let busy: Vec<_> = (0..100).map(|_| links.issue(grant("busy"), 0).0).collect();
        assert_eq!(busy.iter().filter(|code| links.redeem(code, 0).is_ok()).count(), MAX_LINKS_PER_CALLER);
        assert!(links.redeem(&quiet, 0).is_ok());
    }
}
