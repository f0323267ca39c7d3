//! The events of the membership stream.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

requests! {
    /// Where the membership stream starts and ends.
    pub struct MembershipQuery {
        /// The same as `Last-Event-ID`, for clients that cannot set headers.
        pub after: Option<String>,
        /// `false` ends the stream after the last known event.
        pub follow: Option<bool>,
    }
}

responses! {
    /// A node at the time of an event.
    #[schema(as = EventNode)]
    pub struct Member {
        /// Its id.
        pub id: String,
        /// A small number that no other member has at the same time.
        pub short_id: u32,
        /// Rises with every start of its process.
        pub generation: u64,
        /// Its name.
        pub name: String,
        /// `control`, `worker`, or both.
        pub roles: Vec<String>,
        /// Its state, as in the list of nodes.
        pub state: String,
        /// The id of the control node that owns a worker.
        pub owner: Option<String>,
        /// The owner's epoch.
        pub epoch: Option<u64>,
    }

    /// A node in a snapshot.
    pub struct SnapshotMember {
        /// The node.
        #[serde(flatten)]
        pub node: Member,
        /// `voter` or `learner`, for a member of the Raft group.
        pub role: Option<String>,
    }

    /// The owner of a worker.
    pub struct Ownership {
        /// The control node's id.
        pub owner: String,
        /// Its epoch.
        pub epoch: u64,
    }
}

/// A member of the Raft group, which may have no record as a node.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum MemberRef {
    /// A registered node.
    Known(Member),
    /// One that is not registered yet, or was removed.
    Id {
        /// Its id.
        id: String,
    },
}

/// The data of an event. Skip an event whose name differs from `name()` of its data: it comes from a later release.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum MembershipEvent {
    // Decoding takes the first variant that fits, so one with more fields comes first. `deserialize_with` makes an `Option` required.
    /// `snapshot`: all nodes. It replaces what the reader knows.
    Snapshot {
        /// Why it is sent.
        reason: String,
        /// The last applied log index.
        applied: Option<u64>,
        /// The leader's id.
        leader: Option<String>,
        /// The leader's term.
        term: Option<u64>,
        /// The nodes.
        nodes: Vec<SnapshotMember>,
    },
    /// `cut_off`: the reader was too slow, and the stream ends.
    CutOff {
        /// The last event that was sent.
        after: String,
        /// What to do.
        detail: String,
    },
    /// `resumed`: no event is missing.
    Resumed {
        /// The last event that the reader has.
        after: String,
    },
    /// `left`: a generation of a node has ended.
    Left {
        /// The node as it was last.
        node: Member,
        /// `removed` or `restarted`.
        reason: String,
    },
    /// `leader`: a new term has begun.
    Leader {
        /// The leader.
        node: MemberRef,
        /// The term.
        term: u64,
        /// The previous leader's id.
        before: Option<String>,
    },
    /// `role`: a control node's role in the Raft group has changed.
    Role {
        /// The node.
        node: MemberRef,
        /// `voter` or `learner`; null outside the group.
        #[serde(deserialize_with = "Option::deserialize")]
        role: Option<String>,
        /// The previous role.
        before: Option<String>,
    },
    /// `state`: a node's state has changed.
    State {
        /// The node.
        node: Member,
        /// The previous state.
        before: String,
    },
    /// `owner`: a worker has another owner or epoch.
    Owner {
        /// The worker.
        node: Member,
        /// The previous owner.
        #[serde(deserialize_with = "Option::deserialize")]
        before: Option<Ownership>,
    },
    /// `joined`: a new node, or a new generation of one.
    Joined {
        /// The node.
        node: Member,
    },
    /// An event of a later release.
    Unknown {},
}

impl MembershipEvent {
    /// The event's name in the stream.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Snapshot { .. } => "snapshot",
            Self::CutOff { .. } => "cut_off",
            Self::Resumed { .. } => "resumed",
            Self::Left { .. } => "left",
            Self::Leader { .. } => "leader",
            Self::Role { .. } => "role",
            Self::State { .. } => "state",
            Self::Owner { .. } => "owner",
            Self::Joined { .. } => "joined",
            Self::Unknown {} => "unknown",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn each_event_decodes_as_its_own_variant_and_keeps_its_nulls() {
        let node = Member::default();
        for (name, data) in [
            ("snapshot", json!({"reason": "start", "applied": 1, "leader": null, "term": null, "nodes": []})),
            ("cut_off", json!({"after": "1.1", "detail": "slow"})),
            ("resumed", json!({"after": "1.1"})),
            ("left", json!({"node": node, "reason": "removed"})),
            ("leader", json!({"node": {"id": "a"}, "term": 2, "before": "b"})),
            ("role", json!({"node": node, "role": null, "before": "voter"})),
            ("state", json!({"node": node, "before": "ready"})),
            ("owner", json!({"node": node, "before": null})),
            ("joined", json!({"node": node})),
        ] {
            let event = MembershipEvent::deserialize(&data).expect(name);
            assert_eq!((event.name(), json!(event).to_string()), (name, data.to_string()));
        }
    }
}
