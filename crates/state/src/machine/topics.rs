//! Topic commands, and transactions, which span keys and topics.

use crate::kv::check_txn;
use crate::machine::{ROOM, State};
use crate::outcome::{At, Outcome, RANGE_BYTES, Reply};
use crate::topics::{TopicCommand, Topics};
use longshore_wire::kv::{KvReply, Txn, TxnOp};
use longshore_wire::topic::Append;
use longshore_wire::{Code, Failure};

impl State {
    pub const fn topics(&self) -> &Topics {
        &self.topics
    }

    pub(super) fn append(&mut self, at: At, append: &Append) -> Outcome {
        self.room_after(at.room, append)?;
        self.topics.append(append, at.now_ms).map(Reply::Appended)
    }

    /// Applies a transaction atomically. Topics are changed in a clone, which is discarded if any operation is
    /// rejected.
    pub(super) fn txn(&mut self, at: At, txn: &Txn) -> Outcome {
        check_txn(txn)?;
        let room = txn.operations().try_fold(at.room, |room, op| match op {
            TxnOp::Append(append) => self.room_after(room, append),
            _ => Ok(room),
        })?;
        let mut topics = self.topics.clone();
        // The first reply in an entry gets the full budget, so that a transaction within the limits can always succeed.
        let room = if at.room == ROOM { ROOM } else { room };
        let reply = self.kv.txn(txn, room, |op| match op {
            TxnOp::Append(append) => topics.append(append, at.now_ms).map(KvReply::Appended),
            TxnOp::Commit(commit) => topics.commit(commit).map(|()| KvReply::Committed),
            _ => Err(Failure::new(Code::Internal, "not a topic operation")),
        })?;
        self.topics = topics;
        Ok(Reply::Txn(reply))
    }

    /// The reply budget that remains after the largest reply that this append can produce.
    fn room_after(&self, room: usize, append: &Append) -> Result<usize, Failure> {
        let partitions = self.topics.get(&append.topic).map_or(0, |topic| topic.partitions() as usize);
        // The outcome is unknown, because another copy of the same request may still be in flight.
        let busy = || Failure::unknown(Code::Busy, "too many large replies at once; retry the same request");
        room.checked_sub(append.records.len().min(partitions) * RANGE_BYTES).ok_or_else(busy)
    }

    pub(super) fn change_topics(&mut self, at: At, command: &TopicCommand) -> Outcome {
        match command {
            TopicCommand::Create { topic, partitions, keep } if self.topics.get(topic).is_none() => {
                let id = self.next_stamp(at);
                self.topics.create(id, topic, partitions.unwrap_or(1), keep.unwrap_or_default())
            }
            TopicCommand::Create { topic, partitions, keep } => self.topics.check_same(topic, *partitions, *keep),
            TopicCommand::SetKeep { topic, keep } => self.topics.set_keep(topic, *keep),
            TopicCommand::Delete { topic } => self.check_no_consumer(topic).and_then(|()| self.topics.delete(topic)),
            TopicCommand::Commit(commit) => self.topics.commit(commit),
            TopicCommand::DeleteGroup { topic, group } => self.topics.delete_group(topic, group),
            TopicCommand::Expire { topic } => self.topics.expire(topic, at.now_ms),
            TopicCommand::SetQuota { bytes } => self.topics.set_quota(*bytes),
        }?;
        Ok(Reply::Done)
    }
}
