//! `/v1/secrets`. Values are encrypted here, before any other module sees them, and the API never returns them.

use super::access::CallerName;
use super::{Api, Context, Routes};
use axum::body::{Body, Bytes};
use axum::http::header;
use longshore_api::secrets::{self, Secret, SecretKeyLoaded, SecretRemoved, SecretScope, SecretStored, SecretsQuery};
use longshore_api::{Consistency, Json, Raw};
use longshore_http::{Input, Problem, Reply, paginate};
use longshore_state::{Command, NewEvent, SecretCommand, SecretName, SecretVersion, Selector};
use longshore_storage::SecretKey;
use longshore_wire::{Code, Failure, app, secret};

/// Maximum size of a key file. It is enough for hundreds of keys.
const MAX_KEY_FILE_BYTES: usize = 16 * 1024;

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
    let matching = state.secrets().iter().filter(|each| query.app.as_ref().is_none_or(|app| *app == each.secret.app));
    paginate(matching, (query.limit, query.after.clone()), |each| each.secret.to_string(), |each| describe(&api, each))
}

/// Encrypts and stores the value of a secret.
async fn put(api: Api, Input { path, query, body, .. }: Input<2, SecretScope, Bytes>) -> Result<SecretStored, Problem> {
    let (secret, selector) = parse_secret_name(path, query)?;
    secret::check_value(&body).map_err(Problem::invalid)?;
    let sealed = api.secret_keys.seal(&body).await?;
    let key = sealed.key;
    let before = api.group.state();
    let stored = before.secrets().newest(&secret).and_then(|newest| newest.value.as_ref());
    // If the value is unchanged, reuse the stored ciphertext. That creates no new version, so no task restarts.
    let unchanged = stored.filter(|stored| api.secret_keys.unseal(stored).is_some_and(|plain| plain == body));
    let value = unchanged.cloned().unwrap_or(sealed);
    api.group.propose_one(Command::Secret(SecretCommand::Put { secret: secret.clone(), value })).await?;
    let state = api.read_after_write().await;
    let placeholder = SecretVersion { secret, version: 0, created_ms: 0, value: None };
    let SecretName { app, name, .. } = &placeholder.secret;
    let mut previous_values = before.secrets().iter().filter_map(|each| each.value.as_ref());
    Ok(SecretStored {
        secret: describe(&api, state.secrets().newest(&placeholder.secret).unwrap_or(&placeholder)),
        changed: unchanged.is_none(),
        workers: selector.map(|selector| state.workers().filter(|node| node.matches_trusted(&selector)).count() as u64),
        rollouts: state.secret_rollouts(app, name),
        new_key: previous_values.all(|value| value.key != key),
    })
}

async fn remove(api: Api, Input { path, query, .. }: Input<2, SecretScope>) -> Result<SecretRemoved, Problem> {
    let (secret, selector) = parse_secret_name(path, query)?;
    api.group.propose_one(Command::Secret(SecretCommand::Remove(secret.clone()))).await?;
    let selector = selector.map(|selector| selector.to_string());
    Ok(SecretRemoved { app: secret.app, name: secret.name, selector, removed: true })
}

/// Downloads the secret keys. This is a GET so that the response is never stored for replay. Creates the key if there
/// is none, so that it can be backed up before the first secret is stored.
async fn save_key(api: Api, input: Input<0>) -> Result<Reply<Raw>, Problem> {
    let keys = &api.secret_keys;
    if api.read_best_effort().await.secrets().key().is_none() {
        keys.seal(&[]).await?;
    }
    keys.fetch_missing().await;
    let state = api.group.state();
    if state.secrets().key().and_then(|id| keys.get(id)).is_none() {
        let reason = "no reachable control node has the secret key; restore it from your backup with \
                   `longshore secret key load FILE`";
        return Err(Failure::new(Code::NotFound, reason).into());
    }
    let text: String = state.secrets().keys().iter().filter_map(|id| keys.get(*id)).map(|key| key.to_line()).collect();
    let CallerName(caller) = input.extension();
    api.group.record(&caller, NewEvent::action("secret.key_saved", "downloaded the secret key".to_owned()));
    Ok(Reply::stream(([(header::CONTENT_TYPE, "text/plain"), (header::CACHE_CONTROL, "no-store")], Body::from(text))))
}

/// Loads the keys of a saved key file that this cluster uses, and replicates them to a majority of the voters.
async fn load_key(api: Api, Input { body, .. }: Input<0, (), Bytes>) -> Result<SecretKeyLoaded, Problem> {
    let mut keys = SecretKey::parse_all(&longshore_input::decode(&body).unwrap_or_default());
    if keys.is_empty() {
        return Err(Problem::invalid("invalid key file: expected a file written by `longshore secret key save`"));
    }
    let state = api.read(Consistency::Linearizable).await?;
    keys.retain(|key| state.secrets().keys().contains(&key.id()));
    if keys.is_empty() {
        let reason = "cannot load the key, because nothing in this cluster is encrypted with it: the key is corrupt, \
                   belongs to another cluster, or is newer than the restored snapshot";
        return Err(Failure::new(Code::Conflict, reason).into());
    }
    for key in &keys {
        api.secret_keys.replicate(key).await?;
    }
    api.group.record_action(NewEvent::action("secret.key_loaded", "loaded the secret key".to_owned()));
    let key_missing = state.secrets().iter().filter(|each| describe(&api, each).key_missing).count() as u64;
    Ok(SecretKeyLoaded { loaded: true, key_missing })
}

fn parse_secret_name([app, name]: [String; 2], scope: SecretScope) -> Result<(SecretName, Option<Selector>), Problem> {
    app::check_name("app", &app).map_err(Problem::invalid)?;
    secret::check_name(&name).map_err(Problem::invalid)?;
    let parsed = scope.selector.as_deref().map(Selector::parse_trusted).transpose()?;
    let selector = parsed.as_ref().map(ToString::to_string).unwrap_or_default();
    Ok((SecretName { app, name, selector }, parsed))
}

fn describe(api: &Context, stored: &SecretVersion) -> Secret {
    let SecretName { app, name, selector } = stored.secret.clone();
    Secret {
        app,
        name,
        selector: Some(selector).filter(|selector| !selector.is_empty()),
        version: stored.version,
        updated: stored.created_ms,
        key_missing: stored.value.as_ref().is_some_and(|value| api.secret_keys.get(value.key).is_none()),
    }
}
