//! Commands that span several modules: bootstrapping the cluster and removing nodes.

use crate::auth::credentials::founding;
use crate::machine::State;
use crate::nodes::record::Node;
use crate::outcome::{At, Outcome, Reply};
use longshore_wire::credential::Verifier;
use longshore_wire::task::NodeState;
use longshore_wire::{ClusterId, Code, Failure, NodeId};

impl State {
    pub(crate) fn init(&mut self, at: At, id: ClusterId, name: &str, verifiers: &[Verifier]) -> Outcome {
        let is_new = self.cluster.is_none();
        self.create_cluster(at, id, name)?;
        if is_new {
            self.credentials = founding(verifiers, at.now_ms);
        }
        Ok(Reply::Done)
    }

    pub(crate) fn remove_node(&mut self, at: At, id: NodeId) -> Outcome {
        let Some(node) = self.nodes.get(&id).cloned() else {
            return Err(Failure::new(Code::NotFound, format!("no node {id}")));
        };
        self.check_no_leases(&node, at.now_ms)?;
        self.leave_ring(&node)?;
        self.keep_own_secret(at, id);
        self.forget_tasks_on(id);
        self.unregister(at.index, &node);
        Ok(Reply::Done)
    }

    pub(crate) fn forget_workers(&mut self, at: At, workers: &[NodeId]) -> Outcome {
        for worker in workers {
            if self.node(*worker).is_some_and(|node| self.may_forget(node)) {
                self.remove_node(at, *worker)?;
                self.admit_expired(at, *worker);
            }
        }
        Ok(Reply::Done)
    }

    /// Whether a node may be removed automatically: it is a disconnected ephemeral worker with no pinned data, and no
    /// exclusive task that could still be running. Tasks of `--on all` never move, so they do not matter.
    pub fn may_forget(&self, node: &Node) -> bool {
        node.ephemeral
            && node.state == NodeState::NotConnected
            && !node.is_control()
            && self.tasks_on(node.id).all(|task| !task.exclusive || task.state().is_final())
            && self.pinned_to(node.id).is_empty()
    }
}
