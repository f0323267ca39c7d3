//! Removes tokens, and tracks which token has created which.
//!
//! A token records the names of all its ancestors. So the holder of a leaked token cannot hide another one by revoking
//! those in between, or the leaked one itself.

use crate::auth::Auth;
use crate::auth::logins::{IdToken, Login};
use crate::auth::tokens::Token;
use crate::outcome::{Outcome, Reply};
use longshore_wire::{Code, Failure};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// How many expired or used-up tokens are retained, so that their holders learn why they are rejected, and an
/// interrupted join can resume.
const MAX_SPENT_TOKENS: usize = 100;

/// How many generations of tokens may descend from one: five years of a token that replaces itself every month.
pub(super) const MAX_ANCESTORS: usize = 64;

/// The origin of a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maker {
    /// The caller's name, as in the audit event.
    pub name: String,
    /// The names of the tokens that it descends from, ending with the one that made it. They may no longer exist.
    pub ancestors: Vec<String>,
    /// Set for the token of a login, from feature level 12.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id_token: Option<IdToken>,
}

impl Token {
    /// See [`Maker::ancestors`].
    pub fn ancestors(&self) -> &[String] {
        self.maker.as_ref().map_or(&[], |maker| &maker.ancestors)
    }

    /// The ancestors of what this token creates.
    pub fn lineage(&self) -> Vec<String> {
        self.ancestors().iter().chain([&self.name]).cloned().collect()
    }

    /// When the token was used up or expired; `None` while it is valid.
    pub fn spent_ms(&self, now_ms: u64) -> Option<u64> {
        match &self.join {
            Some(grant) if grant.used >= grant.uses => Some(grant.used_ms.unwrap_or(self.created_ms)),
            _ => self.expires_ms.filter(|expires| *expires <= now_ms),
        }
    }
}

impl Auth {
    /// The names of the tokens that one of this name has created, directly or through others.
    pub fn tokens_created_by(&self, name: &str) -> Vec<String> {
        let descends = self.descends_from(name);
        let descendants = self.tokens().filter(|token| descends(token.ancestors()));
        descendants.filter(|token| token.name != name).map(|token| token.name.clone()).collect()
    }

    /// Returns a test of whether a list of ancestors includes this token or account.
    pub(crate) fn descends_from(&self, name: &str) -> impl Fn(&[String]) -> bool {
        let named = self.tokens_named(name);
        move |ancestors| ancestors.iter().any(|it| it == name || Login::account(it) == name || named.contains(it))
    }

    /// The token of this name, or all logins of this account, also those under another address.
    fn tokens_named(&self, name: &str) -> Vec<String> {
        if self.tokens.contains_key(name) {
            return vec![name.to_owned()];
        }
        let logins = || self.tokens().filter(|token| token.is_from_provider());
        let subjects = Vec::from_iter(logins().filter(|it| Login::account(&it.name) == name).map(|it| &it.login));
        logins().filter(|token| subjects.contains(&&token.login)).map(|token| token.name.clone()).collect()
    }

    pub(crate) fn revoke_token(&mut self, name: &str) -> Outcome {
        let names = self.tokens_named(name);
        if names.is_empty() {
            return Err(Failure::new(
                Code::NotFound,
                format!("there is no token '{name}'; see `longshore token list`"),
            ));
        }
        self.revoked_id_tokens.extend(names.iter().filter_map(|name| self.tokens.get(name)?.id_token()));
        self.remove_tokens(&names);
        Ok(Reply::Done)
    }

    /// Revokes a token's descendants, and the token if it still exists.
    pub(crate) fn revoke_token_tree(&mut self, name: &str) -> Outcome {
        let created = self.tokens_created_by(name);
        self.remove_tokens(&created);
        if created.is_empty() || !self.tokens_named(name).is_empty() {
            self.revoke_token(name)
        } else {
            Ok(Reply::Done)
        }
    }

    /// Removes all but the most recently spent tokens, except those named in `in_use`.
    pub(crate) fn prune_tokens(&mut self, now_ms: u64, in_use: &BTreeSet<&str>) {
        // Logins expire every day, and must not push out the join token with which a machine is about to resume.
        for is_login in [false, true] {
            let unused =
                self.tokens().filter(|it| it.login.is_some() == is_login && !in_use.contains(it.name.as_str()));
            let unused = unused.filter(|it| !it.join.as_ref().is_some_and(|grant| self.outlives_expiry(grant)));
            let mut spent = Vec::from_iter(unused.filter_map(|token| Some((token.spent_ms(now_ms)?, &token.name))));
            spent.sort_by_key(|(spent_ms, _)| *spent_ms);
            spent.truncate(spent.len().saturating_sub(MAX_SPENT_TOKENS));
            let names = Vec::from_iter(spent.into_iter().map(|(_, name)| name.clone()));
            self.remove_tokens(&names);
        }
    }

    fn remove_tokens(&mut self, names: &[String]) {
        for name in names {
            if let Some(token) = self.tokens.remove(name) {
                self.token_digests.remove(&(token.digest, name.clone()));
            }
        }
    }
}
