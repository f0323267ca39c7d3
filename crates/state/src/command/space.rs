//! Which commands the cluster still commits while the disks of its control nodes are nearly full.

use crate::command::Command;
use crate::flows::record::DesiredInstanceState;
use crate::outboxes::OutboxCommand;
use crate::queue::QueueCommand;
use crate::secrets::SecretCommand;
use crate::topics::TopicCommand;
use crate::webhooks::WebhookCommand;
use longshore_wire::kv::{KvRequest, TxnOp};

/// A command's claim to the last free disk space, from the weakest to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SpacePriority {
    /// The command adds records to a topic. It is rejected first, to leave room for all others.
    Records,
    /// The command stores data, and is rejected.
    None,
    /// The cluster or a task sends the command by itself, to free space or to let a stop complete. There is no end to
    /// such commands, so they must leave space for the operator's.
    Automatic,
    /// An operator frees space with the command.
    Operator,
}

impl Command {
    fn appends_records(&self) -> bool {
        match self {
            Self::Audited { command: write, .. } | Self::Fenced { write, .. } | Self::ByTask { write, .. } => {
                write.appends_records()
            }
            Self::Append(_) => true,
            Self::Outbox(OutboxCommand::Deliver { batch, .. }) => !batch.appends.is_empty(),
            Self::Txn(txn) => txn.operations().any(|op| matches!(op, TxnOp::Append(_))),
            Self::Topic(TopicCommand::Checkpoint(checkpoint)) => checkpoint.part > 0 || !checkpoint.results.is_empty(),
            _ => false,
        }
    }

    /// Whether this command may enter the log although the disks are nearly full.
    pub fn space_priority(&self) -> SpacePriority {
        match self {
            _ if self.appends_records() => SpacePriority::Records,
            Self::Audited { command, .. } if command.space_priority() > SpacePriority::None => SpacePriority::Operator,
            Self::Planned { request: Some(request), .. } => request.space_priority(),
            Self::Fenced { write, .. } | Self::ByTask { write, .. } => write.space_priority(),
            Self::Txn(txn) if !txn.operations().any(|op| matches!(op, TxnOp::Put { .. } | TxnOp::Append(_))) => {
                SpacePriority::Automatic
            }
            Self::Topic(TopicCommand::Create { .. }) => SpacePriority::None,
            Self::Queue(QueueCommand::Add { .. } | QueueCommand::Start { .. }) => SpacePriority::None,
            Self::Topic(_)
            // A queued file is freed when its last target ends.
            | Self::Queue(_)
            | Self::Kv(KvRequest::Delete { .. })
            // Not the expiry of a lease, whose renewals are being rejected.
            | Self::RevokeLease { renewals: None, .. }
            | Self::RemoveApp { .. }
            | Self::PurgeApp { .. }
            | Self::DropVersions(_)
            | Self::SetDataLocation { present: false, .. }
            | Self::Secret(SecretCommand::Remove(_))
            | Self::Webhook(WebhookCommand::Remove(_))
            | Self::RemoveNode { .. }
            | Self::HoldDeletions { .. }
            // The full disk itself must be announced.
            | Self::Problem(_)
            // An app or a topic can be removed only after its tasks have stopped and their workers have reported that,
            // which may be after a restart of the nodes.
            | Self::SetInstance { desired: DesiredInstanceState::Stopped, .. }
            | Self::StopTask(_)
            | Self::Outbox(OutboxCommand::Report { .. })
            | Self::ReportTasks { .. }
            | Self::ReportChanges { .. }
            | Self::RegisterControl(_)
            | Self::RegisterWorker(_)
            | Self::SetAlive { .. }
            | Self::SetRing { .. }
            | Self::SetConnected { .. } => SpacePriority::Automatic,
            _ => SpacePriority::None,
        }
    }
}
