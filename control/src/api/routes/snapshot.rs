//! `/v1/snapshot`: downloads the whole state as one file, and the archives that it references.

use crate::api::middleware::access::CallerName;
use crate::api::{Api, Routes};
use crate::resources::snapshot_download::download;
use axum::body::Body;
use axum::http::header;
use longshore_api::{Raw, snapshots};
use longshore_http::{Input, Problem, Reply};
use longshore_state::NewEvent;
use longshore_wire::{Code, Digest, Failure};
use std::time::Duration;
use tokio::time::timeout;
use tokio_util::io::ReaderStream;

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(snapshots::SAVE, save).add(snapshots::ARCHIVE, archive)
}

/// How long to wait for an archive that this node must first fetch from another control node.
const ARCHIVE_FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Size of the buffer for reading an archive.
const READ_BUFFER_BYTES: usize = 64 * 1024;

/// Streams a snapshot of the replicated state.
async fn save(api: Api, input: Input<0>) -> Result<Reply<Raw>, Problem> {
    let body = Body::from_stream(download(&api.group, api.topics.history.clone(), &api.secret_keys).await?);
    let CallerName(caller) = input.extension();
    api.group.record(&caller, NewEvent::action("snapshot.download", "started to download a snapshot".to_owned()));
    Ok(Reply::stream(([(header::CONTENT_TYPE, "application/octet-stream")], body)))
}

/// Streams an app archive by its hash, after fetching it from another control node if necessary.
async fn archive(api: Api, Input { path: [digest], .. }: Input<1>) -> Result<Reply<Raw>, Problem> {
    let digest: Digest = digest.parse().map_err(|_| Problem::invalid("invalid archive name: expected its SHA-256"))?;
    if !api.blobs.contains(&digest) {
        api.replication.fetch_now();
        let _ =
            timeout(ARCHIVE_FETCH_TIMEOUT, api.blobs.subscribe_arrivals().wait_for(|_| api.blobs.contains(&digest)))
                .await;
    }
    let file = tokio::fs::File::open(api.blobs.path(&digest)).await.map_err(|error| {
        Failure::new(
            Code::Unavailable,
            format!("this control node cannot read the archive: {error}; try again, or deploy the app again"),
        )
    })?;
    let body = Body::from_stream(ReaderStream::with_capacity(file, READ_BUFFER_BYTES));
    Ok(Reply::stream(([(header::CONTENT_TYPE, "application/octet-stream")], body)))
}
