//! Creates and prunes tokens, and tracks what they have made that a revocation does not end.

use crate::auth::tokens::Token;
use crate::command::Command;
use crate::machine::State;
use crate::outcome::{ApplyContext, Outcome};
use crate::webhooks::{Webhook, WebhookCommand};
use longshore_wire::level::{IDENTITY, REVOCATIONS};
use std::collections::BTreeSet;
use std::sync::Arc;

impl State {
    /// The credentials with a valid secret that this token or account has made, directly or through other tokens.
    pub fn credentials_created_by(&self, name: &str) -> Vec<String> {
        let descends = self.auth().descends_from(name);
        let created = self.auth().credentials().filter(|credential| {
            credential.made_by.iter().any(|(secret, lineage)| credential.accepts(*secret) && descends(lineage))
        });
        created.map(|credential| credential.name.clone()).collect()
    }

    /// The webhooks that this token or account has added, directly or through other tokens.
    pub fn webhooks_created_by(&self, name: &str) -> Vec<String> {
        let descends = self.auth().descends_from(name);
        self.webhooks.iter().filter(|webhook| descends(&webhook.made_by)).map(|webhook| webhook.name.clone()).collect()
    }

    /// Records the caller of a command that has made a credential's secret or a webhook.
    pub(super) fn record_maker(&mut self, who: Option<&String>, command: &Command) {
        let Some(token) = who.and_then(|who| self.auth().tokens.get(who)).cloned() else { return };
        match command {
            _ if self.level() < REVOCATIONS => {}
            Command::CreateCredential { verifier, .. } | Command::AddSecret { verifier } => {
                if let Some(credential) = self.auth_mut().credentials.get_mut(&verifier.credential).map(Arc::make_mut) {
                    let valid = Vec::from_iter(credential.valid_secrets().map(|secret| secret.number));
                    credential.made_by.retain(|secret, _| valid.contains(secret));
                    credential.made_by.extend(valid.last().map(|newest| (*newest, token.lineage())));
                }
            }
            Command::Webhook(WebhookCommand::Add(added)) => {
                if let Ok(webhook) = self.webhooks.find(&added.name).cloned() {
                    self.webhooks.insert(Webhook { made_by: token.lineage(), ..webhook });
                }
            }
            _ => {}
        }
    }

    pub(super) fn create_token(&mut self, ctx: ApplyContext, token: &Token) -> Outcome {
        if self.level() >= IDENTITY && !self.nodes().holds_deletions(ctx.now_ms) {
            // The queue takes a missing token for a revoked one, and an entry outlives its token's expiry.
            let in_use: BTreeSet<&str> = self.queue.entries().map(|entry| entry.request.who.as_str()).collect();
            self.flows.auth.prune_tokens(ctx.now_ms, &in_use);
        }
        self.auth_mut().create_token(ctx, token)
    }
}
