//! Removes tokens, and tracks which token has created which.
//!
//! A token's parent always exists: a removal hands its children to the grandparent. So the holder of a leaked token
//! cannot hide a token behind one that expires or is revoked, and a reused name inherits nothing.

use crate::auth::Auth;
use crate::auth::tokens::Token;
use crate::outcome::{Outcome, Reply};
use longshore_util::sort::DynSort as _;
use longshore_wire::{Code, Failure};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// How many expired or used-up tokens are retained, so that their holders learn why they are rejected, and an
/// interrupted join can resume.
const MAX_SPENT_TOKENS: usize = 100;

/// The origin of a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maker {
    /// The caller's name, as in the audit event.
    pub name: String,
    /// The token that made it. When that one is removed, its own parent takes its place.
    pub parent: Option<String>,
}

impl Token {
    pub(super) fn parent(&self) -> Option<&str> {
        self.maker.as_ref()?.parent.as_deref()
    }

    /// When the token was used up or expired; `None` while it is valid.
    pub(crate) fn spent_ms(&self, now_ms: u64) -> Option<u64> {
        match &self.join {
            Some(grant) if grant.used >= grant.uses => Some(grant.used_ms.unwrap_or(self.created_ms)),
            _ => self.expires_ms.filter(|expires| *expires <= now_ms),
        }
    }
}

impl Auth {
    /// The names of the tokens that this one has created, directly or through others. Makers come first.
    pub fn tokens_created_by(&self, name: &str) -> Vec<String> {
        let mut children = BTreeMap::<&str, Vec<String>>::new();
        for token in self.tokens() {
            if let Some(parent) = token.parent() {
                children.entry(parent).or_default().push(token.name.clone());
            }
        }
        let mut created = children.remove(name).unwrap_or_default();
        let mut visited = 0;
        while let Some(maker) = created.get(visited) {
            let next = children.remove(maker.as_str());
            created.extend(next.unwrap_or_default());
            visited += 1;
        }
        created
    }

    pub(crate) fn revoke_token(&mut self, name: &str) -> Outcome {
        if !self.tokens.contains_key(name) {
            return Err(Failure::new(
                Code::NotFound,
                format!("there is no token '{name}'; see `longshore token list`"),
            ));
        }
        self.remove_tokens(&[name.to_owned()]);
        Ok(Reply::Done)
    }

    pub(crate) fn revoke_token_tree(&mut self, name: &str) -> Outcome {
        self.remove_tokens(&self.tokens_created_by(name));
        self.revoke_token(name)
    }

    /// Removes all but the most recently spent tokens, except those named in `in_use`.
    pub(crate) fn prune_tokens(&mut self, now_ms: u64, in_use: &BTreeSet<&str>) {
        let unused = self.tokens().filter(|token| !in_use.contains(token.name.as_str()));
        let mut spent = Vec::from_iter(unused.filter_map(|token| Some((token.spent_ms(now_ms)?, &token.name))));
        if spent.len() <= MAX_SPENT_TOKENS {
            return;
        }
        spent.dyn_sort_by_key(|(spent_ms, _)| *spent_ms);
        spent.truncate(spent.len() - MAX_SPENT_TOKENS);
        let names = Vec::from_iter(spent.into_iter().map(|(_, name)| name.clone()));
        self.remove_tokens(&names);
    }

    fn remove_tokens(&mut self, names: &[String]) {
        let before = self.tokens.clone();
        for name in names {
            if let Some(token) = self.tokens.remove(name) {
                self.token_digests.remove(&(token.digest, name.clone()));
            }
        }
        let removed = BTreeSet::from_iter(names.iter().map(String::as_str));
        for token in before.values().filter(|token| !removed.contains(token.name.as_str())) {
            let mut parent = token.parent();
            while let Some(gone) = parent.filter(|name| removed.contains(name)) {
                parent = before.get(gone).and_then(|token| token.parent());
            }
            if parent != token.parent()
                && let Some(maker) = self.tokens.get_mut(&token.name).and_then(|it| Arc::make_mut(it).maker.as_mut())
            {
                maker.parent = parent.map(str::to_owned);
            }
        }
    }
}
