//! A producer or follower that uses each store's own client library.

use super::{NODES, TOPIC, VALUE, nats};
use crate::cluster::Cluster;
use anyhow::Context as _;
use futures_util::future::BoxFuture;
use longshore_api::topics::{self, NewRecord, RecordLine, RecordsQuery};

/// A client of one of the two systems that the topic benchmark compares.
#[derive(Clone)]
pub(super) enum Client {
    Longshore(longshore_api::Client),
    Nats(Box<async_nats::jetstream::Context>),
}

/// Returns an authenticated HTTP API client for the control node with this index.
pub(super) fn api(cluster: &Cluster, node: usize) -> anyhow::Result<longshore_api::Client> {
    Ok(longshore_api::Client::new(&format!("http://{}", cluster.control[node].address))?.with_token(&cluster.token)?)
}

impl Client {
    /// Connects `count` clients, distributed over the nodes starting with the leader.
    pub(super) async fn connect_all(cluster: &Cluster, count: usize) -> anyhow::Result<Vec<Self>> {
        let leader = cluster.leader().await?;
        let mut clients = Vec::new();
        for number in 0..count {
            let client = Self::Longshore(api(cluster, (leader + number) % NODES)?);
            client.append(1).await?;
            clients.push(client);
        }
        Ok(clients)
    }

    /// Appends `batch` records to the benchmark topic, and waits until all are acknowledged.
    pub(super) async fn append(&self, batch: usize) -> anyhow::Result<()> {
        let appended = match self {
            Self::Nats(context) => return nats::append(context, batch).await,
            Self::Longshore(api) if batch == 1 => api.call(topics::APPEND, [TOPIC]).bytes(VALUE).await?,
            Self::Longshore(api) => api.append(TOPIC, &vec![NewRecord::new(VALUE); batch]).await?,
        };
        anyhow::ensure!(appended.count == batch as u64, "the append stored only {} of {batch} records", appended.count);
        Ok(())
    }

    /// Subscribes at the end of the topic. The returned future completes after receiving `records` records.
    pub(super) async fn follow(&self, records: usize) -> anyhow::Result<BoxFuture<'static, anyhow::Result<()>>> {
        let api = match self {
            Self::Nats(context) => return nats::follow(context, records).await,
            Self::Longshore(api) => api,
        };
        let query = RecordsQuery { from: Some("end".to_owned()), follow: true, ..RecordsQuery::default() };
        let mut reader = api.read_topic(TOPIC, query);
        reader.next_page().await?;
        Ok(Box::pin(async move {
            let mut received = 0;
            while received < records {
                let page = reader
                    .next_page()
                    .await?
                    .context("the topic stream ended before all expected records were received")?;
                received += page.iter().filter(|line| matches!(line, RecordLine::Record(_))).count();
            }
            Ok(())
        }))
    }
}
