//! `/v1/apps`: deploys archives, and describes the apps.

use super::access::CallerName;
use super::read::Freshness;
use super::requests::data::{announce_removal, expiry_warning};
use super::{Answer, Api};
use crate::services::incoming::UPLOAD;
use axum::body::Body;
use axum::extract::{Extension, Path, Query};
use axum::http::StatusCode;
use axum::response::IntoResponse;
use futures_util::TryStreamExt;
use longshore_http::Caller;
use longshore_state::{App, AppVersion, Command, Reply};
use longshore_wire::data::RETENTION_DAYS;
use longshore_wire::kv::Consistency;
use longshore_wire::{Code, Failure};
use serde::Deserialize;
use serde_json::{Value, json};
use std::io;
use tokio_util::io::StreamReader;

pub(super) fn routes(routes: super::Routes) -> super::Routes {
    routes
        .untyped("GET /v1/apps/{app}", longshore_api::Access::Read, show)
        .untyped("DELETE /v1/apps/{app}", longshore_api::Access::Operate, remove)
        .untyped("GET /v1/apps", longshore_api::Access::Read, list)
        .untyped("PUT /v1/apps", longshore_api::Access::Operate, deploy)
}

/// Stores the archive, copies it to a majority of the control nodes, and then commits the app.
pub(super) async fn deploy(api: Api, Extension(caller): Extension<Caller>, body: Body) -> Answer {
    caller.keep(UPLOAD)?;
    let reader = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
    let inspection = api.blobs.store(std::pin::pin!(reader), None).await?;
    let (digest, size) = (inspection.digest, inspection.size);
    let install = Command::InstallApp { manifest: inspection.manifest, digest, size };
    // Before it is copied: an older control node would call the archive invalid.
    if api.group.state().check_command(&install).is_err()
        && let Err(failure) = api.read_newest().await.check_command(&install)
        && failure.code == Code::Unsupported
    {
        return Err(failure.into());
    }
    api.replication.replicate(digest).await?;
    match api.group.propose_one(install).await? {
        Reply::Installed { app, version } => {
            tracing::info!(app, version, sha256 = %digest, size, "app installed");
            let answer = json!({"app": app, "version": version, "sha256": digest, "size": size});
            Ok((StatusCode::OK, axum::Json(answer)).into_response())
        }
        other => {
            Err(Failure::unknown(Code::Internal, format!("the reply does not fit an installation: {other:?}")).into())
        }
    }
}

pub(super) async fn list(api: Api, Query(query): Query<Freshness>) -> Answer {
    let state = api.read(query.consistency).await?;
    let apps: Vec<Value> = state.apps().filter_map(|app| Some(summary(app, app.newest()?))).collect();
    Ok(axum::Json(apps).into_response())
}

pub(super) async fn show(api: Api, Path(app): Path<String>, Query(query): Query<Freshness>) -> Answer {
    let state = api.read(query.consistency).await?;
    let found = state.app(&app).and_then(|app| Some((app, app.newest()?)));
    let (app, newest) = found.ok_or_else(|| not_found(&app))?;
    let mut answer = summary(app, newest);
    answer["runtime"] = newest.manifest.runtime.clone().into();
    answer["flows"] = json!(newest.manifest.flows);
    answer["requests"] = json!(newest.manifest.requests);
    answer["files"] = json!(newest.manifest.files);
    answer["versions"] = app.versions.values().map(version).collect();
    Ok(axum::Json(answer).into_response())
}

/// Query of a removal.
#[derive(Debug, Deserialize)]
pub(super) struct RemoveQuery {
    #[serde(default)]
    purge: bool,
}

pub(super) async fn remove(
    api: Api,
    Extension(CallerName(caller)): Extension<CallerName>,
    Path(app): Path<String>,
    Query(RemoveQuery { purge }): Query<RemoveQuery>,
) -> Answer {
    let mut answer = json!({"app": app, "removed": true});
    if purge {
        api.group.propose_one(Command::PurgeApp { app: app.clone() }).await?;
        let state = api.read_after_write().await;
        answer["data"] = "purged".into();
        answer["workers_pending"] = announce_removal(&api, &state, &app, caller).await.into();
    } else {
        let state = api.read(Consistency::Linearizable).await?;
        state.app(&app).ok_or_else(|| not_found(&app))?;
        api.group.propose_one(Command::RemoveApp { app }).await?;
        answer["data"] = "set_aside".into();
        answer["retention_days"] = state.tracks_data().then_some(RETENTION_DAYS).into();
        answer["data_warning"] = expiry_warning(state.workers()).into();
    }
    Ok(axum::Json(answer).into_response())
}

fn not_found(app: &str) -> Failure {
    Failure::new(Code::NotFound, format!("there is no app '{app}'; see `longshore app list`"))
}

fn summary(app: &App, newest: &AppVersion) -> Value {
    json!({
        "app": app.name,
        "version": newest.version,
        "sha256": newest.digest,
        "size": newest.size,
        "flows": newest.manifest.flows.keys().collect::<Vec<_>>(),
    })
}

fn version(version: &AppVersion) -> Value {
    let args: Value = version.manifest.flows.iter().map(|(name, flow)| (name, json!(flow.args))).collect();
    json!({
        "version": version.version,
        "sha256": version.digest,
        "size": version.size,
        "installed": version.installed_ms,
        "args": args,
        "warning": version.warning,
    })
}
