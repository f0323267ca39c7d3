//! Streams the results of many nodes as JSON lines.

use crate::api::Context;
use futures_util::{Stream, StreamExt as _};
use longshore_api::requests::{NodeError, NodeResult, WORKERS};
use longshore_api::{Bytes, Lines, Outcome};
use longshore_http::follow::{self, StreamBuilder};
use longshore_http::{Problem, Reply, convert};
use longshore_wire::{Failure, NodeId};
use serde::Serialize;

/// The result of a handler that streams JSON lines of type `T`.
pub(crate) type LinesResponse<T> = Result<Reply<Lines<T>>, Problem>;

/// Streams groups of lines as they arrive. A response header carries the number of workers.
pub(crate) fn stream_lines<T: Serialize>(
    api: &Context,
    worker_count: usize,
    lines: impl Stream<Item: IntoIterator<Item = T>> + Send + 'static,
) -> Reply<Lines<T>> {
    let chunks = lines.map(|lines| {
        let mut chunk = Vec::new();
        for line in lines {
            follow::write_line(&mut chunk, &line);
        }
        Bytes::from(chunk)
    });
    Reply::stream(StreamBuilder::lines(api.lifecycle.stop_token()).stream(chunks)).header(WORKERS, worker_count)
}

/// Returns the result of a node that has not finished yet.
pub(crate) fn pending(node: NodeId, name: Option<&str>) -> NodeResult {
    NodeResult { node: node.to_string(), node_name: name.map(str::to_owned), outcome: None, error: None }
}

/// Marks a node's result as successful.
pub(crate) fn done(node: NodeResult) -> NodeResult {
    NodeResult { outcome: Some(Outcome::Done), ..node }
}

/// Marks a node's result as failed with the given error.
pub(crate) fn failed(node: NodeResult, failure: &Failure) -> NodeResult {
    NodeResult { outcome: Some(convert::outcome(failure.outcome)), error: Some(node_error(failure)), ..node }
}

/// Converts a failure to the API's per-node error.
pub(crate) fn node_error(failure: &Failure) -> NodeError {
    NodeError { code: convert::code(failure.code), detail: failure.message.clone(), outcome: None }
}
