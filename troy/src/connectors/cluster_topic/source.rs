//! Reads all held partitions over one stream, which is reopened when the assignment changes or an operator
//! moves the group.

use super::partitions::{GroupSync, Partition, Partitions};
use super::{ClusterTopic, GroupScope};
use crate::connectors::shared::{local_origin, retry_transient};
use crate::event::Port;
use crate::format::Decoder;
use crate::hub::{Clock, Context, Outlet, Phase, Retry};
use crate::prelude::*;
use crate::socket::{AppSocket, Assignment, Offset, RecordStream, error_code, is_transient};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use longshore_api::Code;
use longshore_api::topics::{GapReason, Record, RecordGap, RecordLine};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::rc::Rc;
use tokio::sync::watch;

thread_local! {
    /// The topics that this process reads.
    static CONSUMED_TOPICS: RefCell<BTreeSet<String>> = RefCell::default();
}

/// Reads the topic and commits offsets until the flow stops.
pub(super) async fn run(connector: &ClusterTopic, context: Context<'_>, socket: &AppSocket) -> Result<()> {
    let topic = connector.topic.as_str();
    let busy = context.busy_guard();
    // Two sources of one topic would commit each other's offsets.
    let is_first = CONSUMED_TOPICS.with_borrow_mut(|topics| topics.insert(topic.to_owned()));
    ensure!(is_first, "another connector already reads topic '{topic}'; connect that connector to both pipelines");
    let has_vnodes =
        retry_transient(context, async || socket.partitioned_topic().await).await?.as_deref() == Some(topic);
    let group_env = match connector.group {
        GroupScope::Instance => "LONGSHORE_INSTANCE",
        GroupScope::Task if has_vnodes => {
            bail!("vnodes cannot use a per-task group, because their offsets move between tasks; remove `group`")
        }
        GroupScope::Task => "LONGSHORE_TASK",
    };
    let partitions = Partitions {
        context,
        socket,
        topic,
        group: std::env::var(group_env).unwrap_or_else(|_| context.connector().flow.clone()),
        assignment: watch::Sender::new(has_vnodes.then(Assignment::default)),
        clock: Rc::new(Clock::Replay(0).into()),
        held: RefCell::default(),
        sync: GroupSync::default(),
    };
    let has_started = Cell::new(false);
    let mut assignment = partitions.assignment.subscribe();
    context.mark_ready();
    let read = async {
        let _busy = busy;
        loop {
            tokio::select! {
                biased;
                () = context.wait_for_phase(Phase::Draining) => return Ok(()),
                _ = assignment.changed() => {}
                () = partitions.sync.reopen.notified() => {}
                Err(error) = read(connector, &partitions, &has_started) => return Err(error),
            }
        }
    };
    let commit = async {
        partitions.run_commit_loop().await;
        Ok(())
    };
    tokio::select! {
        never = partitions.watch_assignment(), if has_vnodes => match never {},
        result = async { tokio::try_join!(read, commit) } => result.map(drop),
    }
}

/// Reads this task's partitions, and reconnects after transient errors. Cancel safe: a record whose offset is not yet
/// recorded in the ledger is read again.
async fn read(connector: &ClusterTopic, partitions: &Partitions<'_>, has_started: &Cell<bool>) -> Result<!> {
    let mut retry = partitions.context.retry();
    let error_context = || format!("cannot read topic '{}'", connector.topic);
    loop {
        let error = match Reader::open(connector, partitions).await {
            Ok((mut reader, lines)) => {
                has_started.set(true);
                let Err(error) = reader.read_lines(lines, &mut retry).await;
                error
            }
            Err(error) if is_transient(&error) => error,
            // The topic was deleted. A new one with its name is read from the start.
            Err(error) if has_started.get() && error_code(&error) == Some(Code::NotFound) => {
                partitions.forget_topic();
                error
            }
            Err(error) => return Err(error.context(error_context())),
        };
        retry.back_off(error.context(error_context())).await?;
        // Release back-pressure: the sink side of this connector tracks its own retries.
        retry.mark_up();
    }
}

/// Decodes the records of one stream, and emits each through the outlet of its partition.
struct Reader<'a, 'hub> {
    connector: &'a ClusterTopic,
    partitions: &'a Partitions<'hub>,
    /// For each partition number, the outlet that emits the partition's events, and the partition's progress.
    outlets: BTreeMap<u32, (Outlet<'hub>, Rc<Partition<'hub>>)>,
    decoder: Decoder,
}

impl<'a, 'hub> Reader<'a, 'hub> {
    async fn open(connector: &'a ClusterTopic, partitions: &'a Partitions<'hub>) -> Result<(Self, RecordStream)> {
        let mut outlets = BTreeMap::new();
        let mut from = Vec::new();
        let origin = local_origin("tremor-cluster-topic", Some(connector.topic.clone()));
        for (partition, held) in partitions.reconcile().await? {
            from.push(Offset { partition, offset: held.next_offset.get() });
            outlets.insert(partition, (Outlet::new(held.context, origin.clone()).tracked(&held.ledger), held));
        }
        if from.is_empty() {
            return pending().await;
        }
        let lines = partitions.socket.follow_records(&connector.topic, partitions.sync.topic_id.get(), &from).await?;
        Ok((Self { connector, partitions, outlets, decoder: connector.format.decoder()? }, lines))
    }

    async fn read_lines(&mut self, mut lines: RecordStream, retry: &mut Retry<'_>) -> Result<!> {
        loop {
            let line = lines.next().await?;
            if let RecordLine::Error { error } = &line {
                if error.code == Code::NotFound {
                    self.partitions.forget_topic();
                }
                bail!("{}", error.message);
            }
            retry.reset();
            match line {
                RecordLine::Record(record) => self.emit(record).await?,
                RecordLine::Gap { gap } => self.skip_gap(&gap),
                RecordLine::Progress { progress } => self.partitions.record_progress(&progress),
                _ => {}
            }
        }
    }

    async fn emit(&mut self, mut record: Record) -> Result<()> {
        let Record { partition, offset, time_ms, .. } = record;
        self.partitions.sync.is_caught_up.set(false);
        self.partitions.sync.needs_check.set(true);
        let (outlet, held) =
            self.outlets.get_mut(&partition).context("received a record for a partition that was not requested")?;
        let key = record.key.take().map_or_else(Value::null, Value::from);
        let node = record.node.take();
        let bytes = record.bytes()?;
        let time = time_ms.saturating_mul(1_000_000);
        self.partitions.clock.set(Clock::Replay(time));
        // Pipelines outside a vnode use the wall clock, which would close the windows of a backlog immediately.
        outlet.ingest_ns = held.is_vnode().then_some(time);
        outlet.meta = match node {
            Some(node) => {
                literal!({"cluster_topic": {"partition": partition, "offset": offset, "key": key, "node": node}})
            }
            None => literal!({"cluster_topic": {"partition": partition, "offset": offset, "key": key}}),
        };
        if bytes.is_empty() {
            outlet.emit(Port::Out, Value::null(), outlet.meta.clone()).await;
        } else if self.connector.has_processors {
            outlet.emit_message(&bytes, &self.connector.format).await?;
        } else {
            outlet.feed(&mut self.decoder, &bytes).await;
        }
        held.advance(offset + 1);
        Ok(())
    }

    /// Reports a range of offsets that no longer exists, and advances the partition past it.
    fn skip_gap(&self, RecordGap { partition, from, to, reason }: &RecordGap) {
        let context = self.partitions.context;
        let description = format!("partition {partition} of '{}'", self.connector.topic);
        if *reason == GapReason::Restore {
            context
                .log_error(&anyhow!("{description} resumes at offset {to}: the cluster was restored from a snapshot"));
        } else {
            context.count_unread(
                to.saturating_sub(*from),
                &anyhow!("retention removed unread records from {description}"),
            );
        }
        if let Some((_, held)) = self.outlets.get(partition) {
            held.advance(*to);
        }
    }
}
