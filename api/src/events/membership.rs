//! The events of the membership stream.

use serde::{Deserialize, Serialize};

requests! {
    /// Where the membership stream starts and ends.
    pub struct MembershipQuery {
        /// The event id to resume after. Equivalent to `Last-Event-ID`, for clients that cannot set headers.
        pub after: Option<String>,
        /// Whether to wait for new events. With `false`, the stream ends after the latest event.
        pub follow: Option<bool>,
    }
}

responses! {
    /// A node at the time of an event.
    #[cfg_attr(any(test, not(feature = "exhaustive")), schema(as = EventNode))]
    pub struct Member {
        /// The node id.
        pub id: String,
        /// A small number that no other member has at the same time.
        pub short_id: u32,
        /// A counter that increases each time the node starts.
        pub generation: u64,
        /// The node's name.
        pub name: String,
        /// The node's roles: `control`, `worker`, or both.
        pub roles: Vec<String>,
        /// The node's state, with the same values as in the list of nodes.
        pub state: String,
        /// For a worker, the id of the control node that owns it.
        pub owner: Option<String>,
        /// The owner's epoch.
        pub epoch: Option<u64>,
    }

    /// A node in a membership snapshot.
    pub struct SnapshotMember {
        /// The node's identity and state.
        #[serde(flatten)]
        pub node: Member,
        /// The Raft role, `voter` or `learner`, if the node is in the Raft group.
        pub role: Option<String>,
    }

    /// The owner of a worker.
    pub struct Ownership {
        /// The control node's id.
        pub owner: String,
        /// The epoch of the worker's slot.
        pub epoch: u64,
    }
}

/// A member of the Raft group, which may not be registered as a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
#[serde(untagged)]
pub enum MemberRef {
    /// A registered node.
    Known(Member),
    /// A node that is not registered yet, or was removed.
    Id {
        /// The node id.
        id: String,
    },
}

/// The data of a membership event. Skip an event whose name differs from `name()` of its data: it comes from a later
/// release.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
#[serde(untagged)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum MembershipEvent {
    // Decoding picks the first variant that matches, so variants with more fields come first. `deserialize_with` makes
    // an `Option` field required.
    /// `snapshot`: the complete membership, which replaces the client's current view.
    Snapshot {
        /// Why the snapshot was sent.
        reason: String,
        /// The last applied log index.
        applied: Option<u64>,
        /// The leader's id.
        leader: Option<String>,
        /// The leader's term.
        term: Option<u64>,
        /// All nodes in the cluster.
        nodes: Vec<SnapshotMember>,
    },
    /// `cut_off`: the client was too slow, and the server closes the stream.
    CutOff {
        /// The id of the last event that was sent.
        after: String,
        /// Human-readable advice on how to continue.
        detail: String,
    },
    /// `resumed`: the stream continues without missing events.
    Resumed {
        /// The id of the last event that the client received.
        after: String,
    },
    /// `left`: a node was removed, or its previous generation ended with a restart.
    Left {
        /// The node's last known state.
        node: Member,
        /// Why the node left: `removed` or `restarted`.
        reason: String,
    },
    /// `leader`: a new Raft term has started.
    Leader {
        /// The leader of the new term.
        node: MemberRef,
        /// The new Raft term.
        term: u64,
        /// The previous leader's id.
        before: Option<String>,
    },
    /// `role`: a control node's role in the Raft group has changed.
    Role {
        /// The node whose role changed.
        node: MemberRef,
        /// The new role, `voter` or `learner`; `null` if the node is not in the Raft group.
        #[serde(deserialize_with = "Option::deserialize")]
        role: Option<String>,
        /// The previous role.
        before: Option<String>,
    },
    /// `state`: a node's state has changed.
    State {
        /// The node, with its new state.
        node: Member,
        /// The previous state.
        before: String,
    },
    /// `owner`: a worker's owner or epoch has changed.
    Owner {
        /// The worker, with its new owner and epoch.
        node: Member,
        /// The previous owner.
        #[serde(deserialize_with = "Option::deserialize")]
        before: Option<Ownership>,
    },
    /// `joined`: a node has joined, or restarted with a new generation.
    Joined {
        /// The node that joined.
        node: Member,
    },
    /// An event from a later release.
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
