//! `/v1/cluster`: the Raft group as this node sees it, its voters, and cluster limits. Reads work without a quorum.

mod strict;

use crate::api::views::capacity;
use crate::api::{Api, Context, Routes};
use crate::consensus::GroupStatus;
use longshore_api::cluster::{
    self, ClusterLimits, ClusterStatus, Member, MemberHealth, MemberRole, NodeLeft, SetLimits, SetVoters, Voters,
};
use longshore_http::{Input, Problem};
use longshore_state::{Command, NewEvent, Node, State};
use longshore_wire::NodeId;
use longshore_wire::peer::NodeHealth;
use std::collections::BTreeMap;

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .add(cluster::STATUS, status)
        .add(cluster::VOTERS, voters)
        .add(cluster::SET_VOTERS, set_voters)
        .add(cluster::LEAVE, leave)
        .add(cluster::LIMITS, limits)
        .add(cluster::SET_LIMITS, set_limits)
        .add(cluster::STRICT, strict::show)
        .add(cluster::SET_STRICT, strict::set)
}

/// Returns this node's view of the cluster: the leader, the Raft progress, and the health of each member.
async fn status(api: Api, _: Input<0>) -> Result<ClusterStatus, Problem> {
    let health = api.group.health_of_all().await;
    let state = api.group.state();
    let status = api.group.status();
    let leader = api.group.leadership().borrow().leader;
    let mut members = describe_members(&api, &state, &status, &health);
    if leader.is_none() {
        // Only a leader marks nodes as down, so without one the replicated `alive` flag may be stale.
        for member in &mut members {
            member.alive = member.answers.unwrap_or(member.alive);
        }
    }
    let writable = status.voters.iter().filter(|voter| health.get(voter).is_some_and(NodeHealth::can_write));
    Ok(ClusterStatus {
        cluster: state.cluster().map_or(&api.cluster_name, |cluster| &cluster.name).clone(),
        cluster_id: state.cluster().map(|cluster| cluster.id.to_string()),
        node: api.node_id.to_string(),
        leader: leader.map(|id| id.to_string()),
        leader_name: leader.and_then(|id| state.nodes().node(id)).map(|node| node.name.clone()),
        term: status.term,
        committed: status.committed,
        applied: status.applied,
        quorum: leader.is_some() && writable.count() > status.voters.len() / 2,
        saved_snapshots: api.snapshot_schedule.describe(),
        feature_level: state.level(),
        level_held: state.is_level_pinned(),
        held_back_by: state.nodes().outdated_controls().map(|node| node.name.clone()).collect(),
        voters_wanted: state.cluster().map(|cluster| cluster.desired_voters),
        voters_changing: status.pending_voters.is_some(),
        members,
    })
}

/// Returns the desired number of voters and the ids of the current voters.
async fn voters(api: Api, _: Input<0>) -> Result<Voters, Problem> {
    Ok(describe_voters(&api))
}

/// Sets the desired number of voters. The leader then promotes or demotes nodes to match it.
async fn set_voters(api: Api, input: Input<0, (), SetVoters>) -> Result<Voters, Problem> {
    api.group.propose_one(Command::SetVoters { desired: input.body.voters }).await?;
    api.read_after_write().await;
    Ok(describe_voters(&api))
}

/// Returns the desired number of Raft voters and the current voters, as the API's type.
fn describe_voters(api: &Context) -> Voters {
    let current = api.group.status().voters.iter().map(ToString::to_string).collect();
    Voters { voters: api.group.state().cluster().map(|cluster| cluster.desired_voters), now: current }
}

/// Makes this control node leave the cluster permanently.
async fn leave(api: Api, _: Input<0>) -> Result<NodeLeft, Problem> {
    // Commit the audit record first: after leaving, this node cannot commit anything.
    let name = api.group.state().nodes().node_name(api.node_id);
    let event = NewEvent::action("cluster.leave", format!("asked {name} to leave the cluster"));
    api.group.record_action(event.with("outcome", "requested").with_node(api.node_id, &name));
    api.group.audit().queue.wait_until_committed().await;
    let valid_credentials = api.group.state().auth().valid_credentials_of(api.node_id);
    api.lifecycle.leave().await?;
    Ok(NodeLeft { id: api.node_id.to_string(), left: true, valid_credentials })
}

/// Returns the cluster's limits and the current usage of the key-value store.
async fn limits(api: Api, _: Input<0>) -> Result<ClusterLimits, Problem> {
    Ok(describe_limits(&api.group.state()))
}

async fn set_limits(api: Api, input: Input<0, (), SetLimits>) -> Result<ClusterLimits, Problem> {
    let SetLimits { quota, write_limit, worker_limit, outcomes } = input.body;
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
        api.group.propose_one(Command::SetDedupCapacity { outcomes }).await?;
    }
    let mut limits = describe_limits(&*api.read_after_write().await);
    if quota.is_some() {
        let (topic_bytes, _) = api.group.state().topics().usage();
        limits.warning = capacity::check_quotas(&api, limits.quota, topic_bytes).await;
    }
    Ok(limits)
}

fn describe_limits(state: &State) -> ClusterLimits {
    let (used, quota) = state.kv_usage();
    let write_limit = state.cluster().and_then(|cluster| cluster.kv_write_limit);
    ClusterLimits { quota, used, write_limit, worker_limit: state.nodes().worker_limit(), warning: None }
}

/// Describes all registered control nodes, followed by any Raft members that are not registered.
fn describe_members(
    api: &Context,
    state: &State,
    status: &GroupStatus,
    health: &BTreeMap<NodeId, NodeHealth>,
) -> Vec<Member> {
    let role = |id: &NodeId| {
        if status.voters.contains(id) {
            Some(MemberRole::Voter)
        } else if status.learners.contains(id) {
            Some(MemberRole::Learner)
        } else {
            None
        }
    };
    // The highest log index among the members that responded, which is normally the leader's.
    let max_index = health.values().filter_map(|health| health.last).max();
    let lag = |id: &NodeId| Some(max_index?.saturating_sub(health.get(id)?.last.unwrap_or(0)));
    let mut controls: Vec<&Node> = state.nodes().controls().collect();
    controls.sort_by_key(|node| (&node.name, node.short_id));
    let registered = controls.into_iter().map(|node| Member {
        id: node.id.to_string(),
        name: Some(node.name.clone()),
        short_id: Some(node.short_id.0),
        generation: Some(node.generation.0),
        role: role(&node.id),
        alive: node.alive,
        address: node.addresses.first().map(ToString::to_string),
        addresses: node.addresses.iter().map(ToString::to_string).collect(),
        version: Some(node.version().to_owned()),
        build: node.build().map(str::to_owned),
        feature_level: Some(node.level),
        answers: Some(node.id == api.node_id || health.contains_key(&node.id)),
        // For a member that did not respond, fall back to the replication lag that this node tracks if it is the
        // leader.
        lag: lag(&node.id).or(status.lag(node.id)),
        health: health.get(&node.id).map(member_health),
    });
    let unregistered =
        status.voters.union(&status.learners).filter(|id| state.nodes().node(**id).is_none()).map(|id| {
            let alive = *id == api.node_id || api.peers.session(*id).is_some();
            Member { id: id.to_string(), role: role(id), alive, ..Member::default() }
        });
    registered.chain(unregistered).collect()
}

/// Converts a control node's health report to the API's type.
fn member_health(health: &NodeHealth) -> MemberHealth {
    let NodeHealth { applied, log_bytes, snapshot, snapshot_age_ms, disk_free, disk_total, disk_short, .. } = *health;
    MemberHealth {
        applied,
        log_bytes,
        snapshot,
        snapshot_age_ms,
        disk_free,
        disk_total,
        disk_short,
        behind: health.is_behind,
    }
}
