//! Audit events for writes to keys, leases and topics. They name the affected objects, and never include a value.

use crate::command::Command;
use crate::event::{Category, NewEvent, list_names};
use crate::outcome::Reply;
use crate::topics::TopicCommand;
use longshore_wire::kv::{KvReply, KvRequest, TxnOp};
use longshore_wire::level::PIN_KEY;

/// A summary of a data command: the objects that it writes, without their values.
#[derive(Debug)]
pub struct DataWrite {
    /// The event kind, such as `kv.put`.
    pub kind: &'static str,
    /// The name of the event detail that holds the object.
    field: &'static str,
    /// The start of the event's text, such as "wrote key".
    verb: &'static str,
    /// The names of the keys, leases, topics or groups that the command writes.
    objects: Vec<String>,
    /// The objects that a transaction writes if its conditions do not hold.
    otherwise: Vec<String>,
}

impl DataWrite {
    /// Summarizes a command; `None` if it does not write data.
    pub fn from_command(command: &Command) -> Option<Self> {
        let write =
            |kind, verb, field, object| Self { kind, field, verb, objects: vec![object], otherwise: Vec::new() };
        Some(match command {
            Command::Kv(KvRequest::Put { key, .. }) => write("kv.put", "wrote key", "key", key.clone()),
            Command::Kv(KvRequest::Delete { key, .. }) => write("kv.delete", "deleted key", "key", key.clone()),
            Command::GrantLease { .. } => write("lease.granted", "granted lease", "lease", String::new()),
            Command::RevokeLease { lease, .. } => write("lease.revoked", "revoked lease", "lease", lease.to_string()),
            Command::Append(append) => write("topic.append", "appended to topic", "topic", append.topic.clone()),
            Command::Topic(TopicCommand::Commit(commit)) => {
                write("topic.commit", "committed offsets of", "group", format!("{}/{}", commit.topic, commit.group))
            }
            Command::Txn(txn) => {
                let [objects, otherwise] =
                    [&txn.then, &txn.otherwise].map(|ops| ops.iter().filter_map(describe_operation).collect());
                Self { kind: "kv.txn", field: "operations", verb: "ran a transaction:", objects, otherwise }
            }
            _ => return None,
        })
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

    /// Builds the audit event; `None` if the reply shows that nothing changed.
    pub(super) fn into_event(self, reply: &Reply) -> Option<NewEvent> {
        let Self { kind, field, verb, .. } = self;
        let objects = self.changed_objects(reply);
        let event = NewEvent::new(Category::Data, kind, format!("{verb} {}", list_names(&objects)));
        Some(match (kind, objects.first()?.as_str()) {
            ("kv.put", PIN_KEY) => NewEvent::action("cluster.level_held", "pinned the feature level".to_owned()),
            ("kv.delete", PIN_KEY) => {
                NewEvent::action("cluster.level_released", "unpinned the feature level".to_owned())
            }
            ("kv.txn", _) => event.with(field, &objects),
            (_, object) => event.with(field, object),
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
