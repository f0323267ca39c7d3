//! Converts stored tokens, and what their revocation has cancelled, to the API's types.

use super::enums;
use crate::api::Context;
use crate::clock::now_ms;
use longshore_api::tokens::{self, CancelledEntry};
use longshore_state::queue::TargetState;
use longshore_state::{State, Token};

pub(crate) fn describe(state: &State, token: &Token) -> tokens::Token {
    let replaces = token.join.as_ref().and_then(|grant| grant.replaces);
    tokens::Token {
        name: token.name.clone(),
        scope: enums::scope(token.scope),
        selector: token.selector.clone(),
        replaces: replaces.map(|old| {
            state.auth().replaced_worker(old).map_or_else(|| state.nodes().node_name(old), |it| it.name.clone())
        }),
        hold: token.join.as_ref().is_some_and(|grant| grant.hold),
        created: token.created_ms,
        created_by: token.maker.as_ref().map(|maker| maker.name.clone()),
        expires: token.expires_ms,
        expired: token.expires_ms.is_some_and(|expires| expires <= now_ms()),
        uses: token.join.as_ref().map(|grant| grant.uses),
        used: token.join.as_ref().map(|grant| grant.used),
        labels: token.join.as_ref().map(|grant| grant.labels.to_string()).filter(|labels| !labels.is_empty()),
    }
}

/// Lists the entries of the queue that have lost their token since `before`.
pub(crate) async fn cancelled_entries(api: &Context, before: &State) -> Vec<CancelledEntry> {
    let after = api.read_after_write().await;
    let mut cancelled = Vec::new();
    for entry in before.queue().entries().filter(|entry| entry.finished_ms.is_none() && !entry.must_stop) {
        let request = &entry.request;
        if request.token.is_some_and(|digest| after.auth().token_by_digest(digest).is_none()) {
            cancelled.push(CancelledEntry {
                id: request.id.to_string(),
                name: format!("{:.256}", request.action.name()),
                keys: request.action.keys().into_iter().map(str::to_owned).collect(),
                waiting: entry.counts[TargetState::Waiting] as u64,
                started: entry.counts[TargetState::Started] as u64,
            });
        }
    }
    cancelled
}
