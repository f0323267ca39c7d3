//! Registers workers, and hands a replaced worker's labels, settings and pins to its successor.
//!
//! ```text
//! token names the old worker ─▶ join: the old worker is shut out ─▶ its leases expire ─▶ the new worker registers
//! ```
//!
//! The old record stays until the last step, which removes it and moves its pins in one command. The placer thus never
//! sees a pinned instance without a pin, and a new machine that never connects can itself be superseded.

use crate::auth::replacements::ReplacedWorker;
use crate::machine::State;
use crate::nodes::record::{Node, WorkerNode};
use crate::outcome::{ApplyContext, Outcome};
use longshore_wire::level::IDENTITY;
use longshore_wire::task::DesiredNodeState;
use longshore_wire::{Code, Failure, NodeId};
use std::sync::Arc;

impl State {
    /// Checks that a worker was not replaced, and that the one which it replaces holds no lease.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for a replaced worker, [`Code::Unavailable`] while its successor must wait.
    pub fn check_succession(&self, worker: &WorkerNode, now_ms: u64) -> Result<(), Failure> {
        if let Some(replaced) = self.auth().replaced_worker(worker.node) {
            return Err(Failure::new(Code::Forbidden, format!("another machine has replaced '{}'", replaced.name)));
        }
        for old in self.registered_predecessors(worker) {
            if !old.is_disconnected() || self.flows.leases().check_no_leases(old, now_ms).is_err() {
                let message = format!(
                    "this machine replaces '{}' once the old machine's leases have expired, within about a minute",
                    old.name
                );
                return Err(Failure::new(Code::Unavailable, message));
            }
        }
        Ok(())
    }

    /// Registers a worker, with what its join token, its admission or its predecessor gives it.
    pub(super) fn enroll_worker(&mut self, ctx: ApplyContext, worker: &WorkerNode) -> Outcome {
        self.check_succession(worker, ctx.now_ms)?;
        let is_new = self.nodes().node(worker.node).is_none();
        let predecessors: Vec<Node> = self.registered_predecessors(worker).cloned().collect();
        // After a restore, the ticket of a worker that had registered has newer labels and settings than its predecessor.
        let has_own_labels =
            self.auth().admission(worker.node).is_some_and(|admission| admission.ticket.node.is_some());
        let identity = self.auth().identify(worker)?;
        let reply = self.nodes_mut().register_worker(ctx, worker, identity)?;
        self.auth_mut().finish_admission(worker.node);
        // A second credential of a registered worker may still have the labels from an earlier removal.
        if is_new || self.level() < IDENTITY {
            self.auth_mut().set_join_labels(worker.node, &worker.credential);
        }
        for old in &predecessors {
            if !has_own_labels {
                let new = self.nodes_mut().worker_mut(worker.node)?;
                // The join has checked that both sets fit, but labels may have been added since.
                let merged = old.set_labels.with_changes(&new.set_labels, &[]);
                new.set_labels = merged.map_or_else(|_| Arc::clone(&old.set_labels), Arc::new);
                self.update_queue(ctx).resend_settings(old.id, worker.node);
            }
            self.take_over(ctx, old.id, worker.node)?;
        }
        if is_new && (self.take_standby(&worker.credential) || self.auth().replaced_workers.contains_key(&worker.node))
        {
            self.nodes_mut().worker_mut(worker.node)?.desired_state = DesiredNodeState::Standby;
        }
        Ok(reply)
    }

    /// Removes the worker `old`, and reserves for `new` the tasks that depend on its data.
    fn take_over(&mut self, ctx: ApplyContext, old: NodeId, new: NodeId) -> Result<(), Failure> {
        let waiting = self.flows.data().instances_waiting_for(old);
        let before = self.flows.clone();
        self.flows.move_outside_plan(old, new);
        self.queue.overlays.transfer(old, Some(new));
        self.remove_node(ctx, old)?;
        self.flows.move_started_specs(old, Some(new));
        self.flows.data_recorder().move_pins(old, new, waiting);
        self.flows.data_recorder().expect_data_of_replaced(&before, old, new);
        if let Some(alias) = self.auth().replaced_worker(old).map(ReplacedWorker::alias) {
            self.flows.locations.rename_node(old, &alias);
        }
        self.auth_mut().modify_replaced(old, |replaced| replaced.successor = Some(new));
        self.flows.prune_secrets();
        Ok(())
    }

    /// Whether this is the first registration of a replacement machine that still needs its data.
    fn take_standby(&mut self, credential: &str) -> bool {
        // Look first: a mutable lookup would copy the map, which makes every control node recheck all its sessions.
        if self.auth().credential(credential).is_none_or(|entry| entry.succession.is_none()) {
            return false;
        }
        let succession =
            self.auth_mut().credentials.get_mut(credential).and_then(|entry| Arc::make_mut(entry).succession.as_mut());
        succession.is_some_and(|succession| std::mem::take(&mut succession.standby))
    }

    /// The workers that this one replaces, and whose records still exist.
    fn registered_predecessors(&self, worker: &WorkerNode) -> impl Iterator<Item = &Node> {
        let credential = self.auth().credential(&worker.credential).filter(|entry| entry.revoked_ms.is_none());
        let succession = match self.nodes().node(worker.node) {
            Some(_) => None,
            None => credential.and_then(|entry| entry.succession.as_ref()),
        };
        let ids = succession.into_iter().flat_map(|succession| &succession.predecessors);
        ids.filter_map(|id| self.nodes().node(self.auth().replaced_worker(*id)?.node))
    }
}
