//! `/v1/apps`: deploys, lists, describes and removes apps.

mod uploads;

use crate::api::middleware::access::CallerName;
use crate::api::views::data::{announce_removal, expiry_warning};
use crate::api::views::outbox;
use crate::api::{Api, Routes, views};
use crate::resources::upload::UPLOAD_MEMORY_BYTES;
use axum::body::Body;
use futures_util::TryStreamExt;
use longshore_api::apps::{self, App, AppDetails, AppRemoved, DeployQuery, Deployed, RemoveAppQuery, RemovedData};
use longshore_api::{Consistency, ReadQuery};
use longshore_archive::Inspection;
use longshore_http::{ClientConnection, Input, Problem};
use longshore_state::{Command, Reply, State};
use longshore_wire::version::{MAX_MOUNTS_BYTES, VersionDetails};
use longshore_wire::{Code, Failure};
use std::collections::BTreeSet;
use std::io;
use tokio_util::io::StreamReader;

pub(super) fn routes(routes: Routes) -> Routes {
    uploads::routes(routes)
        .add(apps::LIST, list)
        .add(apps::DEPLOY, deploy)
        .add(apps::SHOW, show)
        .add(apps::REMOVE, remove)
}

async fn deploy(api: Api, input: Input<0, DeployQuery, Body>) -> Result<Deployed, Problem> {
    let connection = input.extension::<ClientConnection>();
    let details = parse_details(input.query)?;
    let body = input.body;
    connection.reserve(UPLOAD_MEMORY_BYTES)?;
    let reader = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
    let inspection = api.blobs.store(std::pin::pin!(reader)).await?;
    install(&api, inspection, details).await
}

/// Replicates a stored archive to a majority of the control nodes, and then commits the app.
async fn install(api: &Api, inspection: Inspection, mut details: VersionDetails) -> Result<Deployed, Problem> {
    let digest = inspection.digest;
    let size = inspection.size;
    let mut manifest = inspection.manifest;
    details.images = longshore_archive::compose::image_digests(&manifest.files);
    details.file_labels = inspection.file_labels;
    details.sites = longshore_archive::site::digests(&manifest);
    manifest.omit_files();
    let install = Command::InstallApp { manifest, digest, size, details };
    // Check the feature level before replicating: an older control node would reject the archive as invalid.
    if api.group.state().check_command(&install).is_err()
        && let Err(failure) = api.read_best_effort().await.check_command(&install)
        && failure.code == Code::Unsupported
    {
        return Err(failure.into());
    }
    api.replication.replicate(digest).await?;
    match api.group.propose_one(install).await? {
        Reply::Installed { app, version } => {
            tracing::info!(app, version, sha256 = %digest, size, "app installed");
            Ok(Deployed { app, version, sha256: digest.to_string(), size })
        }
        other => {
            Err(Failure::unknown(Code::Internal, format!("unexpected reply to an app installation: {other:?}")).into())
        }
    }
}

fn parse_details(DeployQuery { commit, dirty, note, mounts, origins }: DeployQuery) -> Result<VersionDetails, Problem> {
    let mounts = match mounts {
        Some(json) if json.len() > MAX_MOUNTS_BYTES => {
            return Err(Problem::invalid(format!("mounts: more than {MAX_MOUNTS_BYTES} bytes")));
        }
        Some(json) => serde_json::from_str(&json).map_err(|error| Problem::invalid(format!("mounts: {error}")))?,
        None => Default::default(),
    };
    let origins = origins.iter().flat_map(|list| list.split(',')).map(str::to_owned).collect();
    let details = VersionDetails { commit, dirty, note, mounts, origins, ..VersionDetails::default() };
    details.check().map(|()| details).map_err(Problem::invalid)
}

async fn list(api: Api, input: Input<0, ReadQuery>) -> Result<Vec<App>, Problem> {
    Ok(api.read(input.query.consistency).await?.flows().apps().iter().filter_map(views::apps::app).collect())
}

/// Describes an app. A missing archive costs only the list of files, because starting a flow needs the rest.
async fn show(api: Api, Input { path: [app], query, parts, .. }: Input<1, ReadQuery>) -> Result<AppDetails, Problem> {
    let state = api.read(query.consistency).await?;
    let mut details = state.flows().apps().get(&app).and_then(views::apps::details).ok_or_else(|| not_found(&app))?;
    let newest = state.flows().apps().get(&app).and_then(|app| app.newest()).cloned().ok_or_else(|| not_found(&app))?;
    drop(state);
    if parts.headers.get_all("prefer").iter().any(|preference| preference == "return=minimal") {
        return Ok(details);
    }
    let files = if newest.manifest.files.is_empty() {
        api.replication.file_list(newest.digest).await
    } else {
        Some(newest.manifest.files.clone())
    };
    if let Some(files) = files {
        details.files = files.into_iter().map(views::apps::file).collect();
    } else {
        let message = "no control node could supply the archive; deploy the app again if this persists";
        details.files_error = Some(message.to_owned());
    }
    Ok(details)
}

/// Removes an app. Its data on workers is set aside, or deleted if `purge` is set.
async fn remove(api: Api, input: Input<1, RemoveAppQuery>) -> Result<AppRemoved, Problem> {
    let CallerName(caller) = input.extension();
    let [app] = input.path;
    let state = api.read(Consistency::Linearizable).await?;
    let group_warnings = abandoned_group_warnings(&state, &app);
    let mut response = AppRemoved { app: app.clone(), removed: true, group_warnings, ..AppRemoved::default() };
    response.outbox_warning = outbox::app_warning(&state, &app);
    response.backlog_bytes = state.flows().last_backlog_bytes(&app);
    if input.query.purge {
        api.group.propose_one(Command::PurgeApp { app: app.clone() }).await?;
        let state = api.read_after_write().await;
        response.data = Some(RemovedData::Purged);
        response.workers_pending = Some(announce_removal(&api, &state, &app, caller).await);
    } else {
        state.flows().apps().get(&app).ok_or_else(|| not_found(&app))?;
        api.group.propose_one(Command::RemoveApp { app }).await?;
        response.data = Some(RemovedData::SetAside);
        response.data_warning = expiry_warning(state.nodes().workers());
    }
    Ok(response)
}

/// Builds the error for an app that does not exist.
fn not_found(app: &str) -> Failure {
    Failure::new(Code::NotFound, format!("there is no app '{app}'; see `longshore app list`"))
}

/// Returns a warning for each consumer group of an app that keeps a topic from dropping records. The groups outlive the
/// app, so that it resumes where it stopped if it is deployed again.
fn abandoned_group_warnings(state: &State, app: &str) -> Vec<String> {
    let versions = state.flows().apps().get(app).into_iter().flat_map(|app| app.versions.values());
    let declared: BTreeSet<&String> =
        versions.flat_map(|version| version.manifest.flows.values()).flat_map(|flow| &flow.topics).collect();
    let is_own_instance = |name: &str| state.flows().instances().get(name).map(|instance| instance.app == app);
    // A group is named after an instance, or after one of its tasks: `INSTANCE-SHORTID`.
    let is_own_group = |group: &&str| {
        let of_task = || is_own_instance(group.rsplit_once('-').filter(|(_, id)| id.parse::<u32>().is_ok())?.0);
        is_own_instance(group).or_else(of_task) == Some(true)
    };
    let mut warnings = Vec::new();
    for topic in declared.into_iter().filter_map(|name| state.topics().get(name)) {
        if topic.retention() != longshore_wire::topic::Retention::Consumed {
            continue;
        }
        let name = topic.name();
        let remedy = |group| match topic.group_names().count() {
            1 => format!("topic update {name} --keep …"),
            _ => format!("topic delete-group {name} {group}"),
        };
        warnings.extend(topic.group_names().filter(is_own_group).map(|group| {
            format!(
                "topic '{name}' retains its records for the app's consumer group '{group}', and can fill the quota of \
                 all topics; unless you deploy the app again, run `longshore {}`",
                remedy(group)
            )
        }));
    }
    warnings
}
