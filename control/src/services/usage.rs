//! Collects how tasks use services. The figures are not replicated: each owner caches those of its workers.

use super::Services;
use futures_util::future::join_all;
use longshore_state::State;
use longshore_wire::service::{MAX_SERVICES_PER_FLOW, UpstreamUsage};
use longshore_wire::{Code, Failure, NodeId, class, decode, encode, shorten};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The workers of a control node that does not respond completely within this time are omitted.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A page ends once it has this size. Pages share a session with Raft messages, and must not delay them.
const PAGE_BYTES: usize = 256 * 1024;
/// The maximum number of entries per worker. At their size limits, they fit into a message together with a full page.
const MAX_ENTRIES: usize = 1024;
/// The length limit of an entry's names: an app name, a slash and a service name.
const MAX_NAME_BYTES: usize = 64 + 1 + 64;
/// An entry's messages are truncated to this length.
const MAX_MESSAGE_BYTES: usize = 512;

/// The usage of several workers.
type WorkersUsage = Vec<(NodeId, Arc<[UpstreamUsage]>)>;

impl Services {
    /// The usage that the workers of all reachable control nodes have reported.
    pub(crate) async fn usage(&self) -> HashMap<NodeId, Vec<UpstreamUsage>> {
        let remote = join_all(self.0.peers.connected().into_iter().map(|peer| self.fetch_usage(peer))).await;
        let mut usage = HashMap::new();
        for result in remote {
            match result {
                Ok(workers) => usage.extend(workers),
                Err(failure) => tracing::debug!(%failure, "failed to get the service usage from a control node"),
            }
        }
        usage.extend(self.local_usage().into_iter().map(|(worker, entries)| (worker, entries.to_vec())));
        usage
    }

    /// The usage that this node's connected workers have reported.
    pub(crate) fn local_usage(&self) -> WorkersUsage {
        self.0.proxies.service_usage()
    }

    /// Responds to another control node: the usage of this node's workers that follow `after`, or nothing at the end.
    pub(crate) fn usage_page(&self, after: Option<NodeId>) -> WorkersUsage {
        page(self.local_usage(), after)
    }

    /// Reduces a worker's report to its own tasks, and bounds its size.
    pub(crate) fn trim_usage(&self, worker: NodeId, reported: Vec<UpstreamUsage>) -> Arc<[UpstreamUsage]> {
        trim(&self.0.group.state(), worker, reported)
    }

    /// Requests all pages of one control node.
    async fn fetch_usage(&self, peer: NodeId) -> Result<Vec<(NodeId, Vec<UpstreamUsage>)>, Failure> {
        let deadline = Instant::now() + COLLECT_TIMEOUT;
        let mut workers: Vec<(NodeId, Vec<UpstreamUsage>)> = Vec::new();
        while let Some(remaining) = deadline.checked_duration_since(Instant::now()) {
            let after = workers.last().map(|(worker, _)| *worker);
            let reply = self.0.peers.request(peer, class::SERVICE_SUMMARIES, encode(&after), remaining).await?;
            let page: Vec<_> = decode(&reply).map_err(|error| Failure::new(Code::Unsupported, error.to_string()))?;
            if page.is_empty() {
                break;
            }
            workers.extend(page);
        }
        Ok(workers)
    }
}

fn page(mut workers: WorkersUsage, after: Option<NodeId>) -> WorkersUsage {
    workers.retain(|(worker, _)| Some(*worker) > after);
    workers.sort_unstable_by_key(|(worker, _)| *worker);
    let mut bytes = 0;
    let has_room = |worker: &(NodeId, Arc<[UpstreamUsage]>)| {
        let had_room = bytes < PAGE_BYTES;
        bytes += encode(worker).len();
        had_room
    };
    workers.into_iter().take_while(has_room).collect()
}

fn trim(state: &State, worker: NodeId, reported: Vec<UpstreamUsage>) -> Arc<[UpstreamUsage]> {
    let limit = (state.flows().tasks().on(worker).count() * MAX_SERVICES_PER_FLOW).min(MAX_ENTRIES);
    let is_valid = |entry: &UpstreamUsage| {
        entry.name.len().max(entry.service.len()) <= MAX_NAME_BYTES
            && state.flows().task(&entry.task).is_some_and(|task| task.node == worker)
    };
    // A truncated string keeps its capacity, and its clone does not.
    let truncate = |message: String| shorten(message, MAX_MESSAGE_BYTES).as_str().to_owned();
    let entries = reported.into_iter().filter(is_valid).take(limit).map(|entry| UpstreamUsage {
        failure: entry.failure.map(|failure| Failure { message: truncate(failure.message), ..failure }),
        direct_error: entry.direct_error.map(truncate),
        ..entry
    });
    entries.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::TaskId;

    fn entry() -> UpstreamUsage {
        UpstreamUsage {
            task: TaskId("till-1".to_owned()),
            name: "db".to_owned(),
            service: "shop/sql".to_owned(),
            path: None,
            open: 0,
            connections: 0,
            failures: 0,
            bytes_sent: 0,
            bytes_received: 0,
            failure: None,
            direct_error: None,
        }
    }

    #[test]
    fn pages_contain_each_worker_once() {
        let all: WorkersUsage = (1..=5000).rev().map(|id| (NodeId::from_u128(id), [entry()].into())).collect();
        let mut seen: Vec<NodeId> = Vec::new();
        loop {
            let next = page(all.clone(), seen.last().copied());
            assert!(encode(&next).len() < PAGE_BYTES + 1024);
            if next.is_empty() {
                break;
            }
            seen.extend(next.iter().map(|(worker, _)| *worker));
        }
        assert_eq!(seen, (1..=5000).map(NodeId::from_u128).collect::<Vec<_>>());
    }

    #[test]
    fn usage_of_unknown_tasks_is_dropped() {
        assert!(trim(&State::default(), NodeId::from_u128(1), vec![entry()]).is_empty());
    }
}
