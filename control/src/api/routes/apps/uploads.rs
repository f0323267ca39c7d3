//! `/v1/apps/A/images`, `signature` and `uploads`: deploys an archive from its difference.

use super::{install, parse_details};
use crate::api::middleware::access::CallerName;
use crate::api::{Api, Routes};
use crate::resources::blobs::{Difference, Rebuilt};
use crate::resources::upload::UPLOAD_MEMORY_BYTES;
use axum::body::Body;
use futures_util::TryStreamExt as _;
use longshore_api::Raw;
use longshore_api::apps::{DeployQuery, Deployed};
use longshore_api::uploads::{self, BaseImages, Received, SendQuery, SignatureRequest, StoredImage};
use longshore_http::{ClientConnection, Input, Problem, Reply};
use longshore_wire::{Code, Digest, Failure};
use std::io;
use tokio_util::io::StreamReader;

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .add(uploads::IMAGES, images)
        .add(uploads::BASE_IMAGES, base_images)
        .add(uploads::SIGNATURE, signature)
        .add(uploads::SHOW, show)
        .add(uploads::SEND, send)
}

async fn newest_archive(api: &Api, app: &str) -> Option<Digest> {
    Some(api.read_best_effort().await.flows().apps().get(app)?.newest()?.digest)
}

async fn images(api: Api, Input { path: [app], .. }: Input<1>) -> Result<Vec<StoredImage>, Problem> {
    let Some(archive) = newest_archive(&api, &app).await else { return Ok(Vec::new()) };
    let describe = |image: longshore_archive::parts::StoredImage| StoredImage {
        sha256: image.sha256.to_string(),
        size: image.size,
        config: image.config,
        references: Vec::from_iter(image.references),
    };
    Ok(api.blobs.images(archive).await?.into_iter().map(describe).collect())
}

async fn base_images(api: Api, Input { path: [app], .. }: Input<1>) -> Result<BaseImages, Problem> {
    let state = api.read_best_effort().await;
    let next_pull = state.flows().apps().get(&app).and_then(|app| app.newest()).map_or(0, |it| it.version) + 1;
    let (mut references, mut pulls) = (Vec::new(), std::collections::BTreeMap::new());
    if let Some(base) = state.flows().image_pins().base_version(&app) {
        for (name, flow) in &base.manifest.flows {
            references.extend(flow.settings.packed_images.values().cloned());
            pulls.insert(name.clone(), flow.settings.pulls.clone());
        }
        // Only the archive names the images of single sites.
        if base.details.images.values().flat_map(|images| images.keys()).any(|service| service.contains('/')) {
            references.extend(api.blobs.images(base.digest).await?.into_iter().flat_map(|image| image.references));
        }
        let pinned = base.details.pins.iter().filter_map(|(name, pin)| Some((name, pin.digests.first()?)));
        references.extend(pinned.map(|(name, digest)| format!("{name}@sha256:{digest}")));
    }
    Ok(BaseImages { references, pulls, next_pull })
}

async fn signature(api: Api, input: Input<1, (), SignatureRequest>) -> Result<Reply<Raw>, Problem> {
    let Input { path: [app], body, .. } = input;
    let parts = body.parts.iter().map(|part| parse_digest("parts", part)).collect::<Result<_, _>>()?;
    let mut response = Vec::new();
    if let Some(archive) = newest_archive(&api, &app).await
        && let Some(signature) = api.blobs.signature(archive, parts).await?
    {
        response = [&archive.0[..], &signature].concat();
    }
    Ok(Reply::stream(response))
}

async fn show(api: Api, input: Input<2>) -> Result<Received, Problem> {
    Ok(Received { bytes: api.blobs.received_bytes(&parse_difference(input.extension(), input.path)?) })
}

async fn send(api: Api, input: Input<2, SendQuery, Body>) -> Result<Deployed, Problem> {
    input.extension::<ClientConnection>().reserve(UPLOAD_MEMORY_BYTES)?;
    let difference = parse_difference(input.extension(), input.path)?;
    let SendQuery { base, offset, dry_run, commit, dirty, note, mounts, origins } = input.query;
    let details = parse_details(DeployQuery { commit, dirty, note, mounts, origins })?;
    let base = base.map(|base| parse_digest("base", &base)).transpose()?;
    let app = difference.app.clone();
    let reader = StreamReader::new(input.body.into_data_stream().map_err(io::Error::other));
    api.blobs.receive_difference(&difference, offset, std::pin::pin!(reader)).await?;
    if let Some(base) = base {
        let state = api.read_best_effort().await;
        // The answer is the same for an archive of another app, so that it says nothing about those.
        if !state.flows().apps().get(&app).is_some_and(|app| app.versions.values().any(|it| it.digest == base)) {
            api.blobs.discard(&difference);
            let message = format!("the app '{app}' has no version with the SHA-256 {base}; send the whole archive");
            return Err(Failure::new(Code::NotFound, message).into());
        }
    }
    match api.blobs.rebuild(difference, base, dry_run).await? {
        Rebuilt::Stored(inspection) => install(&api, *inspection, details).await,
        Rebuilt::Measured(digest, size) => Ok(Deployed { app, version: 0, sha256: digest.to_string(), size }),
    }
}

fn parse_difference(CallerName(caller): CallerName, [app, id]: [String; 2]) -> Result<Difference, Problem> {
    Ok(Difference { caller, app, digest: parse_digest("id", &id)? })
}

fn parse_digest(name: &str, text: &str) -> Result<Digest, Problem> {
    text.parse().map_err(|_| Problem::invalid(format!("{name}: expected a SHA-256 in 64 hexadecimal digits")))
}
