//! `cluster_topic`: appends events to a topic, and reads them as a consumer group.

mod commit;
mod cursor;
mod partitions;
mod sink;
mod source;

use super::{Connector, ConnectorSettings};
use crate::format::Format;
use crate::hub::Context;
use crate::socket::AppSocket;
use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use std::time::Duration;
use tokio::time::sleep;

/// An upload counts as advancing for one second for each this many bytes, which is a link of 128 kbit/s.
const MIN_UPLOAD_BYTES_PER_SECOND: usize = 16 << 10;
/// The topic of the cluster's own events.
const BUILT_IN_TOPIC: &str = "events";

/// Why a request waits without an error: the worker holds it until it is connected.
pub(super) const CLUSTER_IS_SILENT: &str =
    "the cluster does not respond; the worker may be offline, or its link very slow";

/// The `cluster_topic` connector, which reads records from a topic of the cluster or appends records to it.
pub(super) struct ClusterTopic {
    topic: String,
    group: GroupScope,
    format: Format,
    /// Pre- and postprocessors are stateful, so with them each record needs its own decoder or encoder.
    has_processors: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    topic: String,
    #[serde(default)]
    group: GroupScope,
}

/// The consumer group under which a source commits its offsets.
#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum GroupScope {
    /// One consumer group for the whole flow instance, so committed offsets carry over when a partition moves to
    /// another task.
    #[default]
    Instance,
    /// One group per task. Each task receives every record, regardless of the other tasks' progress.
    Task,
}

impl Connector for ClusterTopic {
    const IS_TOPIC: bool = true;
    const SUPPORTS_RECONNECT: bool = true;

    fn new(settings: &ConnectorSettings) -> Result<Self> {
        let has_processors = !settings.preprocessors.is_empty() || !settings.postprocessors.is_empty();
        let Config { group, .. } = settings.config()?;
        Ok(Self { topic: configured_topic(settings)?, group, format: settings.format()?, has_processors })
    }

    fn input_obstacle(&self) -> Option<String> {
        (self.topic == BUILT_IN_TOPIC).then(|| {
            format!("the topic '{BUILT_IN_TOPIC}' is built in and read-only; write to a topic of another name")
        })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let socket = AppSocket::open().context("cluster_topic")?;
        context.set_silence_cause(CLUSTER_IS_SILENT);
        let read = async {
            if context.has_output() {
                context.hub.is_resuming.set(true);
                return source::run(&self, context, &socket).await;
            }
            ensure!(self.group == GroupScope::Instance, "`group` has no effect on a sink; remove it");
            context.mark_ready();
            Ok(())
        };
        tokio::try_join!(read, sink::run(&self, context, &socket)).map(drop)
    }
}

/// Runs a request that sends `bytes` to the cluster. Only the worker sees them move, and it fails the request if they
/// do not, so a large first attempt does not show the connector as blocked.
pub(super) async fn upload<T>(context: Context<'_>, bytes: usize, request: impl Future<Output = T>) -> T {
    let mut request = std::pin::pin!(request);
    if context.connector().down_count.get() == 0 {
        for _ in 0..bytes / MIN_UPLOAD_BYTES_PER_SECOND {
            tokio::select! {
                biased;
                result = &mut request => return result,
                () = sleep(Duration::from_secs(1)) => context.record_progress(),
            }
        }
    }
    request.await
}

/// Returns the validated topic name from the settings of a `cluster_topic` connector.
pub(crate) fn configured_topic(settings: &ConnectorSettings) -> Result<String> {
    let Config { topic, .. } = settings.config()?;
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_allowed = |c: char| is_alphanumeric(c) || "-_.".contains(c);
    ensure!(
        topic.len() <= 64 && topic.starts_with(is_alphanumeric) && topic.chars().all(is_allowed),
        "topic {topic:?}: the name must have 1 to 64 characters of a-z 0-9 - _ . and start with a letter or digit"
    );
    Ok(topic)
}
