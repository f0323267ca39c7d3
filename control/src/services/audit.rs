//! Persists the queue of audit records to a file, and commits the records whenever there is a quorum.

use crate::consensus::Group;
use crate::consensus::audit::Queued;
use futures_util::future::join_all;
use longshore_state::{CLUSTER, Category, Command, NewEvent};
use longshore_storage::durable;
use longshore_wire::kv::WriteId;
use longshore_wire::level::TOPICS;
use longshore_wire::{Code, NodeId, decode, encode};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// A file in the data directory. It holds the queued records and the count of dropped records, as MessagePack.
const FILE: &str = "audit-queue";
const BATCH: usize = 64;
const RETRY: Duration = Duration::from_secs(1);
/// The interval between summary records for callers that have exceeded their audit budget.
const SUMMARY: Duration = Duration::from_secs(5);
/// The budgets of idle callers are evicted once a minute.
const SUMMARIES_PER_EVICTION: usize = 12;

/// Runs until `stop` is cancelled, and then saves the records that are still queued.
pub(crate) async fn run(group: Group, me: NodeId, folder: PathBuf, stop: CancellationToken) {
    load(&group, &folder).await;
    let working = async { tokio::join!(commit(&group), summarize(&group), record_terms(&group, me)) };
    let saving = async {
        let mut content = group.audit().queue.watch();
        content.mark_changed();
        let mut is_saved = true;
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                _ = content.changed() => {}
                () = sleep(SUMMARY), if !is_saved => {}
            }
            is_saved = save(&group, &folder).await;
        }
    };
    tokio::join!(stop.run_until_cancelled(working), saving);
    queue_summaries(&group);
    save(&group, &folder).await;
}

async fn load(group: &Group, folder: &Path) {
    let stored = match tokio::fs::read(folder.join(FILE)).await {
        Ok(bytes) => decode(&bytes).map_err(|error| error.to_string()),
        Err(error) if error.kind() == ErrorKind::NotFound => return,
        Err(error) => Err(error.to_string()),
    };
    match stored {
        Ok((records, dropped)) => group.audit().queue.restore(records, dropped),
        Err(error) => {
            let text = format!("a control node could not read its queued audit records: {error}");
            tracing::warn!("{text}");
            group.record(CLUSTER, NewEvent::action("audit.dropped", text));
        }
    }
}

/// Returns whether the file is up to date.
async fn save(group: &Group, folder: &Path) -> bool {
    let (group, folder) = (group.clone(), folder.to_owned());
    let saving = spawn_blocking(move || {
        let content = group.audit().queue.watch().borrow().clone();
        let result = if content.records.is_empty() {
            std::fs::remove_file(folder.join(FILE))
        } else {
            durable::replace(&folder, FILE, |out| out.write_all(&encode(&(&content.records, content.dropped))))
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
    saving.await.unwrap_or(false)
}

async fn commit(group: &Group) {
    let queue = &group.audit().queue;
    let mut content = queue.watch();
    while content.wait_for(|content| !content.records.is_empty()).await.is_ok() {
        // Wait for a quorum first. Otherwise each record would retry independently, and they could be reordered.
        while group.read_index().await.is_err() {
            sleep(RETRY).await;
        }
        let batch: Vec<Arc<Queued>> = content.borrow().records.iter().take(BATCH).cloned().collect();
        join_all(batch.iter().map(|record| commit_one(group, record))).await;
        let dropped = queue.pop(batch.len());
        if dropped > 0 {
            let text = format!("a control node dropped {dropped} audit records, because its queue was full");
            group.record(CLUSTER, NewEvent::action("audit.dropped", text).with("count", dropped));
        }
    }
}

/// Retries until the record is committed.
async fn commit_one(group: &Group, Queued { write, who, time_ms, event }: &Queued) {
    let mut write = *write;
    loop {
        if group.reaches_level().await {
            let command = Command::Record { who: who.clone(), time_ms: *time_ms, event: event.clone() };
            match group.propose_as(Some(write), command).await {
                Ok(_) => return,
                // An earlier attempt may have succeeded. A duplicate is better than a missing record.
                Err(failure) if failure.code == Code::Forgotten => write = WriteId { since: group.index(), ..write },
                Err(failure) => tracing::debug!(%failure, "failed to commit an audit record; retrying"),
            }
        }
        sleep(RETRY).await;
    }
}

async fn summarize(group: &Group) {
    loop {
        for _ in 0..SUMMARIES_PER_EVICTION {
            sleep(SUMMARY).await;
            queue_summaries(group);
        }
        group.audit().budgets.evict_idle(Instant::now());
    }
}

fn queue_summaries(group: &Group) {
    for (caller, event) in group.audit().budgets.summaries() {
        group.record(&caller, event);
    }
}

/// Records a `leader.changed` event for each term in which this node is the leader.
async fn record_terms(group: &Group, me: NodeId) {
    let _ = group.changed().wait_for(|()| group.state().level() >= TOPICS).await;
    let mut leadership = group.leadership();
    let mut recorded_term = None;
    while let Ok(term) = leadership
        .wait_for(|current| current.is_leader && Some(current.term) != recorded_term)
        .await
        .map(|current| current.term)
    {
        let name = group.state().node_name(me);
        let event = NewEvent::new(Category::Cluster, "leader.changed", format!("{name} leads in term {term}"));
        group.record(CLUSTER, event.with_node(me, &name).with("term", term));
        recorded_term = Some(term);
    }
}
