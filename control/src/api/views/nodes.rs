//! Converts stored nodes to the API's types.

use super::enums;
use crate::api::Context;
use crate::clock::now_ms;
use longshore_api::nodes::{self, CloneAlarm, MachineSummary, OtherRole, Role};
use longshore_http::convert;
use longshore_state::{Node, State};
use longshore_wire::info::NodeSummary;
use longshore_wire::task::NodeState;

/// Maximum number of tasks listed in an error message, and of same-named nodes listed for a node.
pub(crate) const MAX_LISTED: usize = 10;

/// `state` must be unfiltered: a site's view lacks the instances that have no task there yet.
pub(crate) fn missing_data(state: &State, node: &Node) -> Vec<String> {
    state.flows().data().missing_data(node.id).into_iter().map(str::to_owned).collect()
}

impl Context {
    pub(in crate::api) fn node_state(&self, state: &State, node: &Node) -> Option<NodeState> {
        self.problems.diagnostics.node_state(state, node)
    }

    /// Like [`Self::node_state`], but as the API's type, with `Unknown` for `None`.
    pub(in crate::api) fn api_node_state(&self, state: &State, node: &Node) -> nodes::NodeState {
        self.node_state(state, node).map_or(nodes::NodeState::Unknown, convert::node_state)
    }

    /// Describes the other node of a machine that has both roles.
    fn other_role(&self, state: &State, node: &Node) -> Option<OtherRole> {
        let other = state.nodes().other_role(node)?;
        let state = self.api_node_state(state, other);
        Some(OtherRole { role: role(other), id: other.id.to_string(), short_id: other.short_id.0, state })
    }

    pub(in crate::api) fn describe_node(&self, state: &State, node: &Node) -> nodes::Node {
        let ownership = if node.is_worker() { state.nodes().owner_of(node.id) } else { None };
        let owner_name = ownership.and_then(|(owner, _)| state.nodes().node(owner)).map(|owner| owner.name.clone());
        // Only the control node that holds the session can measure the round-trip time.
        let session = if node.is_worker() {
            self.proxies.attached(node.id).map(|attached| attached.session)
        } else {
            self.peers.session(node.id)
        };
        let rtt = session.and_then(|session| session.rtt()).map(|rtt| rtt.as_secs_f64() * 1000.0);
        let via = node.via.as_ref();
        let advertised = node.addresses.first().map(ToString::to_string);
        let api_state = self.api_node_state(state, node);
        let last_seen = match api_state {
            nodes::NodeState::Unknown | nodes::NodeState::Launching => None,
            nodes::NodeState::NotConnected => Some(node.since_ms),
            _ => Some(now_ms()),
        };
        let roles = [node.is_control().then_some(Role::Control), node.is_worker().then_some(Role::Worker)];
        let clone = node.clone.as_ref();
        nodes::Node {
            id: node.id.to_string(),
            name: node.name.clone(),
            short_id: node.short_id.0,
            generation: node.generation.0,
            roles: roles.into_iter().flatten().collect(),
            state: api_state,
            wanted: node.is_worker().then_some(enums::wanted_state(node.desired_state)),
            reason: longshore_problems::disconnect_reason(state, node, self.node_state(state, node)).map(str::to_owned),
            last_seen,
            alive: node.is_control().then_some(node.alive),
            labels: node.format_labels(),
            labels_set: node.set_labels.to_string(),
            labels_configured: node.labels.to_string(),
            labels_ignored: node.ignored_labels.as_ref().map(ToString::to_string).unwrap_or_default(),
            name_ignored: node.ignored_name.as_deref().map(str::to_owned),
            site: state.site_of(node).map(str::to_owned),
            platform: node.platform.to_string(),
            same_name: state
                .nodes()
                .workers_with_same_name(node)
                .map(|other| other.short_id.0)
                .take(MAX_LISTED)
                .collect(),
            other_role: self.other_role(state, node),
            owner: ownership.map(|(owner, _)| owner.to_string()),
            owner_name,
            epoch: ownership.map(|(_, epoch)| epoch.0),
            transport: via.map(|via| via.transport.clone()),
            address: via.and_then(|via| via.remote.clone()).or(advertised),
            addresses: node.addresses.iter().map(ToString::to_string).collect(),
            clone: clone.map(|clone| CloneAlarm { boot: clone.boot.to_string(), address: clone.remote.clone() }),
            rtt_ms: rtt,
            tasks: state.flows().tasks().on(node.id).filter(|task| !task.is_done()).count(),
            runtimes: node.runtimes.iter().map(ToString::to_string).collect(),
            version: node.version().to_owned(),
            build: node.build().map(str::to_owned),
            feature_level: Some(if node.is_control() { node.level } else { node.supported_level() }),
            since: node.since_ms,
            stranded: None,
            failed_jobs: failed_jobs(state, node),
            missing_data: missing_data(&self.group.state(), node),
            ended_instances: Vec::new(),
            interruptions: Vec::new(),
            undo_labels: Vec::new(),
            stop_timeout_ms: None,
            machine: None,
            problem: None,
        }
    }
}

/// The ids of the failed jobs that a drain of this worker would run again.
pub(crate) fn failed_jobs(state: &State, node: &Node) -> Vec<String> {
    state.flows().ended_jobs().failed_on(node.id).map(ToString::to_string).collect()
}

/// Returns the node's role as the API's type.
pub(crate) fn role(node: &Node) -> Role {
    if node.is_control() { Role::Control } else { Role::Worker }
}

/// Converts a node's resource summary to the API's type.
pub(crate) fn machine(summary: &NodeSummary) -> MachineSummary {
    MachineSummary {
        system: summary.system.clone(),
        cpus: summary.cpus,
        load: Some(summary.load),
        memory_used: summary.memory,
        disk_used: summary.disk,
        reboot_required: summary.reboot_required,
    }
}
