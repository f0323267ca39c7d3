//! The health of each control node's log, snapshots and disk, for operators. Any node can query all the others.

use super::Group;
use crate::clock;
use bytes::Bytes;
use longshore_spawn::JoinSet;
use longshore_storage::{Log, LogError, Shortfall, SpaceLevel, TopicFiles};
use longshore_wire::info::DiskFault;
use longshore_wire::peer::NodeHealth;
use longshore_wire::{Code, Failure, NodeId, class, decode};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Duration;
use sysinfo::{Process, ProcessRefreshKind, ProcessesToUpdate, System};

/// Timeout for a health request. It is short because operators check health mostly when some nodes are unresponsive.
const HEALTH_REQUEST_TIMEOUT: Duration = Duration::from_millis(700);

/// A node that has not applied this many of the entries that it knows to be committed is not ready.
const MAX_LAG_ENTRIES: u64 = 10_000;

/// The memory of the machine in bytes, or the limit of this process's control group if that is lower.
static MEMORY_TOTAL: LazyLock<Option<u64>> = LazyLock::new(|| {
    let mut system = System::new().ok()?;
    system.refresh_memory();
    let pid = sysinfo::get_current_pid().ok()?;
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, ProcessRefreshKind::nothing());
    let limits = system.process(pid).and_then(Process::cgroup_limits).or_else(|| system.cgroup_limits());
    let totals = limits.map(|limits| limits.total_memory).into_iter().chain([system.total_memory()]);
    totals.filter(|bytes| *bytes > 0).min()
});

/// The state of this node's log and snapshots.
pub(crate) struct StorageStatus {
    log: Log,
    /// The newest snapshot.
    pub(crate) snapshot: Option<SnapshotInfo>,
}

/// A snapshot on disk.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SnapshotInfo {
    /// The last log index that it includes.
    pub(crate) index: u64,
    /// File size in bytes.
    pub(crate) size: u64,
    /// Time since it was written on this node; `None` if the file system does not report it.
    pub(crate) age: Option<Duration>,
}

impl Group {
    pub(crate) fn storage_status(&self) -> StorageStatus {
        let engine = self.engine();
        let snapshot = engine.snapshots.newest().map(|file| SnapshotInfo {
            index: file.meta.applied.map_or(0, |position| position.index),
            size: file.size,
            age: file.modified().and_then(|created| created.elapsed().ok()),
        });
        StorageStatus { log: engine.log.clone(), snapshot }
    }

    /// Whether the group has failed on this node because stored data is corrupt.
    pub(crate) fn is_corrupt(&self) -> bool {
        matches!(self.engine().log.fatal_error(), Some(LogError::Corrupt { .. }))
    }

    /// Describes the disk if it is nearly full, in which case this node does not accept writes or lead.
    pub(crate) fn low_disk_error(&self) -> Option<String> {
        let disk = &self.engine().disk;
        (disk.level() < SpaceLevel::Sufficient).then(|| disk.to_string())
    }

    /// The named readiness checks. This node can serve requests if all of them pass.
    pub(crate) fn readiness(&self) -> [(&'static str, Result<(), Failure>); 5] {
        let status = self.status();
        let me = self.engine().node;
        let require = |ok: bool, code: Code, message: &str| if ok { Ok(()) } else { Err(Failure::new(code, message)) };
        let fail_on = |error: Option<String>| error.map_or(Ok(()), |error| Err(Failure::new(Code::Unavailable, error)));
        let is_member = status.voters.contains(&me) || status.learners.contains(&me);
        let has_leader = self.leadership().borrow().leader.is_some();
        let lag = status.committed.unwrap_or(0).saturating_sub(status.applied.unwrap_or(0));
        let lag_error = (lag > MAX_LAG_ENTRIES)
            .then(|| format!("{lag} committed log entries are not applied yet; this node is catching up"));
        [
            (
                "member",
                require(is_member, Code::Unavailable, "the leader has not added this node to the Raft group yet"),
            ),
            ("leader", require(has_leader, Code::NoQuorum, "no leader is known; see `longshore cluster status`")),
            ("applied", fail_on(lag_error)),
            ("log", fail_on(self.storage_status().log_error())),
            ("disk", fail_on(self.low_disk_error())),
        ]
    }

    pub(crate) fn topic_files(&self) -> &TopicFiles {
        &self.engine().topic_files
    }

    /// Whether this node can store this many bytes, and still accept writes.
    pub(crate) fn has_room(&self, bytes: u64) -> bool {
        self.engine().disk.fits(bytes)
    }

    pub(crate) fn upload_room(&self) -> Option<u64> {
        self.engine().disk.upload_room()
    }

    /// Set if the data directory cannot be written, whatever its free space.
    pub(crate) fn disk_fault(&self) -> Option<DiskFault> {
        longshore_archive::space::disk_fault(&self.engine().disk.lock_file())
    }

    /// The health of this node.
    pub(crate) fn health(&self) -> NodeHealth {
        let status = self.status();
        let storage = self.storage_status();
        let (disk_free, disk_total) = self.engine().disk.free_and_total_bytes().unzip();
        let age = storage.snapshot.and_then(|snapshot| snapshot.age);
        let (_, last) = self.engine().log.bounds();
        let Shortfall { missing, damaged_topics } = self.topic_files().shortfall(self.state().topics());
        NodeHealth {
            missing_segments: missing,
            damaged_topics,
            refuses_records: !self.engine().disk.has_room_for_records(),
            last: last.map(|last| last.index),
            applied: status.applied,
            log_bytes: storage.log_bytes(),
            snapshot: storage.snapshot.map(|snapshot| snapshot.index),
            snapshot_age_ms: age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
            disk_free,
            disk_total,
            disk_short: self.low_disk_error().is_some(),
            snapshot_bytes: self.engine().snapshots.total_bytes(),
            memory_total: *MEMORY_TOTAL,
            is_behind: !self.is_caught_up(),
            term: self.engine().log.vote().map_or(0, |vote| vote.term),
            last_term: last.map_or(0, |last| last.term),
            voters: status.voters,
            stored: self.engine().reversion.stored(),
            clock_ms: Some(clock::machine_ms()),
            cluster_time_ms: clock::is_set().then(clock::now_ms),
        }
    }

    /// Asks all control nodes which of them could take a write now, and have all records.
    pub(crate) async fn writable_nodes(&self) -> BTreeSet<NodeId> {
        let is_complete = |health: &NodeHealth| health.can_write() && health.missing_segments == 0;
        self.health_of_all()
            .await
            .into_iter()
            .filter_map(|(node, health)| is_complete(&health).then_some(node))
            .collect()
    }

    /// The health of all control nodes. Nodes that do not respond in time are omitted.
    pub(crate) async fn health_of_all(&self) -> BTreeMap<NodeId, NodeHealth> {
        let mut requests = JoinSet::new();
        let peers = &self.engine().peers;
        for node in peers.connected() {
            let peers = peers.clone();
            requests.spawn(async move {
                let reply = peers.request(node, class::RAFT_HEALTH, Bytes::new(), HEALTH_REQUEST_TIMEOUT).await;
                let unreadable =
                    |error| Failure::new(Code::Unsupported, format!("cannot decode the health response: {error}"));
                (node, reply.and_then(|reply| decode::<NodeHealth>(&reply).map_err(unreadable)))
            });
        }
        let committed = self.committed_index();
        let mut reports = BTreeMap::from([(self.engine().node, self.health())]);
        while let Some(Ok((node, response))) = requests.join_next().await {
            match response {
                Ok(mut health) => {
                    // During an upgrade from 0.9.0, the other nodes report neither a clock nor whether they are behind.
                    health.is_behind |=
                        health.clock_ms.is_none() && health.applied.unwrap_or(0) + MAX_LAG_ENTRIES < committed;
                    reports.insert(node, health);
                }
                Err(failure) => tracing::debug!(%node, %failure, "a control node did not report its health"),
            }
        }
        reports
    }
}

impl StorageStatus {
    /// Total size of the log's entries in bytes.
    pub(crate) fn log_bytes(&self) -> u64 {
        u64::try_from(self.log.bytes_after(None)).unwrap_or(u64::MAX)
    }

    /// Why the log is no longer writable, or soon will not be.
    pub(crate) fn log_error(&self) -> Option<String> {
        let error = self.log.fatal_error().or_else(|| self.log.space_error().borrow().clone());
        error.map(|error| error.to_string())
    }
}
