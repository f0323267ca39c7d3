//! Persists the queue of audit records to a file, and commits the records whenever there is a quorum.

use crate::consensus::Group;
use crate::consensus::audit::QueuedRecord;
use futures_util::future::join_all;
use longshore_spawn::spawn_blocking;
use longshore_state::{AUDIT_DROPPED_KIND, CLUSTER_ACTOR, Category, Command, NewEvent};
use longshore_storage::durable;
use longshore_wire::kv::WriteId;
use longshore_wire::level::FLOOR;
use longshore_wire::{Code, NodeId, decode, encode};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// A file in the data directory. It holds the queued records and the count of dropped records, as MessagePack.
const QUEUE_FILE: &str = "audit-queue";
/// Maximum number of audit records that are committed in one batch.
const MAX_BATCH_RECORDS: usize = 64;
/// The delay before a failed commit of an audit record is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The interval between summary records for callers that have exceeded their audit budget.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(5);
/// The audit budgets (per-caller limits on audit records) of idle callers are evicted after this many summary
/// intervals, that is, once a minute.
const SUMMARIES_PER_EVICTION: usize = 12;

/// Runs until `stop` is cancelled, and then saves the records that are still queued.
pub(crate) async fn run(group: Group, me: NodeId, dir: PathBuf, stop: CancellationToken) {
    load(&group, &dir).await;
    let background_loops =
        async { tokio::join!(commit_loop(&group), summary_loop(&group), record_leader_terms(&group, me)) };
    let save_loop = async {
        let mut content = group.audit().queue.subscribe();
        content.mark_changed();
        let mut is_saved = true;
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                _ = content.changed() => {}
                () = sleep(SUMMARY_INTERVAL), if !is_saved => {}
            }
            is_saved = save(&group, &dir).await;
        }
    };
    tokio::join!(stop.run_until_cancelled(background_loops), save_loop);
    queue_summaries(&group);
    save(&group, &dir).await;
}

/// Restores the audit queue from its file. An unreadable file is reported as an `audit.dropped` event.
async fn load(group: &Group, dir: &Path) {
    let stored = match tokio::fs::read(dir.join(QUEUE_FILE)).await {
        Ok(bytes) => decode(&bytes).map_err(|error| error.to_string()),
        Err(error) if error.kind() == ErrorKind::NotFound => return,
        Err(error) => Err(error.to_string()),
    };
    match stored {
        Ok((records, dropped)) => group.audit().queue.restore(records, dropped),
        Err(error) => {
            let text = format!("a control node could not read its queued audit records: {error}");
            tracing::warn!("{text}");
            group.record(CLUSTER_ACTOR, NewEvent::action(AUDIT_DROPPED_KIND, text));
        }
    }
}

/// Writes the audit queue to its file, or removes the file if the queue is empty. Returns whether that succeeded.
async fn save(group: &Group, dir: &Path) -> bool {
    let (group, dir) = (group.clone(), dir.to_owned());
    let save_task = spawn_blocking(move || {
        let content = group.audit().queue.subscribe().borrow().clone();
        let result = if content.records.is_empty() {
            std::fs::remove_file(dir.join(QUEUE_FILE))
        } else {
            durable::replace_file(&dir, QUEUE_FILE, |out| out.write_all(&encode(&(&content.records, content.dropped))))
        };
        group.audit().queue.mark_saved(&content);
        match result {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                tracing::warn!(%error, "cannot save audit records; they are only in memory");
                false
            }
            _ => true,
        }
    });
    save_task.await.unwrap_or(false)
}

/// Commits the queued audit records in batches, oldest first.
async fn commit_loop(group: &Group) {
    let queue = &group.audit().queue;
    let mut content = queue.subscribe();
    while content.wait_for(|content| !content.records.is_empty()).await.is_ok() {
        // Wait for a quorum first. Otherwise each record would retry independently, and they could be reordered.
        while group.read_index().await.is_err() {
            sleep(RETRY_DELAY).await;
        }
        let batch: Vec<Arc<QueuedRecord>> = content.borrow().records.iter().take(MAX_BATCH_RECORDS).cloned().collect();
        join_all(batch.iter().map(|record| commit_one(group, record))).await;
        let dropped = queue.pop(batch.len());
        if dropped > 0 {
            let text = format!("a control node dropped {dropped} audit records, because its queue was full");
            group.record(CLUSTER_ACTOR, NewEvent::action(AUDIT_DROPPED_KIND, text).with("count", dropped));
        }
    }
}

/// Retries until the record is committed.
async fn commit_one(group: &Group, QueuedRecord { write, who, time_ms, event }: &QueuedRecord) {
    let mut write = *write;
    loop {
        let command = Command::RecordEvent { who: who.clone(), time_ms: *time_ms, event: event.clone() };
        match group.propose_with_id(Some(write), command).await {
            Ok(_) => return,
            // An earlier attempt may have succeeded. A duplicate is better than a missing record.
            Err(failure) if failure.code == Code::Forgotten => {
                write = WriteId { since: group.committed_index(), ..write }
            }
            Err(failure) => tracing::debug!(%failure, "failed to commit an audit record; retrying"),
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Periodically queues summaries of the writes that exceeded their audit budget, and evicts idle budgets.
async fn summary_loop(group: &Group) {
    loop {
        for _ in 0..SUMMARIES_PER_EVICTION {
            sleep(SUMMARY_INTERVAL).await;
            queue_summaries(group);
        }
        group.audit().budgets.evict_idle(Instant::now());
    }
}

/// Queues a summary record for each caller whose writes exceeded its audit record limit.
fn queue_summaries(group: &Group) {
    for (caller, event) in group.audit().budgets.take_summaries() {
        group.record(&caller, event);
    }
}

/// Records a `leader.changed` event for each term in which this node is the leader.
async fn record_leader_terms(group: &Group, me: NodeId) {
    let _ = group.changed().wait_for(|()| group.state().level() >= FLOOR).await;
    let mut leadership = group.leadership();
    let mut recorded_term = None;
    while let Ok(term) = leadership
        .wait_for(|current| current.is_leader && Some(current.term) != recorded_term)
        .await
        .map(|current| current.term)
    {
        let name = group.state().nodes().node_name(me);
        let event = NewEvent::new(Category::Cluster, "leader.changed", format!("{name} leads in term {term}"));
        group.record(CLUSTER_ACTOR, event.with_node(me, &name).with("term", term));
        recorded_term = Some(term);
    }
}
