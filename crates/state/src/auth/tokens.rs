//! API tokens and join tokens. Only digests and verifiers are stored; tokens themselves never enter the log.

use crate::auth::Auth;
use crate::auth::credentials::{Credential, Holder, is_valid_name};
use crate::auth::hold::Hold;
use crate::auth::logins::Login;
use crate::auth::token_tree::{MAX_ANCESTORS, Maker};
use crate::nodes::selector::Selector;
use crate::nodes::settings::check_set_labels;
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::credential::Verifier;
use longshore_wire::level::{IDENTITY, LONG_LIFE, SAFE_DEFAULTS};
use longshore_wire::{Code, Digest, Failure, Labels, NodeId, Role};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

/// Maximum number of tokens: several for each of 10,000 sites.
pub const MAX_TOKENS: usize = 65_536;
/// Maximum number of tokens below feature level 10.
const MAX_TOKENS_BEFORE_IDENTITY: usize = 1_024;

/// The permission level of a token. From `Metrics` to `Admin`, each scope includes the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    /// Join a new machine as a worker. Grants no API access.
    Join,
    /// Connect to services and to the ports that workers allow. Only `Admin` includes this.
    Forward,
    /// Read metrics only.
    Metrics,
    /// Read everything except the cluster's secrets.
    Read,
    /// Modify keys, apps and flows, and send requests to workers.
    Operate,
    /// Everything else: nodes, credentials, tokens, the Raft group and full snapshots.
    Admin,
}

impl Scope {
    /// Whether a token with this scope may do what needs the scope `required`.
    pub fn includes(self, required: Self) -> bool {
        match required {
            Self::Forward => matches!(self, Self::Forward | Self::Admin),
            _ => self >= required,
        }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Join => "join",
            Self::Forward => "forward",
            Self::Metrics => "metrics",
            Self::Read => "read",
            Self::Operate => "operate",
            Self::Admin => "admin",
        })
    }
}

/// A token as the control nodes store it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// Identifies the caller in audit events.
    pub name: String,
    pub scope: Scope,
    /// SHA-256 of the token. Tokens have 256 random bits, so a slow hash is unnecessary.
    pub digest: Digest,
    /// Creation time in Unix milliseconds.
    pub created_ms: u64,
    /// Expiry time in Unix milliseconds, by the clock of the node that serves the request; `None` if it never expires.
    pub expires_ms: Option<u64>,
    /// Set only for tokens with the scope `join`.
    #[serde(default)]
    pub join: Option<JoinGrant>,
    /// Limits the token to the nodes that this [trusted selector](Selector::parse_trusted) matches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,
    /// Who created the token. Not recorded below feature level 10.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maker: Option<Maker>,
    /// The login that the token comes from, directly or through other tokens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub login: Option<Login>,
}

/// The additional fields of a join token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinGrant {
    /// Verifies the token in a handshake.
    pub verifier: Verifier,
    /// How many machines may join with the token.
    pub uses: u32,
    /// How many machines have joined so far.
    pub used: u32,
    /// When the last machine joined, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_ms: Option<u64>,
    /// Labels that the cluster sets on each worker that joins.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// The worker that the joining machine replaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<NodeId>,
    /// Whether the machines that join wait for `node admit`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hold: bool,
}

impl Auth {
    /// Iterates over all tokens in name order.
    pub fn tokens(&self) -> impl Iterator<Item = &Token> {
        self.tokens.values().map(Arc::as_ref)
    }

    /// Looks up a token by the SHA-256 of its secret. The time that this takes says nothing about any token's secret.
    pub fn token_by_digest(&self, digest: Digest) -> Option<&Token> {
        let (_, name) = self.token_digests.get_next(&(digest, String::new())).filter(|(found, _)| *found == digest)?;
        self.tokens.get(name).map(Arc::as_ref)
    }

    pub(crate) fn insert_token(&mut self, token: Token) {
        self.token_digests.insert((token.digest, token.name.clone()));
        self.tokens.insert(token.name.clone(), Arc::new(token));
    }

    pub(crate) fn create_token(&mut self, ctx: ApplyContext, token: &Token) -> Outcome {
        // A login's token is named after an email address.
        let name = if token.is_from_provider() {
            token.name.replace(['@', Login::SUFFIX_SEPARATOR], "_")
        } else {
            token.name.clone()
        };
        if !is_valid_name(&name) {
            return Err(Failure::new(
                Code::Invalid,
                "a token name must have 1 to 64 characters: letters, digits, '-', '_' or '.'",
            ));
        }
        if (token.scope == Scope::Join) != token.join.as_ref().is_some_and(|grant| grant.uses > 0) {
            return Err(Failure::new(
                Code::Invalid,
                "a join token must have a number of uses, and other tokens must not have one",
            ));
        }
        if let Some(grant) = &token.join {
            check_set_labels(&grant.labels)?;
            if let Some(old) = grant.replaces {
                if grant.uses != 1 {
                    return Err(Failure::new(Code::Invalid, "a token that replaces a worker has exactly one use"));
                }
                if grant.hold {
                    let message = "a token cannot both hold and replace; use `longshore node admit --replaces`";
                    return Err(Failure::new(Code::Invalid, message));
                }
                self.check_replaceable(old, &grant.labels)?;
            }
        }
        if let Some(selector) = &token.selector {
            Selector::parse_trusted(selector)?;
            if matches!(token.scope, Scope::Join | Scope::Metrics) {
                return Err(Failure::new(
                    Code::Invalid,
                    "a selector is only allowed for tokens with the scope read, operate, admin or forward",
                ));
            }
        }
        if self.tokens.contains_key(&token.name) {
            let message = format!("token '{}' already exists; revoke it first, or choose another name", token.name);
            return Err(Failure::new(Code::Conflict, message));
        }
        if token.ancestors().last().is_some_and(|parent| !self.tokens.contains_key(parent)) {
            return Err(Failure::new(Code::Unauthenticated, "the token was revoked"));
        }
        if token.ancestors().len() > MAX_ANCESTORS {
            let message = format!(
                "the caller's token descends from {MAX_ANCESTORS} others, which is the limit; use an older token, or a control node's socket"
            );
            return Err(Failure::new(Code::TooLarge, message));
        }
        let limit = if self.nodes.level() >= IDENTITY { MAX_TOKENS } else { MAX_TOKENS_BEFORE_IDENTITY };
        if self.tokens.len() >= limit {
            let message =
                format!("cannot create the token: the limit of {limit} tokens is reached; revoke unused ones");
            return Err(Failure::new(Code::Conflict, message));
        }
        self.check_id_token(ctx.now_ms, token)?;
        self.make_room_for_login(ctx.now_ms, token)?;
        self.insert_token(Token { created_ms: ctx.now_ms, ..token.clone() });
        Ok(Reply::Done)
    }
}

impl Auth {
    /// Looks up a join token by name.
    pub fn join_token(&self, name: &str) -> Option<&JoinGrant> {
        self.tokens.get(name)?.join.as_ref()
    }

    /// Whether machines can still use an expired token. An image stays on the shelf for years, and its token admits nobody.
    pub fn outlives_expiry(&self, grant: &JoinGrant) -> bool {
        grant.hold && grant.used < grant.uses && self.nodes.level() >= LONG_LIFE
    }

    /// Creates a worker credential for a machine with a join token. A retry does not consume another use.
    pub(crate) fn join(
        &mut self,
        ctx: ApplyContext,
        token: &str,
        (name, labels): (&str, Option<&Labels>),
        verifier: &Verifier,
    ) -> Outcome {
        let fixes_identity = self.nodes.level() >= SAFE_DEFAULTS;
        let reject = |reason: &str| {
            let hold = if self.join_token(token).is_some_and(|grant| grant.hold) { " --hold" } else { "" };
            let advice = format!("request a new one (`longshore token create NAME --scope join{hold}`)");
            Err(Failure::new(Code::Forbidden, format!("the join token '{token}' {reason}; {advice}")))
        };
        let stored = self.tokens.get(token).and_then(|stored| Some((stored.expires_ms, stored.join.as_ref()?)));
        let Some((expires_ms, grant)) = stored else { return reject("was revoked") };
        if let Some(credential) = self.credential(&verifier.credential) {
            if credential.secrets.iter().any(|secret| secret.verifier == *verifier) {
                return Ok(Reply::Done);
            }
            let message =
                format!("credential '{}' already exists or was revoked; choose another name", credential.name);
            return Err(Failure::new(Code::Conflict, message));
        }
        if expires_ms.is_some_and(|expires| expires <= ctx.now_ms) && !self.outlives_expiry(grant) {
            return reject("has expired");
        }
        if grant.used >= grant.uses {
            return reject("has no uses left");
        }
        if verifier.role != Role::Worker || !is_valid_name(name) {
            return Err(Failure::new(
                Code::Invalid,
                "only a worker can join with a token, and its name must have 1 to 64 characters: letters, digits, '-', '_' or '.'",
            ));
        }
        let replaces = grant.replaces;
        if let Some(old) = replaces {
            let old_name = self.check_replaceable(old, &grant.labels)?;
            if name != old_name {
                let message = format!("the join token '{token}' replaces '{old_name}'; join with `--name {old_name}`");
                return Err(Failure::new(Code::Invalid, message));
            }
        } else if (fixes_identity || self.nodes.is_strict()) && !grant.hold {
            self.check_name_is_free(name, &verifier.credential)?;
        }
        let reply = self.create_credential(ctx, verifier, Some(&Holder::Awaited(name.to_owned())))?;
        if let Some(old) = replaces {
            self.begin_replacement(old, &verifier.credential, ctx.now_ms);
        }
        if let Some(grant) = self.tokens.get_mut(token).and_then(|token| Arc::make_mut(token).join.as_mut()) {
            grant.used += 1;
            if self.nodes.level() >= IDENTITY {
                grant.used_ms = Some(ctx.now_ms);
            }
            if let Some(credential) = self.credentials.get_mut(&verifier.credential).map(Arc::make_mut) {
                credential.labels = grant.labels.clone();
                credential.hold = grant.hold.then_some(Hold::Held);
                credential.configured_labels = labels.cloned();
                if grant.hold && fixes_identity {
                    // Anyone may have this token, so only an operator gives its machines labels.
                    credential.configured_labels = Some(Labels::default());
                    credential.image_name = Some(name.to_owned());
                }
            }
        }
        Ok(reply)
    }

    /// Moves the credential's labels to a worker that has registered. This happens only once, so that a later
    /// registration cannot undo a `node label`.
    pub(crate) fn set_join_labels(&mut self, node: NodeId, credential: &str) {
        let has_pending_labels =
            |entry: &Credential| !entry.labels.is_empty() && entry.holder == Some(Holder::Node(node));
        if self.credential(credential).is_some_and(has_pending_labels)
            && let Some(credential) = self.credentials.get_mut(credential)
            && let Ok(worker) = self.nodes.worker_mut(node)
        {
            worker.set_labels = Arc::new(std::mem::take(&mut Arc::make_mut(credential).labels));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, Proposal};
    use crate::{State, snapshot};
    use longshore_wire::{ClusterId, RequestId};

    /// Applies one command as the log entry at `index`, and returns its outcome.
    fn apply(state: &mut State, index: u64, command: Command) -> Outcome {
        let proposal = Proposal { request_id: RequestId::from_u128(u128::from(index)), since: 0, now_ms: 7, command };
        state.apply(index, &[proposal]).remove(0)
    }

    /// Builds a token with the scope `operate` and this name.
    fn token(name: &str) -> Token {
        let scope = Scope::Operate;
        let digest = Digest([7; 32]);
        Token {
            name: name.to_owned(),
            scope,
            digest,
            created_ms: 0,
            expires_ms: Some(9),
            join: None,
            selector: None,
            maker: None,
            login: None,
        }
    }

    #[test]
    fn limited_tokens_require_feature_level_and_other_tokens_keep_their_encoding() {
        let site = Token { selector: Some("site=a".to_owned()), ..token("a") };
        for limited in [site.clone(), Token { scope: Scope::Metrics, ..token("m") }] {
            assert_eq!(Command::CreateToken(limited).level(), longshore_wire::level::SITE_TOKENS);
        }
        assert!(!serde_json::to_string(&token("ci")).unwrap().contains("selector"));
        assert_eq!(longshore_wire::decode::<Token>(&longshore_wire::encode(&site)).unwrap(), site);
    }

    #[test]
    fn the_forward_scope_needs_its_level_and_is_included_only_in_admin() {
        let forward = Token { scope: Scope::Forward, ..token("f") };
        for token in [Token { selector: Some("site=a".to_owned()), ..forward.clone() }, forward] {
            assert_eq!(Command::CreateToken(token).level(), longshore_wire::level::SAFE_CHANGES);
        }
        for other in [Scope::Metrics, Scope::Read, Scope::Operate, Scope::Admin] {
            assert!(!Scope::Forward.includes(other), "{other}");
            assert_eq!(other.includes(Scope::Forward), other == Scope::Admin, "{other}");
        }
    }

    #[test]
    fn tokens_are_unique_survive_snapshots_and_can_be_revoked() {
        let mut state = State::default();
        let init = Command::InitCluster { cluster_id: ClusterId::default(), name: "c".into(), verifiers: vec![] };
        apply(&mut state, 1, init).unwrap();
        apply(&mut state, 2, Command::CreateToken(token("ci"))).unwrap();
        assert_eq!(apply(&mut state, 3, Command::CreateToken(token("ci"))).unwrap_err().code, Code::Conflict);
        assert_eq!(apply(&mut state, 4, Command::CreateToken(token("c i"))).unwrap_err().code, Code::Invalid);
        let mut bytes = Vec::new();
        snapshot::write(&state, b"", &mut bytes).unwrap();
        let (mut restored, _) = snapshot::read(&mut bytes.as_slice()).unwrap();
        assert_eq!(restored.auth().tokens().cloned().collect::<Vec<_>>(), [Token { created_ms: 7, ..token("ci") }]);
        apply(&mut restored, 5, Command::RevokeToken { name: "ci".into() }).unwrap();
        assert_eq!(restored.auth().tokens().count(), 0);
        let second_revoke = apply(&mut restored, 6, Command::RevokeToken { name: "ci".into() });
        assert_eq!(second_revoke.unwrap_err().code, Code::NotFound);
    }
}
