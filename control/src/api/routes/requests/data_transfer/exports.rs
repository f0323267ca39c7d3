//! `/v1/nodes/N/exports/ID`: relays a packed data directory from its worker, or deletes it there.

use super::{find_worker, job_request};
use crate::api::Api;
use crate::api::middleware::access::{CallerName, left_site};
use crate::api::middleware::site::Site;
use crate::api::routes::requests::missing_response;
use crate::api::views::lines::{done, pending};
use crate::api::views::read::parse_field;
use crate::workers::{FanOutRequest, Hop};
use axum::body::Body;
use axum::http::header;
use futures_util::{StreamExt as _, stream};
use longshore_api::Raw;
use longshore_api::data_transfer::ExportQuery;
use longshore_api::requests::NodeResult;
use longshore_http::{Input, Problem, Reply};
use longshore_state::NewEvent;
use longshore_transport::stream_failure;
use longshore_wire::data_transfer::{DataTransfer, ExportRead};
use longshore_wire::{Code, Failure, class, encode};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tokio_util::io::ReaderStream;

/// How long a worker may take to send the first bytes of an export, or to delete it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const READ_BUFFER_BYTES: usize = 64 * 1024;

pub(super) async fn read(api: Api, input: Input<2, ExportQuery>) -> Result<Reply<Raw>, Problem> {
    let CallerName(caller) = input.extension();
    let site = input.extension::<Site>();
    let Input { path: [node, id], query, .. } = input;
    let request = ExportRead { id: parse_field("id", &id)?, offset: query.offset.unwrap_or(0), rate: query.rate };
    let state = api.read_best_effort().await;
    let worker = find_worker(&site.view(Arc::clone(&state)), &node)?.id;
    let stream = api.router.open(worker, class::DATA_READ, encode(&request), Hop::Allowed).await?;
    let mut chunks = ReaderStream::with_capacity(stream, READ_BUFFER_BYTES);
    // A rejection arrives in place of the first bytes, and must become the response's status.
    let first = timeout(RESPONSE_TIMEOUT, chunks.next()).await;
    let first = first.map_err(|_| Failure::new(Code::Timeout, "the worker does not respond"))?;
    if let Some(Err(error)) = &first {
        let lost = || Failure::new(Code::Unavailable, format!("lost the connection to the worker: {error}"));
        return Err(stream_failure(error).cloned().unwrap_or_else(lost).into());
    }
    let event = NewEvent::action("data.download", "started to download saved data".to_owned());
    api.group.record_request(&caller, &event.with("offset", request.offset), &[worker]);
    let group = api.group.clone();
    let chunks = stream::iter(first).chain(chunks).take_until(async move { left_site(&group, &site, worker).await });
    Ok(Reply::stream(([(header::CONTENT_TYPE, "application/octet-stream")], Body::from_stream(chunks))))
}

pub(super) async fn delete(api: Api, input: Input<2>) -> Result<NodeResult, Problem> {
    let CallerName(caller) = input.extension();
    let site = input.extension::<Site>();
    let Input { path: [node, id], .. } = input;
    let request = DataTransfer::DeleteExport(parse_field("id", &id)?);
    let state = api.read_best_effort().await;
    let view = site.view(Arc::clone(&state));
    let worker = find_worker(&view, &node)?;
    let job = FanOutRequest { timeout: RESPONSE_TIMEOUT, ..job_request(worker.id, &request, caller, Duration::ZERO) };
    let (_, reply) = std::pin::pin!(api.fan_out.collect_responses(job)?).next().await.ok_or_else(missing_response)?;
    reply?;
    Ok(done(pending(worker.id, Some(&worker.name))))
}
