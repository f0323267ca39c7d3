//! `longshore recover`: turns one stopped control node into the only member of the cluster.

use super::control_dir::ControlDir;
use super::review::print_next_steps;
use longshore_cli::args::snapshot::Recover;
use longshore_cli::commands::snapshot::format_counts;
use longshore_cli::error::{CliError, Exit};
use longshore_cli::output::{self, Format};
use longshore_storage::{Counts, NewGroup, NodeDataSummary, RestoreReview};
use longshore_wire::{ClusterId, NodeId};
use serde::Serialize;
use std::path::PathBuf;

/// The Raft log position and cluster state found in a stopped control node's data directory.
#[derive(Serialize)]
struct NodeStateJson {
    cluster: String,
    cluster_id: ClusterId,
    node: NodeId,
    /// The Raft term of the node's last log entry.
    last_term: u64,
    /// The index of the node's last Raft log entry.
    last_index: u64,
    /// The last Raft log index that the node knows to be committed; `None` if it is unknown.
    committed: Option<u64>,
    voters: Vec<Voter>,
    kv_revision: u64,
    /// The number of nodes, apps, keys and other objects in the cluster state.
    counts: Counts,
}

/// A voting member of the Raft group, in the JSON output of `longshore recover`.
#[derive(Serialize)]
struct Voter {
    id: NodeId,
    name: Option<String>,
}

/// The JSON output of `longshore recover --accept-lost-writes`.
#[derive(Serialize)]
struct RecoveryReport {
    /// The node's state before the recovery.
    #[serde(flatten)]
    previous_state: NodeStateJson,
    /// The recovered node, which is now the only member of the cluster.
    #[serde(rename = "founded")]
    recovered: RecoveredNodeJson,
    /// What the operator must check after the recovery, such as credentials that are valid again.
    review: RestoreReview,
}

/// The control node that a recovery has created.
#[derive(Serialize)]
struct RecoveredNodeJson {
    node: NodeId,
    /// The Raft log index at which the recovered cluster starts.
    index: u64,
    /// The directory that holds the node's data from before the recovery.
    #[serde(rename = "kept")]
    backup_dir: Option<PathBuf>,
}

/// Runs `longshore recover`. Without `--accept-lost-writes`, only prints the node's state and fails.
pub(crate) async fn recover(args: &Recover, format: Format) -> anyhow::Result<()> {
    let dir = ControlDir::find(&args.node)?;
    if !args.accept_lost_writes {
        let copy = longshore_migrate::converted_control_dir(&dir.path)?;
        let remains = longshore_storage::inspect(copy.as_ref().map_or(&dir.path, |copy| copy.path()))?;
        if format == Format::Json {
            output::json(&to_json(&remains))?
        } else {
            print(&remains)?
        }
        let message = "nothing was changed. Use this only if a majority of the voters is permanently lost:\n\
                   1. Run it on every remaining control node, and choose the one with the highest last term; if terms are \
                   equal, the one with the highest last index.\n\
                   2. On that node, run it again with --accept-lost-writes. Writes that only the lost nodes had stored are lost.";
        return Err(CliError::new(Exit::Conflict, message).into());
    }
    longshore_migrate::migrate_control_dir(&dir.path)?;
    let (remains, group) = longshore_storage::recover(&dir.path).await?;
    if format == Format::Json {
        let NewGroup { node, index, backup_dir: kept, review } = group;
        return output::json(&RecoveryReport {
            previous_state: to_json(&remains),
            recovered: RecoveredNodeJson { node, index, backup_dir: kept },
            review,
        });
    }
    print(&remains)?;
    print_next_steps(&group, &dir, &remains.cluster)
}

fn print(summary: &NodeDataSummary) -> anyhow::Result<()> {
    let committed_summary = match summary.committed {
        Some(committed) if committed < summary.last_index => {
            format!(
                "up to {committed}; the last {} log entries may also be committed, and are retained",
                summary.last_index - committed
            )
        }
        Some(_) => "everything".to_owned(),
        None => "unknown; all log entries are retained".to_owned(),
    };
    let voter = |(id, name): &(NodeId, Option<String>)| match name {
        Some(name) => format!("{name} ({id})"),
        None => id.to_string(),
    };
    let rows = [
        ("cluster", format!("{} ({})", summary.cluster, summary.cluster_id)),
        ("node", summary.node.to_string()),
        ("last entry", format!("term {}, index {}", summary.last_term, summary.last_index)),
        ("committed", committed_summary),
        ("voters", summary.voters.iter().map(voter).collect::<Vec<_>>().join(", ")),
        ("contains", format!("{}; KV revision {}", format_counts(&summary.counts), summary.kv_revision)),
    ];
    rows.iter().try_for_each(|(name, text)| output::line(&format!("{name:<10} {}", output::sanitize(text))))
}

fn to_json(summary: &NodeDataSummary) -> NodeStateJson {
    let NodeDataSummary { cluster, cluster_id, node, last_term, last_index, committed, voters, kv_revision, counts } =
        summary.clone();
    let voters = voters.into_iter().map(|(id, name)| Voter { id, name }).collect();
    NodeStateJson { cluster, cluster_id, node, last_term, last_index, committed, voters, kv_revision, counts }
}
