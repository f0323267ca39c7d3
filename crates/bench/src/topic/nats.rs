//! Three `nats-server` processes on loopback, with one replicated stream in file storage.

use super::{Client, NODES, TOPIC, VALUE};
use crate::cluster::temporary_dir;
use crate::node::{Node, free_address};
use anyhow::Context as _;
use async_nats::jetstream::consumer::{DeliverPolicy, push};
use async_nats::jetstream::{self, Context, stream};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _};
use std::path::Path;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

/// How long new servers have to form a cluster, which usually takes 2 s.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// In about one start out of 15, the leader of JetStream's metadata group in NATS 2.10 adds only one of the other two
/// servers. A stream with three replicas then fails for good with "no suitable peers for placement".
const MAX_START_ATTEMPTS: u32 = 3;
/// The timeout for creating the stream. A request that arrives before there is a leader gets no response.
const CREATE_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// When the NATS servers sync their files to disk.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Durability {
    /// Sync before each acknowledgement, as Longshore does.
    Always,
    /// Sync every two minutes, which is the NATS default.
    Default,
}

impl Durability {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Always => "nats, sync_interval: always",
            Self::Default => "nats, default",
        }
    }
}

/// A running three-node NATS JetStream cluster.
pub(super) struct Nats {
    /// The servers, with the stream's leader first. Declared before the directory, so that they are killed before it is
    /// removed.
    nodes: Vec<Node>,
    directory: TempDir,
}

impl Nats {
    /// Starts the servers and creates the stream, which retains this many records, or all for -1. Servers that do not form a cluster are replaced by new ones.
    pub(super) async fn start(data: Option<&Path>, sync: Durability, retained: i64) -> anyhow::Result<Self> {
        let mut attempt = 1;
        loop {
            let mut nats = Self::spawn(data, sync)?;
            match nats.wait_for_stream(retained).await {
                Ok(()) => return Ok(nats),
                Err(error) if attempt == MAX_START_ATTEMPTS => return Err(error),
                Err(_) => attempt += 1,
            }
        }
    }

    fn spawn(data: Option<&Path>, sync: Durability) -> anyhow::Result<Self> {
        let directory = temporary_dir(data)?;
        let peers = (0..NODES).map(|_| free_address()).collect::<anyhow::Result<Vec<_>>>()?;
        let routes: Vec<String> = peers.iter().map(|peer| format!("nats://{peer}")).collect();
        let sync = if sync == Durability::Always { "sync_interval: always" } else { "" };
        let mut nodes = Vec::new();
        for (number, peer) in peers.iter().enumerate() {
            let store = directory.path().join(number.to_string());
            let address = free_address()?;
            let file = store.with_extension("conf");
            let log = store.with_extension("log");
            let config = format!(
                "server_name: \"{number}\"\nlisten: \"{address}\"\njetstream {{\nstore_dir: {store:?}\n{sync}\n}}\n\
                 cluster {{\nname: bench\nlisten: \"{peer}\"\nroutes: {routes:?}\n}}\n"
            );
            std::fs::write(&file, config)?;
            let arguments = vec!["-c".into(), file.into()];
            let mut node = Node { executable: "nats-server".into(), arguments, log, address, child: None };
            node.start().context("cannot start nats-server; check that it is installed")?;
            nodes.push(node);
        }
        Ok(Self { nodes, directory })
    }

    /// Creates the stream as soon as the cluster has formed, and moves the stream's leader to the front.
    async fn wait_for_stream(&mut self, retained: i64) -> anyhow::Result<()> {
        let start = Instant::now();
        let leader = loop {
            self.nodes
                .iter_mut()
                .try_for_each(Node::ensure_running)
                .context("nats-server exited; version 2.10 or later is required")?;
            let response = timeout(CREATE_TIMEOUT, create_stream(&self.nodes[0], retained)).await;
            match response.context("no response").flatten() {
                Err(_) if start.elapsed() < START_TIMEOUT => sleep(RETRY_DELAY).await,
                leader => break leader.context("cannot create the NATS JetStream stream")?,
            }
        };
        self.nodes.rotate_left(leader);
        Ok(())
    }

    pub(super) fn dir(&self) -> &Path {
        self.directory.path()
    }

    pub(super) async fn context(&self) -> anyhow::Result<Context> {
        connect(&self.nodes[0]).await
    }

    /// Starts a follower without its data, and waits until it has all records again.
    pub(super) async fn replace_replica(&mut self) -> anyhow::Result<()> {
        let context = self.context().await?;
        let node = &mut self.nodes[NODES - 1];
        node.kill().await?;
        let store = node.log.with_extension("");
        std::fs::rename(&store, store.with_extension("old"))?;
        node.start()?;
        let blocks = |store: &Path| {
            std::fs::read_dir(store.join("jetstream/$G/streams").join(TOPIC).join("msgs")).map_or(0, Iterator::count)
        };
        loop {
            node.ensure_running()?;
            sleep(RETRY_DELAY).await;
            let info = context.get_stream(TOPIC).await.ok().and_then(|stream| stream.cached_info().cluster.clone());
            let is_current = info.is_some_and(|cluster| cluster.replicas.iter().all(|replica| replica.current));
            // The leader counts a replica as current until it has noticed the loss. An index file may be missing.
            if is_current && blocks(&store) + 1 >= blocks(&store.with_extension("old")) {
                return Ok(());
            }
        }
    }

    /// Connects `count` JetStream clients to the cluster.
    pub(super) async fn clients(&self, count: usize) -> anyhow::Result<Vec<Client>> {
        let mut clients = Vec::new();
        for node in self.nodes.iter().cycle().take(count) {
            let context = connect(node).await?;
            append(&context, 1).await?;
            clients.push(Client::Nats(Box::new(context)));
        }
        Ok(clients)
    }
}

async fn connect(node: &Node) -> anyhow::Result<Context> {
    Ok(jetstream::new(async_nats::connect(node.address.to_string()).await?))
}

/// Creates the stream and returns the index of its leader.
async fn create_stream(node: &Node, retained: i64) -> anyhow::Result<usize> {
    let config =
        stream::Config { name: TOPIC.to_owned(), num_replicas: NODES, max_messages: retained, ..Default::default() };
    let stream = connect(node).await?.get_or_create_stream(config).await?;
    let leader = stream.cached_info().cluster.as_ref().and_then(|cluster| cluster.leader.as_ref());
    Ok(leader.context("the NATS JetStream stream has no leader")?.parse()?)
}

/// Publishes a batch in a pipeline, and then waits for all acknowledgements.
pub(super) async fn append(context: &Context, batch: usize) -> anyhow::Result<()> {
    let mut acknowledgements = Vec::new();
    for _ in 0..batch {
        acknowledgements.push(context.publish(TOPIC, VALUE.into()).await?);
    }
    for acknowledgement in acknowledgements {
        acknowledgement.await?;
    }
    Ok(())
}

/// Publishes this many records, in pipelines of a few megabytes.
pub(super) async fn fill(context: &Context, value: &[u8], records: u64) -> anyhow::Result<()> {
    let (value, batch) = (bytes::Bytes::copy_from_slice(value), ((4 << 20) / value.len()).clamp(1, 2000));
    for first in (0..records).step_by(batch) {
        let mut acknowledgements = Vec::new();
        for _ in first..records.min(first + batch as u64) {
            acknowledgements.push(context.publish(TOPIC, value.clone()).await?.into_future());
        }
        futures_util::future::try_join_all(acknowledgements).await?;
    }
    Ok(())
}

/// Reads this many records from the start.
pub(super) async fn read(context: &Context, records: u64) -> anyhow::Result<()> {
    subscribe(context, DeliverPolicy::All, records as usize).await?.await
}

pub(super) async fn follow(
    context: &Context,
    records: usize,
) -> anyhow::Result<BoxFuture<'static, anyhow::Result<()>>> {
    subscribe(context, DeliverPolicy::New, records).await
}

/// Subscribes with the cheapest consumer kind: ordered push, in memory and without acknowledgements.
async fn subscribe(
    context: &Context,
    deliver_policy: DeliverPolicy,
    records: usize,
) -> anyhow::Result<BoxFuture<'static, anyhow::Result<()>>> {
    let deliver_subject = context.client().new_inbox();
    let config = push::OrderedConfig { deliver_subject, deliver_policy, ..Default::default() };
    let mut messages = context.create_consumer_on_stream(config, TOPIC).await?.messages().await?;
    Ok(Box::pin(async move {
        for _ in 0..records {
            messages.next().await.context("the NATS consumer closed before all expected records were received")??;
        }
        Ok(())
    }))
}

/// Deletes the stream's consumers, because abandoned ones would slow down the next round.
pub(super) async fn delete_consumers(context: &Context) -> anyhow::Result<()> {
    let stream = context.get_stream(TOPIC).await?;
    for name in stream.consumer_names().try_collect::<Vec<_>>().await? {
        stream.delete_consumer(&name).await?;
    }
    Ok(())
}
