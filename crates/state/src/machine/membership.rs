//! Commands that span several modules: bootstrapping the cluster and removing nodes.

use crate::auth::credentials::initial_credentials;
use crate::machine::State;
use crate::nodes::record::Node;
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::credential::Verifier;
use longshore_wire::level::CATCH_UP_WAVES;
use longshore_wire::task::NodeState;
use longshore_wire::{ClusterId, Code, Failure, NodeId};

impl State {
    /// Bootstraps the cluster with its initial credentials. Idempotent for the same id.
    pub(crate) fn init(&mut self, ctx: ApplyContext, id: ClusterId, name: &str, verifiers: &[Verifier]) -> Outcome {
        let is_new = self.nodes().cluster.is_none();
        self.nodes_mut().create_cluster(ctx, id, name)?;
        if is_new {
            self.auth_mut().credentials = initial_credentials(verifiers, ctx.now_ms);
        }
        Ok(Reply::Done)
    }

    /// Removes a node and its tasks. Fails if one of its tasks may hold a lease, or it is the ring's only owner.
    pub(crate) fn remove_node(&mut self, ctx: ApplyContext, id: NodeId) -> Outcome {
        let Some(node) = self.nodes().by_id.get(&id).cloned() else {
            return Err(Failure::new(Code::NotFound, format!("no node {id}")));
        };
        self.flows.leases().check_no_leases(&node, ctx.now_ms)?;
        self.nodes_mut().leave_ring(&node)?;
        if node.is_control() {
            self.nodes_mut().remember_voters();
        }
        self.auth_mut().record_removal(ctx, id);
        self.auth_mut().retain_identity(id, &node.name, &node.set_labels);
        self.flows.remove_tasks_on(id);
        self.flows.locations.forget_known_data(id, None);
        self.update_queue(ctx).remove_worker(&node);
        self.nodes_mut().unregister(ctx.index, &node);
        self.auth_mut().hold_removed(id);
        Ok(Reply::Done)
    }

    /// Removes those of these ephemeral workers that are still expirable, and allows them to register again later.
    pub(crate) fn remove_expired_workers(&mut self, ctx: ApplyContext, workers: &[NodeId]) -> Outcome {
        for worker in workers {
            if self.nodes().node(*worker).is_some_and(|node| self.is_expirable(node)) {
                self.remove_node(ctx, *worker)?;
                self.auth_mut().admit_expired(ctx, *worker);
                if self.level() >= CATCH_UP_WAVES {
                    self.flows.move_started_specs(*worker, None);
                }
            }
        }
        Ok(Reply::Done)
    }

    /// Whether a node may be removed automatically: it is a disconnected ephemeral worker with no pinned data, and no
    /// exclusive task that could still be running. Tasks of `--on all` never move, so they do not matter.
    pub fn is_expirable(&self, node: &Node) -> bool {
        node.ephemeral
            && node.state == NodeState::NotConnected
            && !node.is_control()
            && self.auth().replaced_worker(node.id).is_none()
            && self.flows.tasks.on(node.id).all(|task| !task.exclusive || task.state().is_final())
            && self.flows.data().instances_pinned_to(node.id).is_empty()
    }
}
