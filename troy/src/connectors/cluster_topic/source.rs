//! Reads all held partitions over one stream, which is reopened when the assignment changes or an operator
//! moves the group.

use super::commit::Committer;
use super::cursor::Cursor;
use super::partitions::{GroupSync, Partitions};
use super::{ClusterTopic, GroupScope};
use crate::connectors::shared::{local_origin, retry_transient};
use crate::event::{RecordId, Trace};
use crate::format::Decoder;
use crate::hub::{Context, Outlet, Phase, Retry};
use crate::log::log_line;
use crate::prelude::*;
use crate::socket::{AppSocket, Assignment, Offset, RecordStream, error_code, is_transient};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use longshore_api::Code;
use longshore_api::topics::{GapReason, ReadProgress, Record, RecordGap, RecordLine};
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
        held: RefCell::default(),
        diverged: RefCell::default(),
        pending: Rc::default(),
        sync: GroupSync::default(),
    };
    let committer = Committer::new(&partitions);
    let has_started = Cell::new(false);
    let mut assignment = partitions.assignment.subscribe();
    context.mark_ready();
    let read = async {
        let _busy = busy;
        loop {
            tokio::select! {
                biased;
                () = context.wait_for_phase(Phase::Draining) => break,
                _ = assignment.changed() => {}
                () = partitions.sync.reopen.notified() => {}
                Err(error) = read(connector, &partitions, &committer, &has_started) => return Err(error),
            }
        }
        // A replay that has not finished can commit nothing, so a stop must not wait for its results.
        partitions.cursors().iter().filter(|it| it.is_replaying()).for_each(|it| partitions.discard(it.number()));
        Ok(())
    };
    tokio::select! {
        never = partitions.watch_assignment(), if has_vnodes => match never {},
        never = partitions.hand_over(), if has_vnodes => match never {},
        never = partitions.watch_group() => match never {},
        result = async { tokio::try_join!(read, committer.run()) } => result.map(drop),
    }
}

/// Reads this task's partitions, and reconnects after transient errors. Cancel safe: a record whose offset is not yet
/// recorded in the ledger is read again.
async fn read<'hub>(
    connector: &ClusterTopic,
    partitions: &Partitions<'hub>,
    committer: &Committer<'_, 'hub>,
    has_started: &Cell<bool>,
) -> Result<!> {
    let mut retry = partitions.context.retry();
    let error_context = || format!("cannot read topic '{}'", connector.topic);
    loop {
        let error = match Reader::open(connector, partitions, committer).await {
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
    committer: &'a Committer<'a, 'hub>,
    cursors: Vec<Rc<Cursor<'hub>>>,
    /// For each partition number: its outlet, its cursor, and its index there.
    outlets: BTreeMap<u32, (Outlet<'hub>, Rc<Cursor<'hub>>, usize)>,
    decoder: Decoder,
    /// No vnode has anything to do before this time.
    due_ns: u64,
}

impl<'a, 'hub> Reader<'a, 'hub> {
    async fn open(
        connector: &'a ClusterTopic,
        partitions: &'a Partitions<'hub>,
        committer: &'a Committer<'a, 'hub>,
    ) -> Result<(Self, RecordStream)> {
        let mut outlets = BTreeMap::new();
        let mut from = Vec::new();
        let origin = local_origin("tremor-cluster-topic", Some(connector.topic.clone()));
        let cursors = partitions.reconcile().await?;
        for cursor in &cursors {
            for (index, partition) in cursor.partitions.iter().enumerate() {
                from.push(Offset { partition: partition.number, offset: partition.next_offset.get() });
                let outlet = Outlet::new(cursor.context, origin.clone()).tracked(&cursor.ledger);
                outlets.insert(partition.number, (outlet, cursor.clone(), index));
            }
        }
        if from.is_empty() {
            return pending().await;
        }
        let lines = partitions.socket.follow_records(&connector.topic, partitions.sync.topic_id.get(), &from).await?;
        let decoder = connector.format.decoder()?;
        Ok((Self { connector, partitions, committer, cursors, outlets, decoder, due_ns: 0 }, lines))
    }

    async fn read_lines(&mut self, mut lines: RecordStream, retry: &mut Retry<'_>) -> Result<!> {
        for cursor in &self.cursors {
            self.finish_replay(cursor).await;
        }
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
                RecordLine::Gap { gap } => self.skip_gap(&gap).await,
                RecordLine::Progress { progress } => self.follow_progress(&progress).await,
                _ => {}
            }
        }
    }

    async fn follow_progress(&mut self, progress: &ReadProgress) {
        if progress.caught_up && self.partitions.sync.has_checkpoints.get() {
            for cursor in &self.cursors {
                cursor.follow_time(progress.time_ms.saturating_mul(1_000_000)).await;
            }
            self.due_ns = 0;
        }
        self.partitions.record_progress(progress);
    }

    /// Records arrive in the order of their times, so each of them moves all vnodes.
    async fn advance_all(&mut self, time_ns: u64) {
        let vnodes = || self.cursors.iter().filter_map(|cursor| cursor.vnode.as_ref());
        for vnode in vnodes() {
            vnode.advance(time_ns).await;
        }
        self.due_ns = vnodes().map(|vnode| vnode.due_ns()).min().unwrap_or(u64::MAX);
    }

    /// Ends the cursor's replay, if it has read the records of its checkpoint.
    async fn finish_replay(&self, cursor: &Cursor<'hub>) {
        if !cursor.has_reached_checkpoint() {
            return;
        }
        let diverged = cursor.finish_replay().await;
        let mut known = self.partitions.diverged.borrow_mut();
        if diverged.is_empty() {
            return drop(known.remove(&cursor.number()));
        }
        // Reading everything again would not bring those records back, but would repeat the results of other groups.
        if cursor.has_gap.get() {
            let windows = diverged.join("`, `");
            let error =
                anyhow!("open groups of `{windows}` have lost records; those that began in the gap are dropped");
            return self.partitions.context.log_error(&error);
        }
        log_line(format_args!(
            "warning: connector {}: the records of partition {} now fall into other groups or windows of `{}`, so some of them \
             may count twice",
            self.partitions.context.connector().name(),
            cursor.number(),
            diverged.join("`, `"),
        ));
        known.entry(cursor.number()).or_default().extend(diverged);
        self.partitions.restart(cursor.number());
    }

    async fn emit(&mut self, mut record: Record) -> Result<()> {
        let Record { partition, offset, time_ms, .. } = record;
        let time_ns = time_ms.saturating_mul(1_000_000);
        self.partitions.sync.caught_up.set(None);
        self.partitions.sync.needs_check.set(true);
        if time_ns >= self.due_ns {
            self.advance_all(time_ns).await;
        }
        let (outlet, cursor, index) =
            self.outlets.get_mut(&partition).context("received a record for a partition that was not requested")?;
        let (cursor, index) = (cursor.clone(), *index);
        cursor.follow_time(time_ns).await;
        if let Some(vnode) = &cursor.vnode {
            self.due_ns = self.due_ns.min(vnode.due_ns());
            let id = RecordId { lane: partition, offset };
            let is_repeat = offset < cursor.partitions[index].first_new_offset;
            outlet.trace = Some(Trace { id, time_ns: vnode.now_ns(), is_repeat, is_result: false });
            // Pipelines outside a vnode use the wall clock, which would close the windows of a backlog immediately.
            outlet.ingest_ns = Some(time_ns);
        }
        let key = record.key.take().map_or_else(Value::null, Value::from);
        let node = record.node.take();
        let bytes = record.bytes()?;
        outlet.meta = match node {
            Some(node) => {
                literal!({"cluster_topic": {"partition": partition, "offset": offset, "key": key, "node": node}})
            }
            None => literal!({"cluster_topic": {"partition": partition, "offset": offset, "key": key}}),
        };
        let events = if self.connector.has_processors {
            outlet.decode_record(&mut self.connector.format.decoder()?, &bytes, true).await
        } else {
            outlet.decode_record(&mut self.decoder, &bytes, false).await
        };
        outlet.emit_record(events, || self.committer.has_room(cursor.is_replaying())).await;
        cursor.advance(index, offset + 1);
        self.finish_replay(&cursor).await;
        Ok(())
    }

    /// Reports a range of offsets that no longer exists, and advances the partition past it.
    async fn skip_gap(&self, RecordGap { partition, from, to, reason }: &RecordGap) {
        let context = self.partitions.context;
        let description = format!("partition {partition} of '{}'", self.connector.topic);
        if *reason == GapReason::Restore {
            context
                .log_error(&anyhow!("{description} resumes at offset {to}: the cluster was restored from a snapshot"));
        } else {
            let cause = if *reason == GapReason::Damage { "damage to the control nodes' disks" } else { "retention" };
            context
                .count_unread(to.saturating_sub(*from), &anyhow!("{cause} removed unread records from {description}"));
        }
        if let Some((_, cursor, index)) = self.outlets.get(partition) {
            cursor.has_gap.update(|has_gap| has_gap || *reason != GapReason::Restore);
            cursor.advance(*index, *to);
            self.finish_replay(cursor).await;
        }
    }
}
