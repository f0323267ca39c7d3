//! Topics and partitions on the app socket.

pub(crate) use longshore_api::socket::PartitionsEvent as Assignment;

use super::{AppSocket, REQUEST_TIMEOUT, SocketError};
use anyhow::{Context as _, Result};
use bytes::{Bytes, BytesMut};
use longshore_api::topics::{self, Checkpoint, Commit, ConsumerGroup, NDJSON, RecordLine, RecordsQuery};
use longshore_api::{Code, Events, Lines, Response, socket};
use serde::de::IgnoredAny;
use std::collections::BTreeMap;
use std::time::Duration;

/// The timeout of a request that may carry or return a megabyte. Only the worker can see whether such a transfer
/// advances: it fails the request after 30 s without progress, and after ten minutes at the latest.
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(11 * 60);

/// A read position in one partition of a topic.
#[derive(Clone, Copy)]
pub(crate) struct Offset {
    pub(crate) partition: u32,
    /// The next record to read.
    pub(crate) offset: u64,
}

/// An endless stream of records, gaps and progress reports.
/// It decodes lines itself, which is faster than [`Response::next`].
pub(crate) struct RecordStream {
    response: Response<Lines<RecordLine>>,
    buffer: BytesMut,
}

impl AppSocket {
    /// The topic by whose partitions this task is placed (`--on partitions:TOPIC`), if any.
    pub(crate) async fn partitioned_topic(&self) -> Result<Option<String>> {
        Ok(self.fetch(|| self.client.call(socket::SELF, [])).await?.topic)
    }

    /// Opens the stream of changes to this task's partition assignment.
    pub(crate) async fn follow_partitions(&self) -> Result<Response<Events<Assignment>>> {
        Ok(self.send(|| self.client.call(socket::PARTITIONS, [])).await?.idle_timeout(REQUEST_TIMEOUT))
    }

    /// Notifies the worker that this task has stopped reading a revoked partition.
    pub(crate) async fn release_partition(&self, partition: u32) -> Result<()> {
        Ok(self.execute(|| self.client.call(socket::RELEASE, [&partition.to_string()])).await?)
    }

    /// Appends records, given as JSON lines.
    pub(crate) async fn append(&self, topic: &str, lines: Bytes) -> Result<()> {
        let call = || {
            let call = self.client.call(topics::APPEND, [topic]).timeout(TRANSFER_TIMEOUT);
            call.header("content-type", NDJSON).bytes(lines.clone())
        };
        Ok(self.execute(call).await?)
    }

    /// Returns a group's offsets. Creates the group if it is new, so that the topic retains records for it.
    pub(crate) async fn join_group(&self, topic: &str, group: &str) -> Result<ConsumerGroup> {
        self.commit(topic, group, &Commit::default()).await?;
        self.group(topic, group).await
    }

    /// Returns a group's offset, lag and last seek in each partition.
    pub(crate) async fn group(&self, topic: &str, group: &str) -> Result<ConsumerGroup> {
        Ok(self.fetch(|| self.client.call(topics::SHOW_GROUP, [topic, group])).await?)
    }

    /// Commits the offsets of a consumer group.
    pub(crate) async fn commit(&self, topic: &str, group: &str, commit: &Commit) -> Result<()> {
        Ok(self.execute(|| self.client.call(topics::COMMIT, [topic, group]).body(commit)).await?)
    }

    /// Sends one part of a checkpoint.
    pub(crate) async fn checkpoint(&self, topic: &str, group: &str, part: &Checkpoint) -> Result<()> {
        Ok(self
            .execute(|| self.client.call(topics::CHECKPOINT, [topic, group]).timeout(TRANSFER_TIMEOUT).body(part))
            .await?)
    }

    /// Opens an endless stream of the topic's records, starting at the given offsets. Fails if the topic does not have
    /// the id `topic_id`.
    pub(crate) async fn follow_records(
        &self,
        topic: &str,
        topic_id: Option<u64>,
        from: &[Offset],
    ) -> Result<RecordStream> {
        let from: Vec<_> = from.iter().map(|entry| format!("{}:{}", entry.partition, entry.offset)).collect();
        let query = RecordsQuery {
            from: Some(from.join(",")),
            follow: true,
            progress: true,
            topic_id,
            ..RecordsQuery::default()
        };
        let response =
            self.send(|| self.client.call(topics::READ, [topic]).query(&query).timeout(TRANSFER_TIMEOUT)).await?;
        Ok(RecordStream { response: response.idle_timeout(REQUEST_TIMEOUT), buffer: BytesMut::new() })
    }
}

impl RecordStream {
    /// Returns the next record, gap, progress or error line. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<RecordLine> {
        loop {
            while let Some(end) = memchr::memchr(b'\n', &self.buffer) {
                let line = self.buffer.split_to(end + 1);
                if let Some(line) = parse_line(&line).context("malformed line in the worker's record stream")? {
                    return Ok(line);
                }
            }
            let chunk = self.response.chunk().await.map_err(SocketError)?;
            self.buffer.extend_from_slice(&chunk.context("the worker closed the topic's record stream")?);
        }
    }
}

/// Returns `None` for a keep-alive, and for a kind of line that a later release has added.
fn parse_line(line: &[u8]) -> serde_json::Result<Option<RecordLine>> {
    if line.trim_ascii().is_empty() {
        return Ok(None);
    }
    // Nearly all lines are records. Decoding the untagged enum would first buffer all their fields.
    if let Ok(record) = serde_json::from_slice(line) {
        return Ok(Some(RecordLine::Record(record)));
    }
    serde_json::from_slice(line).map(Some).or_else(|error| {
        let fields: BTreeMap<String, IgnoredAny> = serde_json::from_slice(line)?;
        let is_known = ["partition", "gap", "progress", "error"].iter().any(|name| fields.contains_key(*name));
        if is_known { Err(error) } else { Ok(None) }
    })
}

/// Whether a request was rejected for its content, so that a retry cannot succeed.
pub(crate) fn is_invalid(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(|SocketError(error)| matches!(error.status(), Some(400 | 413)))
}

/// The error code with which the worker or the cluster has rejected a request.
pub(crate) fn error_code(error: &anyhow::Error) -> Option<Code> {
    let SocketError(error) = error.downcast_ref()?;
    error.status().map(|_| error.code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_lines_are_skipped_and_malformed_records_are_errors() {
        let record = br#"{"partition":1,"offset":2,"time":"","time_ms":3,"key":null,"value":"{\"a\":1.10}"}"#;
        assert!(matches!(parse_line(record), Ok(Some(RecordLine::Record(it))) if it.value == r#"{"a":1.10}"#));
        let gap = br#"{"gap":{"partition":0,"from":1,"to":2,"reason":"restore"}}"#;
        assert!(matches!(parse_line(gap), Ok(Some(RecordLine::Gap { .. }))));
        assert!(matches!(parse_line(b"\n"), Ok(None)));
        assert!(matches!(parse_line(br#"{"later":{}}"#), Ok(None)));
        assert!(parse_line(br#"{"partition":1}"#).is_err());
        assert!(parse_line(b"{").is_err());
    }
}
