//! Topics and partitions on the app socket.

use super::{AppSocket, DEADLINE, Problem};
use anyhow::{Context as _, Result};
use bytes::{Bytes, BytesMut};
use reqwest::header::CONTENT_TYPE;
use reqwest::{RequestBuilder, Response, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;

/// In place of the client's timeout for a whole answer. A stream that ends is opened again.
const STREAM_LIFE: Duration = Duration::from_secs(24 * 3600);

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Offset {
    pub(crate) partition: u32,
    /// The next record to read.
    #[serde(alias = "start")]
    pub(crate) offset: u64,
}

#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct Assignment {
    /// With their fencing numbers.
    pub(crate) partitions: BTreeMap<u32, u64>,
    pub(crate) release: Vec<u32>,
}

/// An answer that never ends.
pub(crate) struct Lines {
    response: Response,
    buffer: BytesMut,
}

#[derive(Deserialize)]
struct Offsets {
    offsets: Vec<Offset>,
}

impl AppSocket {
    /// The topic of `--on partitions:TOPIC`.
    pub(crate) async fn partitioned_topic(&self) -> Result<Option<String>> {
        let about: serde_json::Value = self.send(self.client.get("http://app/v1/self")).await??.json().await?;
        Ok(about["topic"].as_str().map(str::to_owned))
    }

    /// Server-sent events, each with an [`Assignment`].
    pub(crate) async fn follow_partitions(&self) -> Result<Lines> {
        self.lines(self.client.get("http://app/v1/partitions")).await
    }

    pub(crate) async fn release(&self, partition: u32) -> Result<()> {
        self.send(self.client.delete(format!("http://app/v1/partitions/{partition}"))).await??;
        Ok(())
    }

    /// Appends records, given as JSON lines.
    pub(crate) async fn append(&self, topic: &str, lines: Bytes) -> Result<()> {
        let request = self.client.post(format!("http://app/v1/topics/{topic}/records"));
        self.send(request.header(CONTENT_TYPE, "application/x-ndjson").body(lines)).await??.bytes().await?;
        Ok(())
    }

    /// Where a group goes on in each partition. It is created if it is new, so that the topic keeps records for it.
    pub(crate) async fn join_group(&self, topic: &str, group: &str) -> Result<BTreeMap<u32, u64>> {
        self.commit(topic, group, &[]).await?;
        let mut next = BTreeMap::new();
        for url in [format!("http://app/v1/topics/{topic}"), format!("http://app/v1/topics/{topic}/groups/{group}")] {
            let Offsets { offsets } = self.send(self.client.get(url)).await??.json().await?;
            next.extend(offsets.iter().map(|it| (it.partition, it.offset)));
        }
        Ok(next)
    }

    pub(crate) async fn commit(&self, topic: &str, group: &str, offsets: &[Offset]) -> Result<()> {
        let request = self.client.put(format!("http://app/v1/topics/{topic}/groups/{group}"));
        self.send(request.json(&json!({"offsets": offsets}))).await??.bytes().await?;
        Ok(())
    }

    /// Records, gaps and progress, as JSON lines.
    pub(crate) async fn follow_records(&self, topic: &str, from: &[Offset]) -> Result<Lines> {
        let from: Vec<_> = from.iter().map(|it| format!("{}:{}", it.partition, it.offset)).collect();
        let url = format!("http://app/v1/topics/{topic}/records?follow=true&progress=true&from={}", from.join(","));
        self.lines(self.client.get(url)).await
    }

    async fn lines(&self, request: RequestBuilder) -> Result<Lines> {
        let response = tokio::time::timeout(DEADLINE, self.send(request.timeout(STREAM_LIFE))).await???;
        Ok(Lines { response, buffer: BytesMut::new() })
    }
}

impl Lines {
    pub(crate) async fn next(&mut self) -> Result<BytesMut> {
        loop {
            if let Some(end) = memchr::memchr(b'\n', &self.buffer) {
                return Ok(self.buffer.split_to(end + 1));
            }
            let chunk = tokio::time::timeout(DEADLINE, self.response.chunk()).await.context("the worker is silent")?;
            let chunk = chunk.map_err(reqwest::Error::without_url)?.context("the worker has ended the stream")?;
            self.buffer.extend_from_slice(&chunk);
        }
    }
}

/// Whether the content of a request is to blame, so that it will never be taken.
pub(crate) fn is_invalid(error: &anyhow::Error) -> bool {
    let status = error.downcast_ref().map(|problem: &Problem| problem.status);
    matches!(status, Some(StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE))
}
