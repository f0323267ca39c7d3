//! Control nodes and cluster-wide limits. Reads return the local view of the responding node, so they work without a
//! quorum.

use crate::snapshots::SnapshotSchedule;
use serde::{Deserialize, Deserializer};

routes! {
    /// Shows the leader, the feature level and the health of each control node.
    STATUS: GET "/v1/cluster", Read, ((), ()) -> Json<ClusterStatus>;
    /// Shows the desired number of voters and the current voters.
    VOTERS: GET "/v1/cluster/voters", Read, ((), ()) -> Json<Voters>;
    /// Sets the desired number of voters.
    SET_VOTERS: PUT "/v1/cluster/voters", Admin, ((), Json<SetVoters>) -> Json<Voters>;
    /// Removes this control node from the cluster permanently, and stops it.
    LEAVE: POST "/v1/cluster/leave", Admin, ((), ()) -> Json<NodeLeft>;
    /// Shows the cluster's limits.
    LIMITS: GET "/v1/cluster/limits", Read, ((), ()) -> Json<ClusterLimits>;
    /// Changes the cluster's limits.
    SET_LIMITS: PUT "/v1/cluster/limits", Admin, ((), Json<SetLimits>) -> Json<ClusterLimits>;
    /// Shows whether strict mode is on, in which workers cannot choose their names and labels.
    STRICT: GET "/v1/cluster/strict", Read, ((), ()) -> Json<StrictMode>;
    /// Turns strict mode on or off. Turning it on adopts the workers' names and configured labels.
    SET_STRICT: PUT "/v1/cluster/strict", Admin, ((), Json<SetStrict>) -> Json<StrictMode>;
}

requests! {
    /// A request to change the number of voters.
    pub struct SetVoters {
        /// The desired number of voting control nodes.
        pub voters: u32,
    }

    /// A request to turn strict mode on or off.
    pub struct SetStrict {
        /// Whether strict mode is to be on.
        pub strict: bool,
        /// Whether to only report what would happen.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub dry_run: bool,
    }

    /// A request to change limits. An absent field is left unchanged; `null` restores the default.
    pub struct SetLimits {
        /// The maximum total size of keys and values, in bytes.
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        pub quota: Option<Option<u64>>,
        /// The maximum number of key writes per second.
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        pub write_limit: Option<Option<u32>>,
        /// The maximum number of workers per credential.
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        pub worker_limit: Option<Option<u32>>,
        /// How many write outcomes are retained to deduplicate retries. Intended for tests.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub outcomes: Option<u32>,
    }
}

responses! {
    /// The status of the cluster, as seen by one control node.
    pub struct ClusterStatus {
        /// The cluster's name.
        pub cluster: String,
        /// The cluster's id; `null` until the node has joined.
        pub cluster_id: Option<String>,
        /// The id of the responding node.
        pub node: String,
        /// The leader's id.
        pub leader: Option<String>,
        /// The leader's name.
        pub leader_name: Option<String>,
        /// The Raft term.
        pub term: u64,
        /// The last committed log index.
        pub committed: Option<u64>,
        /// The last log index that this node has applied.
        pub applied: Option<u64>,
        /// Whether there is a leader with a majority.
        pub quorum: bool,
        /// The status of this node's scheduled backups.
        pub saved_snapshots: Option<SnapshotSchedule>,
        /// The cluster's current feature level.
        pub feature_level: u32,
        /// Whether an operator has pinned the feature level.
        #[serde(default)]
        pub level_held: bool,
        /// The names of the control nodes whose release prevents the feature level from rising.
        #[serde(default)]
        pub held_back_by: Vec<String>,
        /// The desired number of voting control nodes.
        pub voters_wanted: Option<u32>,
        /// Whether a membership change is in progress, so that both the old and the new voters must form a quorum.
        #[serde(default)]
        pub voters_changing: bool,
        /// The control nodes, sorted by name.
        pub members: Vec<Member>,
    }

    /// A control node. Until it has registered, only `id`, `role` and `alive` are known.
    pub struct Member {
        /// The node id.
        pub id: String,
        /// The node's name.
        pub name: Option<String>,
        /// A small number that identifies the node within the cluster.
        pub short_id: Option<u32>,
        /// A counter that increases each time the node starts.
        pub generation: Option<u64>,
        /// The node's Raft role; `null` while it is not in the Raft group.
        pub role: Option<MemberRole>,
        /// Whether the node is connected to the leader. Equal to `answers` if there is no leader.
        pub alive: bool,
        /// The first of `addresses`.
        pub address: Option<String>,
        /// The addresses at which the node can be dialed.
        pub addresses: Vec<String>,
        /// The Longshore release that the node runs.
        pub version: Option<String>,
        /// The build identifier of the node's binary.
        pub build: Option<String>,
        /// The highest feature level that the node has registered.
        pub feature_level: Option<u32>,
        /// Whether the node responded to this status query.
        pub answers: Option<bool>,
        /// How many log entries the node is behind.
        pub lag: Option<u64>,
        /// The state of the node's log and disk. Present if the node responded.
        #[serde(flatten)]
        #[cfg_attr(any(test, not(feature = "exhaustive")), schema(value_type = MemberHealth))]
        pub health: Option<MemberHealth>,
    }

    /// The state of a control node's log and disk.
    pub struct MemberHealth {
        /// The last log index that the node has applied.
        pub applied: Option<u64>,
        /// The size of the Raft log, in bytes.
        #[cfg_attr(any(test, not(feature = "exhaustive")), schema(required = false))]
        pub log_bytes: u64,
        /// The last log index included in the node's latest snapshot.
        pub snapshot: Option<u64>,
        /// The age of the latest snapshot, in milliseconds.
        pub snapshot_age_ms: Option<u64>,
        /// The free disk space, in bytes.
        pub disk_free: Option<u64>,
        /// The total disk space, in bytes.
        pub disk_total: Option<u64>,
        /// Whether the node rejects writes because disk space is low.
        #[serde(default)]
        pub disk_short: bool,
        /// Whether the node has not applied what was committed 5 seconds ago, and so could not take a write.
        #[serde(default)]
        pub behind: bool,
    }

    /// The desired number of voters and the current voters.
    pub struct Voters {
        /// The desired number of voting control nodes.
        pub voters: Option<u32>,
        /// The ids of the current voters.
        pub now: Vec<String>,
    }

    /// Confirms that a control node has left the cluster.
    pub struct NodeLeft {
        /// The id of the node that left.
        pub id: String,
        /// Always true.
        pub left: bool,
        /// The node's own credentials. They stay valid, so the machine can return until they are revoked.
        #[serde(default)]
        pub valid_credentials: Vec<String>,
    }

    /// The setting of strict mode.
    pub struct StrictMode {
        /// Whether strict mode is on, or would be after a dry run.
        pub strict: bool,
        /// Whether nothing was changed, because the request was a dry run.
        pub dry_run: bool,
        /// If the request turns strict mode on: all workers, by name.
        pub adopted: Vec<AdoptedWorker>,
        /// The names of the workers with a shared credential, whose holders can pose as each other.
        pub shared_credential: Vec<String>,
    }

    /// What strict mode takes over from a worker's configuration.
    pub struct AdoptedWorker {
        /// The worker's node id.
        pub id: String,
        /// The name that the worker keeps.
        pub name: String,
        /// The configured labels that the cluster now sets.
        pub labels: String,
    }

    /// The cluster's current limits.
    pub struct ClusterLimits {
        /// The maximum total size of keys and values, in bytes.
        pub quota: u64,
        /// The current total size of keys and values, in bytes.
        pub used: u64,
        /// The maximum number of key writes per second.
        pub write_limit: Option<u32>,
        /// The maximum number of workers per credential.
        pub worker_limit: u32,
        /// After the quota was set: a warning if a control node has too little memory or disk space for it.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub warning: Option<String>,
    }
}

enums! {
    /// A control node's role in the Raft group.
    pub enum MemberRole {
        /// The node votes and counts toward the quorum.
        Voter,
        /// The node replicates the log but does not vote.
        Learner,
    }
}

/// Deserializes a present field as `Some`, which distinguishes `null` from an absent field.
fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Option<T>>, D::Error> {
    Option::deserialize(deserializer).map(Some)
}
