//! The one-time codes that this node has issued. They are only in its memory.

use crate::api::access::hash;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use longshore_wire::{Code, Digest, Failure, NodeId};
use std::sync::{Mutex, PoisonError};

/// Time to copy a link to another machine. After that, a terminal's scrollback is harmless.
const LIFETIME_MS: u64 = 10 * 60 * 1000;
/// Unused links of one caller; a further one replaces the oldest.
const PER_CALLER: usize = 16;
/// How much of the node's id a code starts with.
const ISSUER: usize = 4;

/// What a code is worth.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Grant {
    pub(super) who: String,
    pub(super) parent: Option<Digest>,
    pub(super) read_only: bool,
}

pub(super) struct Links {
    issuer: String,
    /// Oldest first.
    unused: Mutex<Vec<Unused>>,
}

struct Unused {
    digest: Digest,
    expires_ms: u64,
    grant: Grant,
}

impl Links {
    pub(super) fn new(me: NodeId) -> Self {
        let id = me.to_string();
        Self { issuer: id[id.len() - ISSUER..].to_owned(), unused: Mutex::default() }
    }

    /// A new code, and when it expires.
    pub(super) fn add(&self, grant: Grant, now_ms: u64) -> (String, u64) {
        // It ends with a letter, because terminals leave trailing punctuation out of a link.
        let code = format!("{}{}", self.issuer, BASE64_URL_SAFE_NO_PAD.encode(rand::random::<[u8; 16]>()));
        let mut unused = self.unused.lock().unwrap_or_else(PoisonError::into_inner);
        unused.retain(|link| link.expires_ms > now_ms);
        if let Some(oldest) = unused.iter().position(|link| link.grant.who == grant.who)
            && unused.iter().filter(|link| link.grant.who == grant.who).count() >= PER_CALLER
        {
            unused.remove(oldest);
        }
        unused.push(Unused { digest: hash(&code), expires_ms: now_ms + LIFETIME_MS, grant });
        (code, now_ms + LIFETIME_MS)
    }

    /// Uses a code up.
    pub(super) fn take(&self, code: &str, now_ms: u64) -> Result<Grant, Failure> {
        if !code.starts_with(&self.issuer) {
            let why = "this link is from another control node; open it at that node's address";
            return Err(Failure::new(Code::Unavailable, why));
        }
        let (digest, mut unused) = (hash(code), self.unused.lock().unwrap_or_else(PoisonError::into_inner));
        let found = unused.iter().position(|link| link.digest == digest && link.expires_ms > now_ms);
        let spent = || Failure::new(Code::Unauthenticated, "this link was already used, or has expired");
        Ok(unused.remove(found.ok_or_else(spent)?).grant)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(who: &str) -> Grant {
        Grant { who: who.to_owned(), parent: None, read_only: false }
    }

    #[test]
    fn a_code_works_once_in_time_and_on_its_own_node() {
        let [links, other] = [1, 2].map(|id| Links::new(ulid::Ulid::from(id as u128).into()));
        let (code, expires) = links.add(grant("a"), 0);
        assert_eq!(other.take(&code, 0).unwrap_err().code, Code::Unavailable);
        assert_eq!(links.take(&code, expires).unwrap_err().code, Code::Unauthenticated);
        assert_eq!(links.take(&code, expires - 1).unwrap(), grant("a"));
        assert_eq!(links.take(&code, expires - 1).unwrap_err().code, Code::Unauthenticated);
    }

    #[test]
    fn a_busy_caller_displaces_only_its_own_links() {
        let links = Links::new(ulid::Ulid::from(1_u128).into());
        let (quiet, _) = links.add(grant("quiet"), 0);
        let busy: Vec<_> = (0..100).map(|_| links.add(grant("busy"), 0).0).collect();
        assert_eq!(busy.iter().filter(|code| links.take(code, 0).is_ok()).count(), PER_CALLER);
        assert!(links.take(&quiet, 0).is_ok());
    }
}
