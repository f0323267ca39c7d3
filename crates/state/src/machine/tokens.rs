//! Creates tokens, and prunes those that are of no more use.

use crate::auth::tokens::Token;
use crate::machine::State;
use crate::outcome::{ApplyContext, Outcome};
use longshore_wire::level::IDENTITY;
use std::collections::BTreeSet;

impl State {
    pub(super) fn create_token(&mut self, ctx: ApplyContext, token: &Token) -> Outcome {
        if self.level() >= IDENTITY {
            // The queue takes a missing token for a revoked one, and an entry outlives its token's expiry.
            let in_use: BTreeSet<&str> = self.queue.entries().map(|entry| entry.request.who.as_str()).collect();
            self.flows.auth.prune_tokens(ctx.now_ms, &in_use);
        }
        self.auth_mut().create_token(ctx, token)
    }
}
