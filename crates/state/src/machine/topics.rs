//! Topic commands, and transactions, which span keys and topics.

use crate::command::Writer;
use crate::flows::Flows;
use crate::kv::check_txn;
use crate::machine::{MAX_ENTRY_REPLY_BYTES, State};
use crate::outcome::{ApplyContext, Outcome, RANGE_BYTES, Reply};
use crate::topics::{QuotaRule, Stamp, Topic, TopicCommand, Topics};
use longshore_wire::checkpoint::Checkpoint;
use longshore_wire::kv::{KvReply, Txn, TxnOp};
use longshore_wire::level::SAFE_CHANGES;
use longshore_wire::topic::Append;
use longshore_wire::{Code, Failure};

impl State {
    pub const fn topics(&self) -> &Topics {
        &self.topics
    }

    /// Appends records to a topic, if the reply fits the log entry's reply budget.
    pub(super) fn append(&mut self, ctx: ApplyContext, append: &Append, writer: Option<&Writer>) -> Outcome {
        self.budget_after_append(ctx.reply_budget, append)?;
        let node = writer.map(|writer| self.nodes().node_name(writer.node));
        let rule = if is_narrow(&self.flows, writer, &append.topic) { QuotaRule::WithShare } else { self.quota_rule() };
        self.topics.append(append, Stamp::new(ctx.now_ms, node.as_deref()), rule).map(Reply::Appended)
    }

    /// The size of all keys and records.
    pub fn data_bytes(&self) -> u64 {
        self.kv.usage().0 + self.topics.iter().map(Topic::bytes).sum::<u64>()
    }

    /// The size of the keys and records in memory. A snapshot is at least this large.
    pub fn memory_bytes(&self) -> u64 {
        self.kv.usage().0 + self.topics.memory_bytes()
    }

    fn quota_rule(&self) -> QuotaRule {
        if self.level() >= SAFE_CHANGES { QuotaRule::WithReserve } else { QuotaRule::Strict }
    }

    /// Applies a transaction atomically. Topics are changed in a clone, which is discarded if any operation is
    /// rejected.
    pub(super) fn txn(&mut self, ctx: ApplyContext, txn: &Txn, writer: Option<&Writer>) -> Outcome {
        check_txn(txn)?;
        let reply_budget = txn.operations().try_fold(ctx.reply_budget, |reply_budget, op| match op {
            TxnOp::Append(append) => self.budget_after_append(reply_budget, append),
            _ => Ok(reply_budget),
        })?;
        let mut topics = self.topics.clone();
        let quota_rule = self.quota_rule();
        let node = writer.map(|writer| self.nodes().node_name(writer.node));
        let stamp = Stamp::new(ctx.now_ms, node.as_deref());
        let creator = self.creator(writer);
        // The first reply in an entry gets the full budget, so that a transaction within the limits can always succeed.
        let reply_budget = if ctx.reply_budget == MAX_ENTRY_REPLY_BYTES { MAX_ENTRY_REPLY_BYTES } else { reply_budget };
        let scope = self.key_scope(writer);
        let flows = &self.flows;
        let reply = self.kv.txn(txn, scope, reply_budget, |op| match op {
            TxnOp::Append(append) => {
                let rule = if is_narrow(flows, writer, &append.topic) { QuotaRule::WithShare } else { quota_rule };
                topics.append(append, stamp, rule).map(KvReply::Appended)
            }
            TxnOp::Commit(commit) => {
                let is_narrow = is_narrow(flows, writer, &commit.topic);
                topics.commit_as(commit, creator.as_ref(), is_narrow).map(|()| KvReply::Committed)
            }
            _ => Err(Failure::new(Code::Internal, "expected a topic operation (append or commit) in the transaction")),
        })?;
        self.topics = topics;
        Ok(Reply::Txn(reply))
    }

    /// Applies a checkpoint atomically.
    pub(super) fn checkpoint(
        &mut self,
        ctx: ApplyContext,
        checkpoint: &Checkpoint,
        writer: Option<&Writer>,
    ) -> Outcome {
        let node = writer.map(|writer| self.nodes().node_name(writer.node));
        let stamp = Stamp::new(ctx.now_ms, node.as_deref());
        let is_narrow = |topic: &str| is_narrow(&self.flows, writer, topic);
        let source = &checkpoint.commit.topic;
        let mut topics = self.topics.clone();
        topics.checkpoint(
            checkpoint,
            is_narrow(source),
            |topics, commit| topics.commit_as(commit, self.creator(writer).as_ref(), is_narrow(source)),
            |topics, append| {
                let rule = if is_narrow(&append.topic) { QuotaRule::WithShare } else { self.quota_rule() };
                topics.append(append, stamp, rule).map(drop)
            },
        )?;
        if checkpoint.advance_time {
            topics.advance_time(source, ctx.now_ms)?;
        }
        self.topics = topics;
        Ok(Reply::Done)
    }

    /// The reply budget that remains after the largest reply that this append can produce.
    fn budget_after_append(&self, reply_budget: usize, append: &Append) -> Result<usize, Failure> {
        let partitions = self.topics.get(&append.topic).map_or(0, |topic| topic.partitions() as usize);
        // The outcome is unknown, because another copy of the same request may still be in flight.
        let busy =
            || Failure::unknown(Code::Busy, "cannot append: too many large replies at once; retry the same request");
        reply_budget.checked_sub(append.records.len().min(partitions) * RANGE_BYTES).ok_or_else(busy)
    }

    pub(super) fn apply_topic_command(&mut self, ctx: ApplyContext, command: &TopicCommand) -> Outcome {
        match command {
            TopicCommand::Create { topic, partitions, keep } if self.topics.get(topic).is_none() => {
                let id = self.flows.next_revision(ctx);
                self.topics.create(id, topic, partitions.unwrap_or(1), keep.unwrap_or_default())
            }
            TopicCommand::Create { topic, partitions, keep } => {
                self.topics.check_same_settings(topic, *partitions, *keep)
            }
            TopicCommand::SetRetention { topic, keep } => self.topics.set_retention(topic, *keep),
            TopicCommand::Delete { topic } => {
                self.flows.instances.check_no_consumer(topic).and_then(|()| self.topics.delete(topic))
            }
            TopicCommand::Commit(commit) => {
                let creator = self.creator(None);
                self.topics.commit_as(commit, creator.as_ref(), false)
            }
            TopicCommand::Checkpoint(checkpoint) => return self.checkpoint(ctx, checkpoint, None),
            TopicCommand::AssignGroup { topic, group, app } => self.topics.assign_group(topic, group, app),
            TopicCommand::DeleteGroup { topic, group } => self.topics.delete_group(topic, group),
            TopicCommand::Expire { topic } => {
                if self.level() >= longshore_wire::level::SAFE_DEFAULTS {
                    self.topics.date_records(topic, ctx.now_ms)?;
                }
                self.topics.expire(topic, ctx.now_ms)
            }
            TopicCommand::Trim(trim) => self.topics.trim(trim),
            TopicCommand::Seal => Ok(()),
            TopicCommand::SetQuota { bytes } => self.topics.set_quota(*bytes),
        }?;
        Ok(Reply::Done)
    }
}

fn is_narrow(flows: &Flows, writer: Option<&Writer>, topic: &str) -> bool {
    writer.is_some_and(|writer| flows.has_narrow_topic(&writer.task, topic))
}
