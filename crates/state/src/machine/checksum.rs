//! Distinguishes a retried topic write from a different write that reuses its request id. Snapshots store the checksum,
//! so the algorithm must never change.

use crate::command::Command;
use crate::topics::TopicCommand;
use crc32fast::Hasher;
use longshore_wire::kv::TxnOp;
use longshore_wire::topic::{Append, Commit};

/// The CRC-32 of a command's topic appends and offset commits, if it has any, which detects a reused request id. Caller
/// and fence are excluded, since they may differ in a retry.
pub(super) fn checksum(command: &Command) -> Option<u32> {
    let mut hasher = None;
    match command {
        Command::Audited { command, .. }
        | Command::Fenced { write: command, .. }
        | Command::ByTask { write: command, .. } => return checksum(command),
        Command::Append(append) => add_append(hasher.get_or_insert_default(), append),
        Command::Topic(TopicCommand::Commit(commit)) => add_commit(hasher.get_or_insert_default(), commit),
        Command::Txn(txn) => txn.operations().for_each(|op| match op {
            TxnOp::Append(append) => add_append(hasher.get_or_insert_default(), append),
            TxnOp::Commit(commit) => add_commit(hasher.get_or_insert_default(), commit),
            _ => {}
        }),
        _ => {}
    }
    hasher.map(Hasher::finalize)
}

/// Feeds a topic append into the checksum.
fn add_append(hasher: &mut Hasher, append: &Append) {
    add_bytes(hasher, append.topic.as_bytes());
    for record in &append.records {
        hasher.update(&record.partition.unwrap_or(u32::MAX).to_le_bytes());
        add_bytes(hasher, record.key.as_deref().unwrap_or_default().as_bytes());
        add_bytes(hasher, &record.value);
    }
}

/// Feeds a commit of consumer offsets into the checksum.
fn add_commit(hasher: &mut Hasher, commit: &Commit) {
    add_bytes(hasher, commit.topic.as_bytes());
    add_bytes(hasher, commit.group.as_bytes());
    for offset in &commit.offsets {
        hasher.update(&offset.partition.to_le_bytes());
        hasher.update(&offset.offset.to_le_bytes());
    }
}

/// Feeds a byte string into the checksum, preceded by its length.
fn add_bytes(hasher: &mut Hasher, bytes: &[u8]) {
    hasher.update(&(bytes.len() as u64).to_le_bytes());
    hasher.update(bytes);
}
