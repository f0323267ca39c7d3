//! `/v1/cluster`: the control group as this node knows it. Works without a majority, too.

use super::read::json;
use super::{Answer, Api, Context};
use axum::response::IntoResponse;
use bytes::Bytes;
use longshore_state::{Command, Node};
use longshore_wire::NodeId;
use longshore_wire::peer::NodeHealth;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn routes(routes: super::Routes) -> super::Routes {
    routes
        .untyped("GET /v1/cluster", longshore_api::Access::Read, status)
        .untyped("GET /v1/cluster/voters", longshore_api::Access::Read, voters)
        .untyped("PUT /v1/cluster/voters", longshore_api::Access::Admin, set_voters)
        .untyped("POST /v1/cluster/leave", longshore_api::Access::Admin, leave)
        .untyped("GET /v1/cluster/limits", longshore_api::Access::Read, limits)
        .untyped("PUT /v1/cluster/limits", longshore_api::Access::Admin, set_limits)
}

pub(super) async fn status(api: Api) -> Answer {
    let health = api.group.health_of_all().await;
    Ok(axum::Json(api.status(&health)).into_response())
}

pub(super) async fn voters(api: Api) -> Answer {
    let status = api.group.status();
    let wanted = api.group.state().cluster().map(|cluster| cluster.voters_wanted);
    Ok(axum::Json(json!({"voters": wanted, "now": status.voters})).into_response())
}

/// Body of a change of the number of voters.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Voters {
    voters: u32,
}

pub(super) async fn set_voters(api: Api, body: Bytes) -> Answer {
    let Voters { voters: wanted } = json(&body)?;
    api.group.propose_one(Command::SetVoters { wanted }).await?;
    api.read_after_write().await;
    voters(api).await
}

pub(super) async fn leave(api: Api) -> Answer {
    api.lifecycle.leave().await?;
    Ok(axum::Json(json!({"id": api.me, "left": true})).into_response())
}

pub(super) async fn limits(api: Api) -> Answer {
    let state = api.group.state();
    let (used, quota) = state.kv_usage();
    let write_limit = state.cluster().and_then(|cluster| cluster.kv_write_limit);
    let limits = json!({"quota": quota, "used": used, "write_limit": write_limit, "brake": write_limit, "worker_limit": state.worker_limit()});
    Ok(axum::Json(limits).into_response())
}

/// Body of a change of limits. An absent field changes nothing; `null` sets the default.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Limits {
    #[serde(default, deserialize_with = "given")]
    quota: Option<Option<u64>>,
    #[serde(default, alias = "brake", deserialize_with = "given")]
    write_limit: Option<Option<u32>>,
    #[serde(default, deserialize_with = "given")]
    worker_limit: Option<Option<u32>>,
    /// How many outcomes of writes are remembered. For tests, which want to see them forgotten.
    outcomes: Option<u32>,
}

/// Tells `null` from an absent field.
fn given<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Option<T>>, D::Error> {
    Option::deserialize(deserializer).map(Some)
}

pub(super) async fn set_limits(api: Api, body: Bytes) -> Answer {
    let Limits { quota, write_limit, worker_limit, outcomes } = json(&body)?;
    if let Some(bytes) = quota {
        api.group.propose_one(Command::SetQuota { bytes }).await?;
    }
    if let Some(writes) = write_limit {
        api.group.propose_one(Command::SetWriteLimit { writes }).await?;
    }
    if let Some(workers) = worker_limit {
        api.group.propose_one(Command::SetWorkerLimit { workers }).await?;
    }
    if let Some(outcomes) = outcomes {
        api.group.propose_one(Command::SetRemembered { outcomes }).await?;
    }
    api.read_after_write().await;
    limits(api).await
}

impl Context {
    fn status(&self, health: &BTreeMap<NodeId, NodeHealth>) -> Value {
        let (state, status) = (self.group.state(), self.group.status());
        let leadership = *self.group.leadership().borrow();
        let name = |id: NodeId| state.node(id).map(|node| node.name.clone());
        // The longest log of all members that answered: normally the leader's.
        let end = health.values().filter_map(|health| health.last).max();
        let mut controls: Vec<&Node> = state.controls().collect();
        controls.sort_by(|a, b| (&a.name, a.short_id).cmp(&(&b.name, b.short_id)));
        let known = controls.into_iter().map(|node| {
            let mut shown = member(node, &status.voters, &status.learners);
            let answers = node.id == self.me || health.contains_key(&node.id);
            shown["answers"] = json!(answers);
            if leadership.leader.is_none() {
                // Only a leader notices that another node has gone, so the state may be wrong.
                shown["alive"] = json!(answers);
            }
            let lag = status.lag.get(&node.id).copied().flatten();
            add_health(&mut shown, health.get(&node.id), (end, lag));
            shown
        });
        let unregistered = status.voters.union(&status.learners).filter(|id| state.node(**id).is_none()).map(|id| {
            json!({
                "id": id, "name": null, "short_id": null, "generation": null,
                "role": if status.voters.contains(id) { "voter" } else { "learner" },
                "alive": *id == self.me || self.peers.session(*id).is_some(), "address": null, "addresses": [],
            })
        });
        json!({
            "cluster": state.cluster().map_or(&self.cluster, |cluster| &cluster.name),
            "cluster_id": state.cluster().map(|cluster| cluster.id),
            "node": self.me,
            "leader": leadership.leader,
            "leader_name": leadership.leader.and_then(name),
            "term": status.term,
            "committed": status.committed,
            "applied": status.applied,
            "quorum": leadership.leader.is_some(),
            "saved_snapshots": self.schedule.describe(),
            "feature_level": state.level(),
            "level_held": state.is_level_held(),
            "held_back_by": state.holding_back().map(|node| &node.name).collect::<Vec<_>>(),
            "voters_wanted": state.cluster().map(|cluster| cluster.voters_wanted),
            "voters_changing": status.unfinished.is_some(),
            "members": known.chain(unregistered).collect::<Vec<_>>(),
        })
    }
}

/// Adds the health that a member reports, and how many log entries it lacks. `lag` is the leader's figure for a member that does
/// not answer.
fn add_health(member: &mut Value, health: Option<&NodeHealth>, (end, lag): (Option<u64>, Option<u64>)) {
    let lacks = |health: &NodeHealth| Some(end?.saturating_sub(health.last.unwrap_or(0)));
    member["lag"] = json!(health.and_then(lacks).or(lag));
    if let Some(health) = health {
        member["applied"] = json!(health.applied);
        member["log_bytes"] = json!(health.log_bytes);
        member["snapshot"] = json!(health.snapshot);
        member["snapshot_age_ms"] = json!(health.snapshot_age_ms);
        member["disk_free"] = json!(health.disk_free);
        member["disk_total"] = json!(health.disk_total);
        member["disk_short"] = json!(health.disk_short);
    }
}

fn member(node: &Node, voters: &BTreeSet<NodeId>, learners: &BTreeSet<NodeId>) -> Value {
    let role = match (voters.contains(&node.id), learners.contains(&node.id)) {
        (true, _) => Some("voter"),
        (false, true) => Some("learner"),
        (false, false) => None,
    };
    json!({
        "id": node.id,
        "name": node.name,
        "short_id": node.short_id,
        "generation": node.generation,
        "role": role,
        "alive": node.alive,
        "address": node.addresses.first(),
        "addresses": node.addresses,
        "version": node.version(),
        "build": node.build(),
        "feature_level": node.level,
    })
}
