//! Cluster bootstrap, and the registration, short ids, liveness and removal of nodes.

mod limits;

pub use limits::{DEFAULT_WORKERS_PER_CREDENTIAL, check_worker_addresses};

use crate::nodes::Nodes;
use crate::nodes::cluster::Cluster;
use crate::nodes::level::BinaryTooOldError;
use crate::nodes::record::{CloneAlarm, ConnectionInfo, ControlNode, Identity, Node, WorkerNode};
use crate::outcome::{ApplyContext, Outcome, Reply};
use limits::check_control;
use longshore_wire::level::FIRST;
use longshore_wire::level::PROBLEMS;
use longshore_wire::task::NodeState;
use longshore_wire::{ClusterId, Code, Epoch, Failure, Generation, NodeId, RequestId, Role, ShortId};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The short id of a removed node stays reserved for this many log entries, so that a name that someone has noted down
/// (`greeter-3`, node 3) does not immediately refer to another machine.
pub const SHORT_ID_RESERVATION_ENTRIES: u64 = 1_000;
/// The desired number of voters in a new cluster.
const DEFAULT_VOTERS: u32 = 3;
/// Maximum number of Raft voters. Limited because each write waits for a majority of the voters.
const MAX_VOTERS: u32 = 9;
/// Length limit of a node or cluster name.
const MAX_NAME_BYTES: usize = 128;

impl Nodes {
    pub(crate) fn create_cluster(&mut self, ctx: ApplyContext, id: ClusterId, name: &str) -> Outcome {
        if let Some(cluster) = &self.cluster {
            if cluster.id == id {
                return Ok(Reply::Done);
            }
            let message = format!(
                "the cluster '{}' ({}) already exists; a second cluster needs its own data directories",
                cluster.name, cluster.id
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        check_name("cluster", name)?;
        self.cluster = Some(Arc::new(Cluster {
            id,
            name: name.to_owned(),
            desired_voters: DEFAULT_VOTERS,
            former_voters: 0,
            deletion_hold: None,
            created_ms: ctx.now_ms,
            kv_quota: None,
            default_quotas: None,
            kv_write_limit: None,
            worker_limit: None,
            strict: false,
            level: FIRST,
            level_release: String::new(),
            replaced: Default::default(),
            lease_wait: false,
            lost_history: None,
            removed_apps: Vec::new(),
            removals: Vec::new(),
        }));
        Ok(Reply::Done)
    }

    /// Sets the desired number of Raft voters, which must be odd.
    pub(crate) fn set_voters(&mut self, count: u32) -> Outcome {
        if count.is_multiple_of(2) || count > MAX_VOTERS {
            let message = format!("the number of voters must be odd and at most {MAX_VOTERS}, not {count}");
            return Err(Failure::new(Code::Invalid, message));
        }
        if let Some(cluster) = self.cluster.as_mut().map(Arc::make_mut) {
            cluster.desired_voters = count;
            cluster.former_voters = cluster.former_voters.min(count);
        }
        Ok(Reply::Done)
    }

    /// Notes how many voters there are. Call this before a control node is removed.
    pub(crate) fn remember_voters(&mut self) {
        // A node that has rejoined under a new id has two records.
        let names: BTreeSet<&String> = self.controls().map(|node| &node.name).collect();
        let count = u32::try_from(names.len()).unwrap_or(u32::MAX);
        if count > 1
            && self.level() >= longshore_wire::level::SAFE_DEFAULTS
            && let Some(cluster) = self.cluster.as_mut().map(Arc::make_mut)
        {
            cluster.former_voters = cluster.former_voters.max(count).min(cluster.desired_voters);
        }
    }

    /// Registers a control node or updates its record, and marks it as alive.
    pub(crate) fn register_control(&mut self, ctx: ApplyContext, control: &ControlNode) -> Outcome {
        check_control(control)?;
        let too_old =
            |error: BinaryTooOldError| Failure::new(Code::Unsupported, format!("node '{}': {error}", control.name));
        self.check_binary_level(control.level).map_err(too_old)?;
        let mut node = self.existing_or_new(ctx, control.node);
        if self.level() >= PROBLEMS && node.boot(Role::Control).is_some_and(|boot| boot != control.boot) {
            self.outdate_reports_of(control.node);
        }
        record_boot(&mut node, Role::Control, control.boot);
        node.name.clone_from(&control.name);
        node.release.clone_from(&control.release);
        node.level = control.level;
        node.addresses = control.addresses.as_slice().into();
        if !node.alive {
            node.alive = true;
            node.since_ms = ctx.now_ms;
        }
        Ok(self.finish_registration(node))
    }

    /// The sessions of a control node have ended with its process, so its workers are `connecting` until it reports again.
    fn outdate_reports_of(&mut self, owner: NodeId) {
        let is_attached =
            |node: &&Node| node.via.is_some() && self.owner_of(node.id).is_some_and(|(id, _)| id == owner);
        for id in Vec::from_iter(self.workers().filter(is_attached).map(|node| node.id)) {
            if let Some(node) = self.by_id.get_mut(&id) {
                Arc::make_mut(node).reported_epoch = Epoch::default();
            }
        }
    }

    /// Registers a worker or updates its record. A new worker is also counted in the ring.
    pub(crate) fn register_worker(&mut self, ctx: ApplyContext, worker: &WorkerNode, identity: Identity) -> Outcome {
        self.check_worker(worker)?;
        let mut node = self.existing_or_new(ctx, worker.node);
        let is_new = !node.is_worker();
        record_boot(&mut node, Role::Worker, worker.boot);
        node.name = identity.name;
        node.ignored_name = identity.ignored_name;
        node.labels = Arc::new(identity.labels);
        node.ignored_labels = identity.ignored_labels.map(Arc::new);
        node.ephemeral = identity.ephemeral;
        node.is_ephemeral_ignored = identity.is_ephemeral_ignored;
        node.release.clone_from(&worker.release);
        node.runtimes = worker.runtimes.as_slice().into();
        node.missing_runtimes = worker.missing_runtimes.as_slice().into();
        node.credential = worker.credential.as_str().into();
        node.secret = worker.secret;
        if !node.is_control() {
            node.addresses = worker.addresses.as_slice().into();
        }
        let reply = self.finish_registration(node);
        if is_new {
            self.ring.add_worker(worker.node.slot());
        }
        Ok(reply)
    }

    /// Fails with `StaleEpoch` unless the control node `owner` currently manages the worker under the ownership epoch
    /// `epoch`.
    pub(crate) fn check_owner(&self, worker: NodeId, owner: NodeId, epoch: Epoch) -> Result<(), Failure> {
        match self.owner_of(worker) {
            Some(current) if current == (owner, epoch) => Ok(()),
            current => Err(stale_epoch_error(worker, epoch, current.map(|(_, epoch)| epoch))),
        }
    }

    /// Records a worker's connection state as its owner reported it. A connected worker may be granted leases again.
    pub(crate) fn set_connected(
        &mut self,
        worker: NodeId,
        reported_epoch: Epoch,
        (state, since_ms): (NodeState, u64),
        (via, clone): (Option<ConnectionInfo>, Option<CloneAlarm>),
    ) -> Outcome {
        let node = self.worker_mut(worker)?;
        node.reported_epoch = reported_epoch;
        if node.state != state {
            node.state = state;
            node.since_ms = since_ms;
        }
        if !node.is_disconnected() {
            node.closing = None;
        }
        node.via = via;
        node.clone = clone;
        Ok(Reply::Done)
    }

    /// Records whether a control node is connected to the leader.
    pub(crate) fn set_alive(&mut self, ctx: ApplyContext, control: NodeId, alive: bool) -> Outcome {
        match self.by_id.get_mut(&control) {
            Some(node) if node.is_control() => {
                let node = Arc::make_mut(node);
                if node.alive != alive {
                    node.alive = alive;
                    node.since_ms = ctx.now_ms;
                }
                Ok(Reply::Done)
            }
            _ => Err(Failure::new(Code::NotFound, format!("no control node {control}"))),
        }
    }

    /// Distributes the ring's slots over these control nodes.
    pub(crate) fn set_ring(&mut self, owners: &[NodeId]) -> Outcome {
        let invalid = owners.iter().find(|owner| !self.node(**owner).is_some_and(Node::is_control));
        if let Some(owner) = invalid {
            let message = format!("{owner} is not a control node, so it cannot own slots");
            return Err(Failure::new(Code::Invalid, message));
        }
        if owners.is_empty() {
            return Err(Failure::new(Code::Invalid, "the ring must have at least one owner"));
        }
        Ok(Reply::Ring { moved: self.ring.set_owners(owners) })
    }

    /// Removes a node from the ring. This is the first change that a removal makes, and the last one that can fail.
    pub(crate) fn leave_ring(&mut self, node: &Node) -> Result<(), Failure> {
        let owners = self.ring.owners();
        if owners.contains(&node.id) {
            let rest: Vec<NodeId> = owners.iter().copied().filter(|owner| *owner != node.id).collect();
            if rest.is_empty() {
                let message = format!("cannot remove {}: it is the only control node that manages workers", node.name);
                return Err(Failure::new(Code::Conflict, message));
            }
            self.ring.set_owners(&rest);
        }
        if node.is_worker() {
            self.ring.remove_worker(node.slot());
        }
        Ok(())
    }

    /// Removes a node from all indexes, and reserves its short id.
    pub(crate) fn unregister(&mut self, index: u64, node: &Node) {
        self.by_id.remove(&node.id);
        self.remove_name(&node.name, node.id);
        self.controls.remove(&node.id);
        self.short_ids.remove(&node.short_id);
        self.reserved_short_ids.insert(node.short_id, index.saturating_add(SHORT_ID_RESERVATION_ENTRIES));
    }

    /// Looks up a worker's record for modification.
    pub(crate) fn worker_mut(&mut self, id: NodeId) -> Result<&mut Node, Failure> {
        match self.by_id.get_mut(&id) {
            Some(node) if node.is_worker() => Ok(Arc::make_mut(node)),
            _ => Err(Failure::new(Code::NotFound, format!("no worker {id}"))),
        }
    }

    /// A copy of the node's record, or a new record with a free short id.
    fn existing_or_new(&mut self, ctx: ApplyContext, id: NodeId) -> Node {
        if let Some(node) = self.by_id.get(&id) {
            return node.as_ref().clone();
        }
        Node { short_id: self.next_free_short_id(ctx.index), since_ms: ctx.now_ms, ..Node::new(id, String::new()) }
    }

    /// Stores the node's record, and builds the reply with its short id and generation.
    fn finish_registration(&mut self, node: Node) -> Reply {
        let reply = Reply::Registered { short_id: node.short_id, generation: node.generation };
        self.insert_node(node);
        reply
    }

    /// Inserts or replaces a node, and updates all indexes.
    pub(crate) fn insert_node(&mut self, node: Node) {
        let id = node.id;
        let name = node.name.clone();
        self.short_ids.insert(node.short_id, id);
        if node.is_control() {
            self.controls.insert(id);
        }
        match self.by_id.insert(id, Arc::new(node)) {
            Some(before) if before.name == name => return,
            Some(before) => self.remove_name(&before.name, id),
            None => (),
        }
        if self.nodes_named(&name).next().is_some() {
            self.shared_names.insert(name.clone());
        }
        self.names.insert((name, id));
    }

    fn remove_name(&mut self, name: &str, id: NodeId) {
        self.names.remove(&(name.to_owned(), id));
        if self.nodes_named(name).nth(1).is_none() {
            self.shared_names.remove(name);
        }
    }

    /// The smallest short id that is neither in use nor reserved.
    fn next_free_short_id(&mut self, index: u64) -> ShortId {
        if self.reserved_short_ids.values().any(|until| *until <= index) {
            self.reserved_short_ids = self
                .reserved_short_ids
                .iter()
                .filter(|(_, until)| **until > index)
                .map(|(id, until)| (*id, *until))
                .collect();
        }
        let highest =
            [self.short_ids.get_max().map(|(id, _)| id.0), self.reserved_short_ids.get_max().map(|(id, _)| id.0)];
        let highest = highest.into_iter().flatten().max().unwrap_or(0);
        // Usually there is no gap, so skip the search. Thousands of workers may register at once.
        if usize::try_from(highest).ok() == Some(self.short_ids.len() + self.reserved_short_ids.len()) {
            return ShortId(highest.saturating_add(1));
        }
        let taken =
            |id: u32| self.short_ids.contains_key(&ShortId(id)) || self.reserved_short_ids.contains_key(&ShortId(id));
        ShortId((1..u32::MAX).find(|id| !taken(*id)).unwrap_or(u32::MAX))
    }
}

/// Records the role and its boot id. The generation starts at 1, and increases with each new boot id.
fn record_boot(node: &mut Node, role: Role, boot: RequestId) {
    Arc::make_mut(&mut node.roles).insert(role);
    let previous = Arc::make_mut(&mut node.boots).insert(role, boot);
    if node.generation == Generation(0) || previous.is_some_and(|previous| previous != boot) {
        node.generation.0 += 1;
    }
}

/// The error for a control node that reports on a worker under an epoch that is not current.
pub(crate) fn stale_epoch_error(worker: NodeId, epoch: Epoch, current: Option<Epoch>) -> Failure {
    let current = current
        .map_or_else(|| "the worker has no owner".to_owned(), |current| format!("the current epoch is {current}"));
    Failure::new(Code::StaleEpoch, format!("this node does not own worker {worker} under epoch {epoch}: {current}"))
}

/// Validates a node or cluster name. Names appear in shell commands that operators, OpenSSH and Ansible run, so a
/// machine must not be able to choose one that a shell would interpret.
fn check_name(kind: &str, name: &str) -> Result<(), Failure> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_plain) && !name.starts_with('-') {
        return Ok(());
    }
    let display_name: String = name.chars().take(80).filter(|c| !c.is_control()).collect();
    let message = format!(
        "the {kind} name '{display_name}' must have 1 to {MAX_NAME_BYTES} letters, digits, '-', '_' or '.', and not start with '-'"
    );
    Err(Failure::new(Code::Invalid, message))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Builds a worker's record with these labels.
    pub(crate) fn worker(name: &str, labels: &str) -> Node {
        let mut node = Nodes::default()
            .existing_or_new(ApplyContext { index: 1, now_ms: 0, reply_budget: 0 }, NodeId::from_u128(1));
        node.name = name.to_owned();
        node.labels = Arc::new(labels.parse().unwrap());
        Arc::make_mut(&mut node.roles).insert(Role::Worker);
        node
    }

    fn numbered(number: u32, name: &str) -> Node {
        Node { id: NodeId::from_u128(number.into()), short_id: ShortId(number), ..worker(name, "") }
    }

    #[test]
    fn shared_names_follow_registrations_renames_and_removals() {
        let mut nodes = Nodes::default();
        let shared = |nodes: &Nodes| Vec::from_iter(nodes.shared_names.iter().cloned());
        for (number, name) in [(1, "a"), (2, "a"), (3, "a"), (4, "b"), (4, "b")] {
            nodes.insert_node(numbered(number, name));
        }
        assert_eq!(shared(&nodes), ["a"]);
        nodes.insert_node(numbered(3, "b"));
        assert_eq!(shared(&nodes), ["a", "b"]);
        nodes.unregister(1, &numbered(2, "a"));
        assert_eq!(shared(&nodes), ["b"]);
    }

    #[test]
    fn a_removal_is_found_even_if_another_node_has_taken_the_short_id() {
        let mut before = Nodes::default();
        (1..=3).for_each(|number| before.insert_node(numbered(number, "a")));
        let mut now = before.clone();
        now.unregister(1, &numbered(1, "a"));
        now.unregister(1, &numbered(2, "a"));
        now.insert_node(Node { short_id: ShortId(2), ..numbered(4, "a") });
        assert_eq!(now.removed_since(&before), [1, 2].map(NodeId::from_u128).into());
    }
}
