//! Decides who a worker is: its name, its labels, and whether it may register at all. Nothing else may take them from
//! a worker's description of itself.
//!
//! | a worker tries to | with a shared credential | with its own credential | in strict mode |
//! |---|---|---|---|
//! | take another name | not that of a control node | it keeps its name | it keeps its name |
//! | configure other labels | the cluster's values win | it keeps those with which it joined | none counts |
//! | shed labels by expiry or removal | | its credential keeps them | its credential keeps them |
//! | turn ephemeral | not once it has labels | not once it has labels | never |
//! | register after its removal | only once admitted | only once admitted | never |
//! | register as a new worker | | under a free name | only with its own credential |

use crate::auth::Auth;
use crate::auth::admission::{Admission, AdmissionStatus, Ticket};
use crate::auth::credentials::{Credential, Holder};
use crate::auth::hold::held_failure;
use crate::nodes::record::{Identity, Node, WorkerNode};
use longshore_wire::level::{CATCH_UP_WAVES, IDENTITY, SAFE_DEFAULTS};
use longshore_wire::{Code, Failure, Labels, NodeId, Role};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Auth {
    /// Whether registering this worker would leave its name, labels and lifetime as they are.
    pub fn has_current_identity(&self, worker: &WorkerNode) -> bool {
        let (Some(node), Ok(identity)) = (self.nodes.node(worker.node), self.identify(worker)) else { return false };
        let Identity { name, labels, ignored_name, ignored_labels, ephemeral, is_ephemeral_ignored } = identity;
        node.name == name
            && *node.labels == labels
            && node.ignored_name == ignored_name
            && node.ignored_labels.as_deref() == ignored_labels.as_ref()
            && node.ephemeral == ephemeral
            && node.is_ephemeral_ignored == is_ephemeral_ignored
    }

    /// Checks that a worker may register.
    ///
    /// # Errors
    /// If it has a control node's id or another worker's name, needs an admission, or strict mode rejects its credential.
    pub fn check_identity(&self, worker: &WorkerNode) -> Result<(), Failure> {
        self.identify(worker).map(drop)
    }

    /// Checks that a peer with this credential may act as the worker `node`. A shared credential fits any node id, so
    /// strict mode confines it to the workers that have it already.
    ///
    /// # Errors
    /// [`Code::Forbidden`], with the way to a credential of the worker's own.
    pub fn check_shared_credential(&self, node: NodeId, credential: &str) -> Result<(), Failure> {
        if !self.nodes.is_strict() || self.credential(credential).is_some_and(|entry| entry.holder.is_some()) {
            return Ok(());
        }
        let is_known = match self.nodes.node(node) {
            Some(worker) => *worker.credential == *credential,
            // A replaced machine must connect to be told to stop its tasks. It cannot register.
            None => self.admitted_ticket(node, credential).is_some() || self.replaced_worker(node).is_some(),
        };
        if is_known {
            return Ok(());
        }
        let message = format!(
            "the cluster is in strict mode, in which the shared credential '{credential}' registers no new worker; move this machine's configuration aside, and join it with a token (`longshore token create NAME --scope join`)"
        );
        Err(Failure::new(Code::Forbidden, message))
    }

    /// Whether a worker has chosen its name when it joined, so that the name does not show which machine it is.
    pub fn has_chosen_name(&self, worker: &Node) -> bool {
        self.credential(&worker.credential).is_some_and(|credential| credential.worker_name.is_some())
    }

    /// Whether a worker's credential is valid for other workers too.
    pub fn has_shared_credential(&self, worker: &Node) -> bool {
        self.credential(&worker.credential).is_some_and(|credential| credential.holder.is_none())
    }

    /// Whether a worker with this credential gets the name and labels that it is configured with, at each start.
    pub fn describes_itself(&self, credential: &str) -> bool {
        let is_own = self.credential(credential).is_some_and(|entry| entry.holder.is_some());
        !self.nodes.is_strict() && (!is_own || self.nodes.level() < SAFE_DEFAULTS)
    }

    /// The configured labels that the cluster has accepted for good; `None` while the worker can still choose them.
    pub fn fixed_labels(&self, node: Option<NodeId>, credential: &str) -> Option<&Labels> {
        if self.nodes.level() < SAFE_DEFAULTS || self.describes_itself(credential) {
            return None;
        }
        match node.and_then(|id| self.nodes.node(id)) {
            Some(worker) => Some(&worker.labels),
            None => self.credential(credential)?.configured_labels.as_ref(),
        }
    }

    /// Removes these of a worker's fixed labels, since its configuration no longer can. A label that the cluster has
    /// set hides the fixed one, and is removed first.
    pub(crate) fn remove_fixed_labels(&mut self, id: NodeId, names: &[String]) {
        let Some(worker) = self.nodes.node(id).filter(|it| !self.describes_itself(&it.credential)) else { return };
        let visible = Vec::from_iter(names.iter().filter(|name| worker.set_labels.get(name).is_none()).cloned());
        let labels = worker.labels.merged(&Labels::default(), &visible);
        if labels != *worker.labels
            && let Ok(worker) = self.nodes.worker_mut(id)
        {
            let configured = worker.ignored_labels.take().unwrap_or_else(|| Arc::clone(&worker.labels));
            worker.ignored_labels = (*configured != labels).then_some(configured);
            worker.labels = Arc::new(labels);
        }
    }

    /// Decides what the cluster accepts of a worker's description of itself.
    pub(crate) fn identify(&self, worker: &WorkerNode) -> Result<Identity, Failure> {
        let mut identity = Identity {
            name: worker.name.clone(),
            labels: worker.labels.clone(),
            ignored_name: None,
            ignored_labels: None,
            ephemeral: worker.ephemeral,
            is_ephemeral_ignored: false,
        };
        if self.nodes.level() < IDENTITY {
            return Ok(identity);
        }
        let is_strict = self.nodes.is_strict();
        let record = self.nodes.node(worker.node);
        if record.is_some_and(|node| !node.is_worker()) {
            let message = format!("{} is the id of a control node; give the worker its own node.data_dir", worker.node);
            return Err(Failure::new(Code::Forbidden, message));
        }
        self.check_shared_credential(worker.node, &worker.credential)?;
        if self.credential(&worker.credential).is_some_and(Credential::is_held) || self.removal(worker.node).is_some() {
            return Err(held_failure());
        }
        identity.name = self.decide_name(worker)?;
        if identity.name != worker.name && !self.has_name_from_image(worker) {
            identity.ignored_name = Some(worker.name.as_str().into());
        }
        if is_strict {
            identity.labels = Labels::default();
        } else if let Some(labels) = self.fixed_labels(Some(worker.node), &worker.credential) {
            identity.labels = labels.clone();
        }
        identity.ignored_labels = (identity.labels != worker.labels).then(|| worker.labels.clone());
        if record.is_some_and(|node| !node.ephemeral && (is_strict || !node.set_labels.is_empty())) {
            identity.ephemeral = false;
            identity.is_ephemeral_ignored = worker.ephemeral && self.nodes.level() >= CATCH_UP_WAVES;
        }
        Ok(identity)
    }

    fn decide_name(&self, worker: &WorkerNode) -> Result<String, Failure> {
        let known = self.known_name(worker);
        if self.describes_itself(&worker.credential) {
            let is_control_name = self.nodes.nodes_named(&worker.name).any(Node::is_control);
            return Ok(match known {
                Some(known) if is_control_name || self.is_named_by_operator(worker) => known,
                _ => worker.name.clone(),
            });
        }
        if known.is_none() && self.nodes.is_strict() {
            let message = "the cluster is in strict mode, and has no record of this worker's name; revoke its credential, and join it again";
            return Err(Failure::new(Code::Forbidden, message));
        }
        let name = known.unwrap_or_else(|| worker.name.clone());
        // A predecessor gives its name up in the same command. The names of control nodes were checked at the join.
        let is_rival = |other: &Node| other.is_worker() && !self.is_predecessor(other.id, &worker.credential);
        if self.nodes.node(worker.node).is_none() && self.nodes.nodes_named(&name).any(is_rival) {
            return Err(name_in_use(&name));
        }
        Ok(name)
    }

    /// Whether the worker got its name from `node admit`, and its configuration still has the one from its image.
    fn has_name_from_image(&self, worker: &WorkerNode) -> bool {
        let joined_as = self.credential(&worker.credential).and_then(|credential| credential.image_name.as_ref());
        self.is_named_by_operator(worker) && joined_as.is_none_or(|name| *name == worker.name)
    }

    fn is_named_by_operator(&self, worker: &WorkerNode) -> bool {
        self.credential(&worker.credential).is_some_and(|credential| credential.hold.is_some())
    }

    /// The name that a worker has, had when it was removed, or gave when it joined.
    fn known_name(&self, worker: &WorkerNode) -> Option<String> {
        if let Some(node) = self.nodes.node(worker.node) {
            return Some(node.name.clone());
        }
        let name = match self.admitted_ticket(worker.node, &worker.credential) {
            Some(ticket) => &ticket.name,
            None => self.credential(&worker.credential)?.worker_name.as_ref()?,
        };
        Some(self.registered_name(worker.node, name))
    }

    fn is_predecessor(&self, old: NodeId, credential: &str) -> bool {
        let succession = self.credential(credential).and_then(|entry| entry.succession.as_ref());
        succession.is_some_and(|succession| succession.predecessors.contains(&old))
            && self.replaced_worker(old).is_some()
    }

    /// The ticket of a worker that was admitted with this credential.
    fn admitted_ticket(&self, node: NodeId, credential: &str) -> Option<&Ticket> {
        let is_admitted = |entry: &&Admission| entry.secret().is_some_and(|it| it.verifier.credential == credential);
        Some(&self.admission(node).filter(is_admitted)?.ticket)
    }

    /// Checks that no other worker has taken the name under which a worker with its own credential would return.
    pub(super) fn check_ticket_name(&self, ticket: &Ticket) -> Result<(), Failure> {
        let is_replaced = |id| ticket.succession.as_ref().is_some_and(|it| it.predecessors.contains(&id));
        let is_rival = |other: &Node| other.is_worker() && ticket.node != Some(other.id) && !is_replaced(other.id);
        let name = ticket.node.map_or_else(|| ticket.name.clone(), |node| self.registered_name(node, &ticket.name));
        if self.nodes.level() >= SAFE_DEFAULTS && ticket.bound && self.nodes.nodes_named(&name).any(is_rival) {
            return Err(name_in_use(&name));
        }
        Ok(())
    }

    /// Checks that the name for the machine with `own_credential` is not that of a node, or of a worker that may yet
    /// register. Case is ignored, as in the lookup of names.
    pub(super) fn check_name_is_free(&self, name: &str, own_credential: &str) -> Result<(), Failure> {
        if self.nodes.iter().any(|node| node.name.eq_ignore_ascii_case(name)) {
            return Err(name_in_use(name));
        }
        // A worker that was removed or has expired gives its name up. Its own is checked when it returns.
        let keeps_former_names = self.nodes.is_strict() || self.nodes.level() < SAFE_DEFAULTS;
        for credential in self.credentials().filter(|entry| entry.role == Role::Worker && entry.revoked_ms.is_none()) {
            let has_connected = matches!(credential.holder, Some(Holder::Node(_)));
            if credential.is_held() || credential.name == own_credential || (has_connected && !keeps_former_names) {
                continue;
            }
            let reserved = match (&credential.holder, &credential.worker_name) {
                (Some(Holder::Awaited(reserved)), _) | (_, Some(reserved)) => reserved,
                _ => continue,
            };
            let is_absent = |node| self.nodes.node(node).is_none() && !self.replaced_workers.contains_key(&node);
            if reserved.eq_ignore_ascii_case(name)
                && !matches!(credential.holder, Some(Holder::Node(node)) if !is_absent(node))
            {
                let message = format!(
                    "the name '{name}' belongs to a machine that is not registered now; choose another with --name, or run `longshore credential revoke {}`",
                    credential.name
                );
                return Err(Failure::new(Code::Conflict, message));
            }
        }
        Ok(())
    }

    /// The last known name and labels of the workers that have no record, but could return: they wait for admission, or
    /// their own credential is still valid.
    pub fn absent_workers(&self, name_or_id: &str) -> Vec<Node> {
        let record = |id, name: &str, labels: &Labels| Node {
            roles: Arc::new([Role::Worker].into()),
            set_labels: Arc::new(labels.clone()),
            ..Node::new(id, name.to_owned())
        };
        let id = name_or_id.parse::<NodeId>().ok();
        let mut found = BTreeMap::new();
        for Admission { node, ticket, status, .. } in self.admissions() {
            // Only its entry leads to a held machine, even after it was taken off the list.
            let is_listed = *status != AdmissionStatus::Removed || ticket.is_held();
            if is_listed && (ticket.name == name_or_id || id == Some(*node)) {
                found.insert(*node, record(*node, &ticket.name, &ticket.labels.clone().unwrap_or_default()));
            }
        }
        if !found.is_empty() {
            return found.into_values().collect();
        }
        for credential in self.credentials().filter(|credential| credential.revoked_ms.is_none()) {
            if let (Some(Holder::Node(node)), Some(name)) = (&credential.holder, &credential.worker_name)
                && self.nodes.node(*node).is_none()
            {
                let name = self.registered_name(*node, name);
                if name == name_or_id || id == Some(*node) {
                    found.insert(*node, record(*node, &name, &credential.labels));
                }
            }
        }
        found.into_values().collect()
    }

    /// The valid credentials of the machines that have joined under this name, and have never connected. Held
    /// machines share their names, so they are left out.
    pub fn unused_credentials(&self, name: &str) -> Vec<String> {
        let valid = self.credentials().filter(|entry| entry.role == Role::Worker && entry.revoked_ms.is_none());
        let unused = valid.filter(|entry| matches!(&entry.holder, Some(Holder::Awaited(awaited)) if awaited == name));
        unused.filter(|entry| !entry.is_held()).map(|entry| entry.name.clone()).collect()
    }

    /// Stores the name and labels of a worker that has no record in its own credentials, so that it returns with them.
    pub(crate) fn retain_identity(&mut self, node: NodeId, name: &str, labels: &Labels) {
        // What a replaced worker had belongs to its successor.
        if self.nodes.level() < IDENTITY || self.replaced_worker(node).is_some() {
            return;
        }
        for credential in self.valid_credentials_of(node) {
            let configured_labels = self.fixed_labels(Some(node), &credential).cloned();
            if let Some(credential) = self.credentials.get_mut(&credential).filter(|entry| entry.role == Role::Worker) {
                let credential = Arc::make_mut(credential);
                credential.worker_name = Some(name.to_owned());
                credential.labels = labels.clone();
                credential.configured_labels = configured_labels;
            }
        }
    }
}

fn name_in_use(name: &str) -> Failure {
    let message = format!(
        "another node is named '{name}', and this worker's name must be unique; choose another with --name, or first remove or replace that node"
    );
    Failure::new(Code::Conflict, message)
}
