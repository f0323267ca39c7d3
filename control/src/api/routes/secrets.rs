//! `/v1/secrets`. Values are encrypted here, before any other module sees them, and the API never returns them.

mod usage;

use crate::api::middleware::access::CallerName;
use crate::api::views::changes;
use crate::api::{Api, Context, Routes};
use crate::consensus::audit::mark_audited;
use axum::body::{Body, Bytes};
use axum::http::header;
use longshore_api::instances::InstancePlan;
use longshore_api::secrets::{self, Secret, SecretKeyLoaded, SecretRemoved, SecretScope, SecretStored, SecretsQuery};
use longshore_api::{Consistency, Json, Raw};
use longshore_http::{Input, Problem, Reply, paginate};
use longshore_state::{Command, NewEvent, Sealed, SecretCommand, SecretName, SecretVersion, Selector, State};
use longshore_storage::SecretKey;
use longshore_wire::{Code, Failure, app, secret};
use std::sync::Arc;
use usage::OutdatedIndex;

/// Maximum size of a key file. It is enough for thousands of keys, and each rotation adds one.
const MAX_KEY_FILE_BYTES: usize = 256 * 1024;

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .add(secrets::LIST, list)
        .add_limited(secrets::PUT, secret::MAX_SECRET_BYTES, put)
        .add(secrets::REMOVE, remove)
        .add(secrets::SAVE_KEY, save_key)
        .add_limited(secrets::LOAD_KEY, MAX_KEY_FILE_BYTES, load_key)
}

async fn list(api: Api, Input { query, .. }: Input<0, SecretsQuery>) -> Result<Reply<Json<Vec<Secret>>>, Problem> {
    let state = api.read(query.consistency).await?;
    api.secret_keys.fetch_missing().await;
    let matching =
        state.flows().secrets().iter().filter(|each| query.app.as_ref().is_none_or(|app| *app == each.secret.app));
    let outdated = OutdatedIndex::new(&state);
    paginate(
        matching,
        (query.limit, query.after.clone()),
        |each| each.secret.to_string(),
        |each| describe(&api, &outdated, each),
    )
}

/// Encrypts and stores the value of a secret.
async fn put(api: Api, Input { path, query, body, .. }: Input<2, SecretScope, Bytes>) -> Result<SecretStored, Problem> {
    let (secret, selector) = parse_secret_name(path, &query)?;
    secret::check_value(&body).map_err(Problem::invalid)?;
    let sealed =
        if query.dry_run { placeholder_value(&api, &body).await? } else { api.secret_keys.seal(&body).await? };
    let before = api.read(Consistency::Linearizable).await?;
    let mut previous_values = before.flows().secrets().iter().filter_map(|each| each.value.as_ref());
    let new_key = !query.dry_run && previous_values.all(|value| value.key != sealed.key);
    let newest = before.flows().secrets().newest(&secret);
    // Only a new version replaces a value that a restore has lost.
    let stored =
        newest.filter(|it| !before.flows().resolver().may_have_lost_value(it)).and_then(|it| it.value.as_ref());
    // If the value is unchanged, reuse the stored ciphertext. That creates no new version, so only the tasks that still
    // lack the value restart.
    let unchanged = stored.filter(|stored| api.secret_keys.unseal(stored).is_some_and(|plain| plain == body));
    let value = unchanged.cloned().unwrap_or(sealed);
    let command = if query.revoke {
        SecretCommand::Revoke { secret: secret.clone(), value }
    } else {
        SecretCommand::Put { secret: secret.clone(), value }
    };
    let (state, plan) = commit_or_simulate(&api, &before, command, &query).await?;
    // The secret may have been removed again in the meantime.
    let removed = SecretVersion { secret: secret.clone(), version: 0, created_ms: 0, value: None };
    let described =
        describe(&api, &OutdatedIndex::new(&state), state.flows().secrets().newest(&secret).unwrap_or(&removed));
    Ok(SecretStored {
        secret: Secret { key_missing: described.key_missing && !query.dry_run, ..described },
        changed: unchanged.is_none(),
        workers: selector
            .map(|selector| state.nodes().workers().filter(|node| node.matches_trusted(&selector)).count() as u64),
        rollouts: state.flows().secret_rollouts(&secret.app, &secret.name),
        new_key,
        unreached: usage::unreached_workers(&state, &secret),
        plan,
        dry_run: query.dry_run,
    })
}

/// Returns a stand-in for the encrypted value in a dry run. Encrypting the value could create the cluster's key.
async fn placeholder_value(api: &Context, value: &[u8]) -> Result<Sealed, Problem> {
    let state = api.read(Consistency::Linearizable).await?;
    api.secret_keys.fetch_missing().await;
    Ok(Sealed { key: state.flows().secrets().key().unwrap_or_default(), bytes: vec![0; value.len()] })
}

async fn remove(api: Api, Input { path, query, .. }: Input<2, SecretScope>) -> Result<SecretRemoved, Problem> {
    if query.revoke {
        return Err(Problem::invalid("revoke: only allowed when storing a value"));
    }
    let (secret, selector) = parse_secret_name(path, &query)?;
    let before = api.read(Consistency::Linearizable).await?;
    let (state, plan) = commit_or_simulate(&api, &before, SecretCommand::Remove(secret.clone()), &query).await?;
    Ok(SecretRemoved {
        rollouts: state.flows().secret_rollouts(&secret.app, &secret.name),
        unreached: usage::unreached_workers(&state, &secret),
        app: secret.app,
        name: secret.name,
        selector: selector.map(|selector| selector.to_string()),
        removed: !query.dry_run,
        plan,
        dry_run: query.dry_run,
    })
}

/// Commits a command, or only simulates it in a dry run. Returns the state after it, and its plans.
async fn commit_or_simulate(
    api: &Context,
    before: &State,
    command: SecretCommand,
    query: &SecretScope,
) -> Result<(Arc<State>, Vec<InstancePlan>), Problem> {
    let command = Command::Secret(command);
    if query.dry_run {
        mark_audited();
        let (after, plans) = changes::plan(before, &command)?;
        return Ok((Arc::new(after), plans));
    }
    let plans = changes::plan_before_commit(before, &command);
    changes::commit(api, &command).await?;
    Ok((api.read_after_write().await, plans))
}

/// Downloads the secret keys. This is a GET so that the response is never stored for replay. Creates the key if there
/// is none, so that it can be backed up before the first secret is stored.
async fn save_key(api: Api, input: Input<0>) -> Result<Reply<Raw>, Problem> {
    let keys = &api.secret_keys;
    if api.read_best_effort().await.flows().secrets().key().is_none() {
        keys.seal(&[]).await?;
    }
    keys.fetch_missing().await;
    let state = api.group.state();
    if state.flows().secrets().key().and_then(|id| keys.get(id)).is_none() {
        let reason = "no reachable control node has the secret key; restore it from your backup with \
                   `longshore secret key load FILE`";
        return Err(Failure::new(Code::NotFound, reason).into());
    }
    let text: String =
        state.flows().secrets().keys().iter().filter_map(|id| keys.get(*id)).map(|key| key.to_line()).collect();
    let CallerName(caller) = input.extension();
    api.group.record(&caller, NewEvent::action("secret.key_saved", "downloaded the secret key".to_owned()));
    Ok(Reply::stream(([(header::CONTENT_TYPE, "text/plain")], Body::from(text))))
}

/// Loads the keys of a saved key file that this cluster uses, and replicates them to a majority of the voters.
async fn load_key(api: Api, Input { body, .. }: Input<0, (), Bytes>) -> Result<SecretKeyLoaded, Problem> {
    let mut keys = SecretKey::parse_all(&longshore_input::decode_lossy(&body));
    if keys.is_empty() {
        return Err(Problem::invalid("invalid key file: expected a file written by `longshore secret key save`"));
    }
    let state = api.read(Consistency::Linearizable).await?;
    keys.retain(|key| state.flows().secrets().keys().contains(&key.id()));
    if keys.is_empty() {
        let reason = "cannot load the key, because nothing in this cluster is encrypted with it: the key is corrupt, \
                   belongs to another cluster, or is newer than the restored snapshot";
        return Err(Failure::new(Code::Conflict, reason).into());
    }
    for key in &keys {
        api.secret_keys.replicate(key).await?;
    }
    api.group.record_action(NewEvent::action("secret.key_loaded", "loaded the secret key".to_owned()));
    let key_missing = state.flows().secrets().iter().filter(|each| is_key_missing(&api, each)).count() as u64;
    Ok(SecretKeyLoaded { loaded: true, key_missing })
}

/// Validates a secret's app and name. Returns its full name, and the parsed selector of the workers that the value is
/// for, if any.
fn parse_secret_name([app, name]: [String; 2], scope: &SecretScope) -> Result<(SecretName, Option<Selector>), Problem> {
    app::check_name("app", &app).map_err(Problem::invalid)?;
    secret::check_name(&name).map_err(Problem::invalid)?;
    let parsed = scope.selector.as_deref().map(Selector::parse_trusted).transpose()?;
    let selector = parsed.as_ref().map(ToString::to_string).unwrap_or_default();
    Ok((SecretName { app, name, selector }, parsed))
}

/// Converts a stored version of a secret to the API's type, without its value.
fn describe(api: &Context, outdated: &OutdatedIndex, stored: &SecretVersion) -> Secret {
    let outdated = outdated.get(&stored.secret);
    let SecretName { app, name, selector } = stored.secret.clone();
    Secret {
        app,
        name,
        selector: Some(selector).filter(|selector| !selector.is_empty()),
        version: stored.version,
        updated: stored.created_ms,
        key_missing: is_key_missing(api, stored),
        outdated_tasks: Some(outdated.map_or(0, |outdated| outdated.tasks)),
        withdrawn_from: outdated.into_iter().flat_map(|outdated| outdated.withdrawn_from.iter().cloned()).collect(),
    }
}

/// Whether this control node lacks the key with which a value is encrypted.
fn is_key_missing(api: &Context, stored: &SecretVersion) -> bool {
    stored.value.as_ref().is_some_and(|value| api.secret_keys.get(value.key).is_none())
}
