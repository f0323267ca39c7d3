//! The key-value store for operators, clients and tasks.
//!
//! Writes go through the Raft log. A linearizable read waits for a read index; a local read uses whatever this node has
//! applied. Watches read the change history in this node's state.

mod rate_limit;
mod watch;

pub(crate) use watch::{MAX_BATCH_BYTES as MAX_CHANGES_BYTES, Watch, WatchUpdate, to_kv_change};

use super::task_caller::{TaskCaller, WriteOrigin};
use crate::consensus::Group;
use crate::metrics::write_gauges;
use longshore_http::kv::Store;
use longshore_state::{Command, Reply, State, check_txn};
use longshore_transport::Peer;
use longshore_wire::kv::{
    Consistency, KvChange, KvEntry, KvReply, KvRequest, KvResponse, MAX_KEY_BYTES, MAX_LIST_ENTRIES, MAX_TXN_BYTES,
    MAX_TXN_OPS, MAX_VALUE_BYTES, TxnOp, TxnReply, WriteId,
};
use longshore_wire::rights::SiteKeys;
use longshore_wire::worker::TaskKv;
use longshore_wire::{Code, Failure};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::counter::Counter;
use rate_limit::WriteRateLimit;
use std::fmt;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The maximum number of operators' watches on one node.
const MAX_WATCHES: usize = 4096;
/// The maximum number of key-value watches by tasks on one node. Tasks have a separate limit, so that they cannot
/// starve operators.
const MAX_TASK_WATCHES: usize = 32_768;

/// A handle to the key-value store. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Kv {
    group: Group,
    rate_limit: Arc<WriteRateLimit>,
    watch_permits: Arc<Semaphore>,
    task_watch_permits: Arc<Semaphore>,
    /// Counts how often a watch fell behind the retained history and missed changes.
    gaps: Counter,
    /// The task that this clone serves.
    origin: WriteOrigin,
    /// The keys that its listings and watches show, if it is confined to its site.
    site_keys: Option<SiteKeys>,
}

impl Store for Kv {
    async fn request(&self, id: Option<WriteId>, request: KvRequest) -> Result<KvReply, Failure> {
        self.execute(id, request).await
    }
}

impl Collector for Kv {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let available = self.watch_permits.available_permits() + self.task_watch_permits.available_permits();
        let state = self.group.state();
        let watches = MAX_WATCHES + MAX_TASK_WATCHES - available;
        let (bytes, quota) = state.kv_usage();
        let gauges = [
            ("longshore_kv_revision", "Revision of the key-value store.", Some(state.kv_revision())),
            ("longshore_kv_bytes", "Bytes of keys and values.", Some(bytes)),
            ("longshore_kv_quota_bytes", "Maximum bytes of keys and values.", Some(quota)),
            ("longshore_kv_leases", "Number of active key-value leases.", Some(state.leases().count() as u64)),
            ("longshore_kv_watches", "Number of active key-value watches on this node.", Some(watches as u64)),
        ];
        write_gauges(&mut encoder, gauges)
    }
}

impl Kv {
    pub(crate) fn new(group: Group) -> Self {
        let gaps = group.slow_reader_counter("kv");
        Self {
            group,
            rate_limit: Arc::default(),
            watch_permits: Arc::new(Semaphore::new(MAX_WATCHES)),
            task_watch_permits: Arc::new(Semaphore::new(MAX_TASK_WATCHES)),
            gaps,
            origin: WriteOrigin::default(),
            site_keys: None,
        }
    }

    /// Executes one operation.
    ///
    /// # Errors
    /// [`Code::Invalid`] or [`Code::TooLarge`] for a request that exceeds the limits, [`Code::Conflict`] for a failed
    /// compare-and-set, [`Code::Busy`] above the rate limit, and [`Code::NoQuorum`] without a quorum.
    pub(crate) async fn execute(&self, id: Option<WriteId>, request: KvRequest) -> Result<KvReply, Failure> {
        check_request(&request)?;
        match request {
            KvRequest::Get { key, consistency } => Ok(KvReply::Entry(self.read_state(consistency).await?.kv_get(&key))),
            KvRequest::GetMany { keys, consistency } => get_many(&*self.read_state(consistency).await?, &keys),
            KvRequest::List { prefix, after, limit, consistency } => {
                let state = self.read_state(consistency).await?;
                let (entries, more) = state.kv_list_for(self.site_keys.as_ref(), &prefix, after.as_deref(), limit);
                Ok(KvReply::Entries { entries, more, revision: state.kv_revision() })
            }
            KvRequest::Watch { prefix, from, consistency } => {
                let mut watch = self.watch(prefix, from, consistency).await?;
                let event = if from.is_some() { watch.next().await } else { WatchUpdate::Changes(Vec::new()) };
                Ok(watch.to_reply(event))
            }
            KvRequest::Grant { ttl_ms } => self.grant(id, ttl_ms).await.map(KvReply::Granted),
            KvRequest::Renew { lease } => self.keep_alive(lease).await.map(|ttl_ms| KvReply::Renewed { ttl_ms }),
            KvRequest::Revoke { lease } => self.revoke(id, lease).await.map(|_| KvReply::Revoked),
            KvRequest::Txn(txn) => self.write(id, Command::Txn(txn)).await.and_then(into_kv_reply),
            write => self.write(id, Command::Kv(write)).await.and_then(into_kv_reply),
        }
    }

    /// Grants a lease and returns its id.
    ///
    /// # Errors
    /// [`Code::Invalid`] if the TTL is out of range, [`Code::TooLarge`] if there are too many leases.
    pub(crate) async fn grant(&self, id: Option<WriteId>, ttl_ms: u64) -> Result<u64, Failure> {
        match self.commit(id, Command::GrantLease { ttl_ms }).await? {
            Reply::Lease { lease, .. } => Ok(lease),
            _ => Err(reused_id_failure()),
        }
    }

    /// Renews a lease and returns its TTL in milliseconds.
    ///
    /// # Errors
    /// [`Code::NotFound`] if the lease has expired or was revoked.
    async fn keep_alive(&self, lease: u64) -> Result<u64, Failure> {
        match self.commit(None, Command::RenewLease { lease }).await? {
            Reply::Lease { ttl_ms, .. } => Ok(ttl_ms),
            _ => Err(reused_id_failure()),
        }
    }

    /// Revokes a lease and returns the number of keys that were deleted with it.
    ///
    /// # Errors
    /// [`Code::NotFound`] if the lease has expired or was revoked.
    pub(crate) async fn revoke(&self, id: Option<WriteId>, lease: u64) -> Result<u32, Failure> {
        match self.commit(id, Command::RevokeLease { lease, renewals: None }).await? {
            Reply::LeaseEnded { keys } => Ok(keys),
            _ => Err(reused_id_failure()),
        }
    }

    /// Watches the keys that start with `prefix`, from revision `from` or, without one, from now on.
    ///
    /// # Errors
    /// [`Code::Busy`] if there are too many watches on this node, [`Code::NoQuorum`] without a quorum.
    pub(crate) async fn watch(
        &self,
        prefix: String,
        from: Option<u64>,
        consistency: Consistency,
    ) -> Result<Watch, Failure> {
        if prefix.len() > MAX_KEY_BYTES {
            return Err(too_long_failure("the prefix", prefix.len(), MAX_KEY_BYTES));
        }
        let too_many_watches = || {
            let message = "too many watches on this node's key-value store; use another node, or try again later";
            Failure::new(Code::Busy, message)
        };
        let permit = Arc::clone(&self.watch_permits).try_acquire_owned().map_err(|_| too_many_watches())?;
        let state = self.read_state(consistency).await?;
        let after = from.map_or_else(|| state.kv_revision(), |from| from.saturating_sub(1));
        // A revision above the current one was issued before the cluster was restored from a snapshot.
        let is_future_revision = consistency == Consistency::Linearizable && after > state.kv_revision();
        let start = if is_future_revision { Err(state.kv_revision()) } else { Ok(after) };
        Ok(Watch::new(self.group.clone(), prefix, start, permit, self.gaps.clone()).for_site(self.site_keys.clone()))
    }

    /// Commits a write that counts against the cluster's write rate limit.
    async fn write(&self, id: Option<WriteId>, command: Command) -> Result<Reply, Failure> {
        self.rate_limit.check(&self.group.state())?;
        self.commit(id, command).await
    }

    /// Commits a command without checking the rate limit. For an exclusive task it adds the fencing token, so that the
    /// write is rejected if the task has been replaced.
    async fn commit(&self, id: Option<WriteId>, command: Command) -> Result<Reply, Failure> {
        self.group.admit_user_write()?;
        self.group.propose_with_id(id, self.origin.wrap(command)).await
    }

    /// Executes a task's operation within `apps/<app>/`. The task must be assigned to `worker`.
    ///
    /// # Errors
    /// [`Code::Forbidden`] if the worker has no such task, or the task lacks a right; otherwise as [`Kv::execute`].
    pub(crate) async fn execute_for_task(&self, worker: &Peer, operation: TaskKv) -> Result<KvResponse, Failure> {
        let TaskKv { task, fence, write, request } = operation;
        // To tell who holds a lease, this node must have applied its grant.
        let consistency = match request {
            KvRequest::Renew { .. } | KvRequest::Revoke { .. } => Consistency::Linearizable,
            _ => Consistency::Local,
        };
        let (prefix, request, kv) = {
            let state = self.read_state(consistency).await?;
            let caller = TaskCaller::find(&state, worker, &task, fence)?;
            let prefix = caller.key_prefix();
            let mut request = add_key_prefix(&prefix, request);
            caller.authorize_kv(&mut request)?;
            let watch_permits = Arc::clone(&self.task_watch_permits);
            (
                prefix,
                request,
                Self { origin: caller.origin(), site_keys: caller.site_keys(), watch_permits, ..self.clone() },
            )
        };
        let mut reply = kv.execute(write, request).await?;
        // The task may have lost a right while its watch was waiting.
        if let KvReply::Changes { changes, .. } = &mut reply
            && let Some(keys) = TaskCaller::find(&self.group.state(), worker, &task, fence)?.site_keys()
        {
            changes.retain(|(KvChange::Put(KvEntry { key, .. }) | KvChange::Delete { key, .. })| keys.can_read(key));
        }
        Ok(self.with_index(strip_key_prefix(&prefix, reply)))
    }

    /// Adds the current Raft log index to a reply. A worker or client needs the index for its next write.
    pub(crate) fn with_index(&self, reply: KvReply) -> KvResponse {
        KvResponse { index: self.group.committed_index(), reply }
    }

    /// Returns the applied state, after waiting for a read index if the read is linearizable.
    async fn read_state(&self, consistency: Consistency) -> Result<Arc<State>, Failure> {
        if consistency == Consistency::Linearizable {
            self.group.read_index().await?;
        }
        Ok(self.group.state())
    }
}

fn get_many(state: &State, keys: &[String]) -> Result<KvReply, Failure> {
    let (mut results, mut bytes) = (Vec::with_capacity(keys.len()), 0);
    for key in keys {
        let entry = state.kv_get(key);
        bytes += key.len() + entry.as_ref().map_or(0, |entry| entry.value.len());
        if bytes > MAX_TXN_BYTES {
            let message = format!("the transaction would read more than {MAX_TXN_BYTES} bytes; split it");
            return Err(Failure::new(Code::TooLarge, message));
        }
        results.push(KvReply::Entry(entry));
    }
    Ok(KvReply::Txn(TxnReply { revision: state.kv_revision(), unmet: None, results }))
}

fn into_kv_reply(reply: Reply) -> Result<KvReply, Failure> {
    match reply {
        Reply::Kv(reply) => Ok(reply),
        Reply::Txn(reply) => Ok(KvReply::Txn(reply)),
        _ => Err(reused_id_failure()),
    }
}

/// Returns the error for a write whose request id was already used by a different request.
fn reused_id_failure() -> Failure {
    Failure::unknown(
        Code::Conflict,
        "the request id was already used for a different request; use a unique id for each write",
    )
}

/// Prepends `prefix` to every key in a request.
fn add_key_prefix(prefix: &str, request: KvRequest) -> KvRequest {
    let prefixed = |key: String| format!("{prefix}{key}");
    match request {
        KvRequest::Get { key, consistency } => KvRequest::Get { key: prefixed(key), consistency },
        KvRequest::GetMany { keys, consistency } => {
            KvRequest::GetMany { keys: keys.into_iter().map(prefixed).collect(), consistency }
        }
        KvRequest::Put { key, value, lease, expect } => KvRequest::Put { key: prefixed(key), value, lease, expect },
        KvRequest::Delete { key, expect } => KvRequest::Delete { key: prefixed(key), expect },
        KvRequest::List { prefix, after, limit, consistency } => {
            KvRequest::List { prefix: prefixed(prefix), after: after.map(prefixed), limit, consistency }
        }
        KvRequest::Watch { prefix, from, consistency } => {
            KvRequest::Watch { prefix: prefixed(prefix), from, consistency }
        }
        KvRequest::Grant { .. } | KvRequest::Renew { .. } | KvRequest::Revoke { .. } => request,
        KvRequest::Txn(mut txn) => {
            for compare in &mut txn.compare {
                compare.key.insert_str(0, prefix);
            }
            for op in txn.then.iter_mut().chain(&mut txn.otherwise) {
                if let TxnOp::Put { key, .. } | TxnOp::Delete { key } | TxnOp::Get { key } = op {
                    key.insert_str(0, prefix);
                }
            }
            KvRequest::Txn(txn)
        }
    }
}

/// Removes `prefix` from every key in a reply.
fn strip_key_prefix(prefix: &str, mut reply: KvReply) -> KvReply {
    let strip = |key: &mut String| {
        if key.starts_with(prefix) {
            key.drain(..prefix.len());
        }
    };
    match &mut reply {
        KvReply::Entry(Some(entry)) => strip(&mut entry.key),
        KvReply::Entries { entries, .. } => entries.iter_mut().for_each(|entry| strip(&mut entry.key)),
        KvReply::Txn(txn) => {
            txn.results = txn.results.drain(..).map(|result| strip_key_prefix(prefix, result)).collect()
        }
        KvReply::Changes { changes, .. } => {
            for change in changes {
                match change {
                    KvChange::Put(entry) => strip(&mut entry.key),
                    KvChange::Delete { key, .. } => strip(key),
                }
            }
        }
        KvReply::Entry(None) | KvReply::Granted(_) | KvReply::Written { .. } | KvReply::Deleted { .. } => (),
        KvReply::Appended(_) | KvReply::Committed | KvReply::Renewed { .. } | KvReply::Revoked => (),
    }
    reply
}

/// Validates key, value and list sizes before a request is proposed, so that nothing oversized enters the Raft log.
fn check_request(request: &KvRequest) -> Result<(), Failure> {
    match request {
        KvRequest::Get { key, .. } | KvRequest::Delete { key, .. } => check_key(key),
        KvRequest::GetMany { keys, .. } if keys.len() > MAX_TXN_OPS => {
            let message = format!("the transaction reads {} keys; the limit is {MAX_TXN_OPS}", keys.len());
            Err(Failure::new(Code::TooLarge, message))
        }
        KvRequest::GetMany { keys, .. } => keys.iter().try_for_each(|key| check_key(key)),
        KvRequest::Txn(txn) => check_txn(txn),
        KvRequest::Grant { .. } | KvRequest::Renew { .. } | KvRequest::Revoke { .. } | KvRequest::Watch { .. } => {
            Ok(())
        }
        KvRequest::Put { key, value, .. } => {
            check_key(key)?;
            check_value(value.len())
        }
        KvRequest::List { prefix, after, limit, .. } => {
            let length = prefix.len().max(after.as_ref().map_or(0, String::len));
            if length > MAX_KEY_BYTES {
                return Err(too_long_failure("a prefix or key", length, MAX_KEY_BYTES));
            }
            if !(1..=MAX_LIST_ENTRIES).contains(limit) {
                return Err(Failure::new(
                    Code::Invalid,
                    format!("invalid limit {limit} for a key listing: it must be between 1 and {MAX_LIST_ENTRIES}"),
                ));
            }
            Ok(())
        }
    }
}

fn check_key(key: &str) -> Result<(), Failure> {
    match key.len() {
        0 => Err(Failure::new(Code::Invalid, "the key is empty")),
        length if length > MAX_KEY_BYTES => Err(too_long_failure("the key", length, MAX_KEY_BYTES)),
        _ => Ok(()),
    }
}

fn check_value(length: usize) -> Result<(), Failure> {
    if length > MAX_VALUE_BYTES { Err(too_long_failure("the value", length, MAX_VALUE_BYTES)) } else { Ok(()) }
}

fn too_long_failure(subject: &str, length: usize, limit: usize) -> Failure {
    Failure::new(Code::TooLarge, format!("{subject} is too long: it has {length} bytes; the limit is {limit}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_keys_are_confined_to_the_app_prefix() {
        let list = KvRequest::List {
            prefix: "a".to_owned(),
            after: Some("ab".to_owned()),
            limit: 1,
            consistency: Consistency::Local,
        };
        let KvRequest::List { prefix, after, .. } = add_key_prefix("apps/x/", list) else {
            panic!("expected a list request")
        };
        assert_eq!((prefix.as_str(), after.as_deref()), ("apps/x/a", Some("apps/x/ab")));
        let entry =
            KvEntry { key: "apps/x/a".to_owned(), value: vec![], revision: 1, created_revision: 1, lease: None };
        let KvReply::Entry(Some(entry)) = strip_key_prefix("apps/x/", KvReply::Entry(Some(entry))) else {
            panic!("expected an entry")
        };
        assert_eq!(entry.key, "a");
    }

    #[test]
    fn key_and_value_sizes_are_limited() {
        let put = |key: usize, value: usize| check_request(&KvRequest::put("k".repeat(key), vec![0; value]));
        assert!(put(1, 0).is_ok() && put(MAX_KEY_BYTES, MAX_VALUE_BYTES).is_ok());
        assert_eq!(put(0, 0).unwrap_err().code, Code::Invalid);
        assert_eq!(put(MAX_KEY_BYTES + 1, 0).unwrap_err().code, Code::TooLarge);
        assert_eq!(put(1, MAX_VALUE_BYTES + 1).unwrap_err().code, Code::TooLarge);
    }
}
