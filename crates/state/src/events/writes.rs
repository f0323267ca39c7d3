//! Audit events for writes to keys, leases and topics. They name the affected objects, and never include a value.

use super::body::{Action, WriteKind};
use crate::command::Command;
use crate::outcome::Reply;
use crate::topics::TopicCommand;
use longshore_wire::kv::{KvReply, KvRequest, TxnOp};
use longshore_wire::level::PIN_KEY;

/// A summary of a data command: the objects that it writes, without their values.
#[derive(Debug)]
pub struct DataWrite {
    kind: WriteKind,
    /// The names of the keys, leases, topics or groups that the command writes.
    objects: Vec<String>,
    /// The objects that a transaction writes if its conditions do not hold.
    otherwise: Vec<String>,
}

impl DataWrite {
    /// Summarizes a command; `None` if it does not write data.
    pub fn from_command(command: &Command) -> Option<Self> {
        let write = |kind, object| Self { kind, objects: vec![object], otherwise: Vec::new() };
        Some(match command {
            Command::Kv(KvRequest::Put { key, .. }) => write(WriteKind::Put, key.clone()),
            Command::Kv(KvRequest::Delete { key, .. }) => write(WriteKind::Delete, key.clone()),
            Command::GrantLease { .. } => write(WriteKind::GrantLease, String::new()),
            Command::RevokeLease { lease, .. } => write(WriteKind::RevokeLease, lease.to_string()),
            Command::Append(append) => write(WriteKind::Append, append.topic.clone()),
            Command::Topic(TopicCommand::Commit(commit)) => {
                write(WriteKind::Commit, format!("{}/{}", commit.topic, commit.group))
            }
            Command::Topic(TopicCommand::Checkpoint(checkpoint)) => {
                write(WriteKind::Commit, format!("{}/{}", checkpoint.commit.topic, checkpoint.commit.group))
            }
            Command::Txn(txn) => {
                let [objects, otherwise] =
                    [&txn.then, &txn.otherwise].map(|ops| ops.iter().filter_map(describe_operation).collect());
                Self { kind: WriteKind::Txn, objects, otherwise }
            }
            _ => return None,
        })
    }

    /// The kind of the event, such as `kv.put`.
    pub const fn kind(&self) -> &'static str {
        self.kind.words().0
    }

    /// The objects that the command actually changed, given its reply.
    pub fn changed_objects(self, reply: &Reply) -> Vec<String> {
        match reply {
            Reply::Kv(KvReply::Deleted { existed: false, .. }) => Vec::new(),
            Reply::Txn(reply) if reply.unmet.is_some() => self.otherwise,
            Reply::Lease { lease, .. } => vec![lease.to_string()],
            _ => self.objects,
        }
    }

    /// Returns the audit event; `None` if the reply shows that nothing changed.
    pub(super) fn into_action(self, reply: &Reply) -> Option<Action> {
        let kind = self.kind;
        let objects = self.changed_objects(reply);
        Some(match (kind, objects.first()?.as_str()) {
            (WriteKind::Put, PIN_KEY) => Action::PinLevel,
            (WriteKind::Delete, PIN_KEY) => Action::UnpinLevel,
            _ => Action::Write { kind, objects },
        })
    }
}

/// Describes a transaction's write operation, such as `put KEY`; `None` for a read.
fn describe_operation(operation: &TxnOp) -> Option<String> {
    match operation {
        TxnOp::Get { .. } => None,
        TxnOp::Put { key, .. } => Some(format!("put {key}")),
        TxnOp::Delete { key } => Some(format!("delete {key}")),
        TxnOp::Append(append) => Some(format!("append {}", append.topic)),
        TxnOp::Commit(commit) => Some(format!("commit {}/{}", commit.topic, commit.group)),
    }
}
