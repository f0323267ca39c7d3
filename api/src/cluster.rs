//! The control nodes and the cluster's limits. Reads show what the asked node knows, so they work without a quorum.

use crate::snapshots::SnapshotSchedule;
use serde::{Deserialize, Deserializer};

routes! {
    /// Shows the leader, the feature level and the health of each control node.
    STATUS: GET "/v1/cluster", Read, ((), ()) -> Json<ClusterStatus>;
    /// Shows the voters.
    VOTERS: GET "/v1/cluster/voters", Read, ((), ()) -> Json<Voters>;
    /// Sets the number of voters.
    SET_VOTERS: PUT "/v1/cluster/voters", Admin, ((), Json<SetVoters>) -> Json<Voters>;
    /// Removes this control node from the cluster permanently, and stops it.
    LEAVE: POST "/v1/cluster/leave", Admin, ((), ()) -> Json<NodeLeft>;
    /// Shows the cluster's limits.
    LIMITS: GET "/v1/cluster/limits", Read, ((), ()) -> Json<ClusterLimits>;
    /// Changes the cluster's limits.
    SET_LIMITS: PUT "/v1/cluster/limits", Admin, ((), Json<SetLimits>) -> Json<ClusterLimits>;
}

requests! {
    /// A change of the number of voters.
    pub struct SetVoters {
        /// How many control nodes should vote.
        pub voters: u32,
    }

    /// A change of limits. An absent field changes nothing; `null` restores the default.
    pub struct SetLimits {
        /// Bytes of keys and values.
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        pub quota: Option<Option<u64>>,
        /// Key writes per second.
        #[serde(default, alias = "brake", deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        pub write_limit: Option<Option<u32>>,
        /// Workers per credential.
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        pub worker_limit: Option<Option<u32>>,
        /// How many outcomes of writes are kept for retries. For tests.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub outcomes: Option<u32>,
    }
}

responses! {
    /// The cluster, as one control node sees it.
    pub struct ClusterStatus {
        /// Its name.
        pub cluster: String,
        /// Its id; `null` until the node has joined.
        pub cluster_id: Option<String>,
        /// The id of the node that answers.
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
        /// This node's scheduled backups.
        pub saved_snapshots: Option<SnapshotSchedule>,
        /// The feature level in force.
        pub feature_level: u32,
        /// Whether an operator holds the level.
        #[serde(default)]
        pub level_held: bool,
        /// The control nodes whose release keeps the level from rising.
        #[serde(default)]
        pub held_back_by: Vec<String>,
        /// How many control nodes should vote.
        pub voters_wanted: Option<u32>,
        /// Whether both the old and the new voters are needed for a quorum.
        #[serde(default)]
        pub voters_changing: bool,
        /// The control nodes, by name.
        pub members: Vec<Member>,
    }

    /// A control node. Until it has registered, only `id`, `role` and `alive` are known.
    pub struct Member {
        /// Its id.
        pub id: String,
        /// Its name.
        pub name: Option<String>,
        /// Its short id.
        pub short_id: Option<u32>,
        /// Rises with every boot.
        pub generation: Option<u64>,
        /// `null` while it is outside the Raft group.
        pub role: Option<MemberRole>,
        /// Whether it is connected to the leader. Without a leader, the same as `answers`.
        pub alive: bool,
        /// The first of `addresses`.
        pub address: Option<String>,
        /// Where it can be dialled.
        pub addresses: Vec<String>,
        /// Its release.
        pub version: Option<String>,
        /// Its build.
        pub build: Option<String>,
        /// The highest level that it has registered.
        pub feature_level: Option<u32>,
        /// Whether it answered just now.
        pub answers: Option<bool>,
        /// How many log entries it lacks.
        pub lag: Option<u64>,
        /// Present if it answered.
        #[serde(flatten)]
        #[schema(value_type = MemberHealth)]
        pub health: Option<MemberHealth>,
    }

    /// The log and disk of a control node.
    pub struct MemberHealth {
        /// The last log index that it has applied.
        pub applied: Option<u64>,
        /// The size of its log.
        #[schema(required = false)]
        pub log_bytes: u64,
        /// The last log index in its newest snapshot.
        pub snapshot: Option<u64>,
        /// The age of that snapshot.
        pub snapshot_age_ms: Option<u64>,
        /// Free bytes on its disk.
        pub disk_free: Option<u64>,
        /// The size of its disk.
        pub disk_total: Option<u64>,
        /// Whether it refuses writes for lack of space.
        #[serde(default)]
        pub disk_short: bool,
    }

    /// The wanted and the actual voters.
    pub struct Voters {
        /// How many control nodes should vote.
        pub voters: Option<u32>,
        /// The ids of those that do.
        pub now: Vec<String>,
    }

    /// A control node that has left.
    pub struct NodeLeft {
        /// Its id.
        pub id: String,
        /// Always true.
        pub left: bool,
    }

    /// The limits in force.
    pub struct ClusterLimits {
        /// Most bytes of keys and values.
        pub quota: u64,
        /// Bytes of keys and values now.
        pub used: u64,
        /// Most key writes per second.
        pub write_limit: Option<u32>,
        /// The former name of `write_limit`.
        pub brake: Option<u32>,
        /// Most workers per credential.
        pub worker_limit: u32,
    }
}

enums! {
    /// A control node's role in the Raft group.
    pub enum MemberRole {
        /// Counts for the quorum.
        Voter,
        /// Only replicates the log.
        Learner,
    }
}

/// Tells `null` from an absent field.
fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Option<T>>, D::Error> {
    Option::deserialize(deserializer).map(Some)
}
