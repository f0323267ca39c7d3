//! `/v1/webhooks`. The API never returns a webhook's URL, and returns its signing key only once.

use crate::api::{Api, Routes};
use crate::webhooks::{Message, matches_kinds, parse_url, post};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use longshore_api::ReadQuery;
use longshore_api::webhooks::{self, NewWebhook, WebhookAdded, WebhookRemoved, WebhookTested};
use longshore_http::{Input, Problem};
use longshore_state::{
    Command, HEARTBEAT_KIND, NewEvent, State, StoredTarget, Webhook, WebhookCommand, WebhookProgress, WebhookTarget,
};
use longshore_wire::{Code, Failure, encode};

/// Maximum number of kind patterns per webhook. Every event is compared with each of them.
const MAX_KINDS: usize = 64;
/// Maximum size of a webhook definition, which every snapshot then contains.
const MAX_BODY_BYTES: usize = 16 * 1024;

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .add(webhooks::LIST, list)
        .add_limited(webhooks::ADD, MAX_BODY_BYTES, add)
        .add(webhooks::TEST, test)
        .add(webhooks::REMOVE, remove)
}

async fn list(api: Api, input: Input<0, ReadQuery>) -> Result<Vec<webhooks::Webhook>, Problem> {
    let state = api.read(input.query.consistency).await?;
    // Count on a blocking thread: the backlog of an unreachable receiver may be the whole event history.
    let described = longshore_spawn::spawn_blocking(move || describe_all(&state)).await;
    Ok(described.map_err(|error| Failure::new(Code::Internal, error.to_string()))?)
}

/// Adds a webhook, and returns its newly generated signing key.
async fn add(api: Api, input: Input<0, (), NewWebhook>) -> Result<WebhookAdded, Problem> {
    let NewWebhook { name, url, kinds } = input.body;
    parse_url(&url)?;
    if kinds.len() > MAX_KINDS {
        return Err(Problem::invalid(format!(
            "kinds: at most {MAX_KINDS} are allowed; use a prefix such as `node` to match several kinds"
        )));
    }
    if !kinds.iter().any(|kind| kind == HEARTBEAT_KIND) {
        kinds.iter().try_for_each(|kind| longshore_state::check_kind(kind)).map_err(Problem::invalid)?;
    } else if kinds.len() > 1 {
        return Err(Problem::invalid("kinds: `heartbeat` needs a webhook of its own; add another one for the events"));
    }
    let target = WebhookTarget { url, key: rand::random() };
    let secret = format!("whsec_{}", BASE64_STANDARD.encode(target.key));
    let added = WebhookAdded { name: name.clone(), kinds: kinds.clone(), secret };
    api.group.read_index().await?;
    let target = if api.secret_keys.check_level().is_ok() {
        StoredTarget::Sealed(api.secret_keys.seal(&encode(&target)).await?)
    } else {
        StoredTarget::Plain(target)
    };
    let webhook = Webhook {
        name,
        id: rand::random(),
        target,
        kinds,
        created_ms: 0,
        made_by: Vec::new(),
        progress: WebhookProgress::default(),
    };
    api.group.propose_one(Command::Webhook(WebhookCommand::Add(Box::new(webhook)))).await?;
    Ok(added)
}

/// Posts a test message to a webhook, and reports whether it was accepted. If so, a stopped webhook resumes.
async fn test(api: Api, Input { path: [name], .. }: Input<1>) -> Result<WebhookTested, Problem> {
    let Webhook { id, target, progress, .. } = api.read_best_effort().await.webhooks().find(&name)?.clone();
    let (status, error) =
        match post(&api.dialer.dial_options, &api.secret_keys, &target, &Message::test(&api.cluster_name, &name)).await
        {
            Ok(status) => (Some(status), None),
            Err(failure) => (failure.status, Some(failure.reason)),
        };
    let event = NewEvent::action("webhook.tested", format!("tested webhook {name}"));
    api.group.record_action(event.with("webhook", &name).with("delivered", error.is_none()));
    if error.is_none() && progress.stopped_ms.is_some() {
        api.group.propose_one(Command::Webhook(WebhookCommand::Progress { id, progress: progress.resumed() })).await?;
    }
    Ok(WebhookTested { name, delivered: error.is_none(), status: status.map(u16::from), error })
}

async fn remove(api: Api, Input { path: [name], .. }: Input<1>) -> Result<WebhookRemoved, Problem> {
    api.group.propose_one(Command::Webhook(WebhookCommand::Remove(name.clone()))).await?;
    Ok(WebhookRemoved { name, removed: true })
}

/// Describes all webhooks, each with its number of unsent events.
fn describe_all(state: &State) -> Vec<webhooks::Webhook> {
    let mut all: Vec<(&Webhook, u64)> = state.webhooks().iter().map(|webhook| (webhook, 0)).collect();
    let oldest = all.iter().map(|(webhook, _)| webhook.progress.cursor).min();
    for event in state.events_after(oldest.unwrap_or(state.last_event_id())) {
        for (webhook, pending) in &mut all {
            *pending += u64::from(event.id > webhook.progress.cursor && matches_kinds(&webhook.kinds, &event));
        }
    }
    let described = all.into_iter().map(|(webhook, pending)| webhooks::Webhook {
        name: webhook.name.clone(),
        kinds: webhook.kinds.clone(),
        created: webhook.created_ms,
        pending,
        last_delivered: webhook.progress.sent_ms,
        last_gap: webhook.progress.gap_ms,
        failing_since: webhook.progress.failing_ms,
        stopped_since: webhook.progress.stopped_ms,
        error: webhook.progress.error.clone(),
    });
    described.collect()
}
