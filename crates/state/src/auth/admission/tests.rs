//! Tests of which workers are readmitted after a restore or removal.

use super::*;
use crate::{Command, Holder, State, WorkerNode, snapshot};
use longshore_wire::credential::Verifier;
use longshore_wire::task::NodeState;
use longshore_wire::{ClusterId, Role};

/// A state machine with a clock that keeps advancing across restores.
struct Fleet {
    state: State,
    now_ms: u64,
}

fn worker() -> NodeId {
    NodeId::from_u128(7)
}

fn verifier(credential: &str, salt: u8, key: u8) -> Verifier {
    let salt = vec![salt; 16];
    let stored_key = vec![key; 32];
    let server_key = vec![key; 32];
    Verifier { credential: credential.to_owned(), role: Role::Worker, salt, iterations: 4096, stored_key, server_key }
}

impl Fleet {
    fn new() -> Self {
        let mut fleet = Self { state: State::default(), now_ms: 0 };
        let verifiers = vec![verifier("worker", 1, 1)];
        fleet.run(&Command::InitCluster { cluster_id: ClusterId::default(), name: "c".into(), verifiers });
        fleet.state.raise_level_for_restore();
        fleet
    }

    /// Applies a command, then round-trips the state through a snapshot.
    fn run(&mut self, command: &Command) {
        self.now_ms += 1;
        self.state.execute(At { index: self.now_ms, now_ms: self.now_ms, room: 0 }, command).unwrap();
        let mut bytes = Vec::new();
        snapshot::write(&self.state, b"", &mut bytes).unwrap();
        self.state = snapshot::read(&mut bytes.as_slice()).unwrap().0;
    }

    fn register(&mut self) {
        let name = "w".to_owned();
        let credential = "worker".to_owned();
        let node = WorkerNode { node: worker(), name, credential, ephemeral: true, ..WorkerNode::default() };
        self.run(&Command::RegisterWorker(node));
    }

    /// Runs a complete rotation to the secret `key`. If the worker is registered, it adds its own secret `key + 100`.
    fn rotate(&mut self, key: u8) -> Ticket {
        let secret = self.state.credential("worker").unwrap().next_number();
        self.run(&Command::AddSecret { verifier: verifier("worker", 1, key) });
        if self.state.node(worker()).is_some() {
            self.run(&Command::AddOwnSecret { node: worker(), secret, verifier: verifier("worker", 1, key + 100) });
        }
        self.run(&Command::RetireSecret { credential: "worker".into(), secret: secret - 1 });
        self.state.ticket(Some(worker()), "worker", secret).unwrap()
    }

    /// Presents a ticket, and returns whether the worker is on the waiting list afterwards.
    fn show(&mut self, ticket: &Ticket) -> bool {
        let ticket = Box::new(ticket.clone());
        self.run(&Command::Admission(AdmissionCommand::Wait { node: worker(), ticket, address: None }));
        self.state.admissions().any(Admission::is_waiting)
    }

    fn admit(&mut self) {
        self.run(&Command::Admission(AdmissionCommand::Admit(worker())));
    }

    fn accepts(&self, name: &str, key: u8) -> bool {
        let Some(credential) = self.state.credential(name) else { return false };
        let mut secrets = self.state.own_secrets(credential, worker()).into_iter().chain(&credential.secrets);
        secrets.any(|secret| secret.verifier.stored_key[0] == key && credential.accepts(secret.number))
    }
}

#[test]
fn admission_replays_rotation_lost_in_restore() {
    let mut fleet = Fleet::new();
    let saved = fleet.state.clone();
    fleet.register();
    let older = fleet.rotate(2);
    let newer = fleet.rotate(3);
    fleet.state = saved;
    assert!(fleet.show(&newer) && fleet.show(&older) && !fleet.accepts("worker", 103));
    fleet.admit();
    fleet.register();
    fleet.run(&Command::RetireSecret { credential: "worker".into(), secret: 1 });
    assert_eq!([1, 2, 102, 3, 103].map(|key| fleet.accepts("worker", key)), [false, false, false, true, true]);
    assert!(!fleet.show(&newer) && !fleet.show(&older));
}

#[test]
fn worker_rotated_between_two_restores_can_be_admitted() {
    let mut fleet = Fleet::new();
    fleet.register();
    let older = fleet.state.clone();
    fleet.rotate(2);
    fleet.rotate(3);
    let newer = std::mem::replace(&mut fleet.state, older);
    let ticket = fleet.rotate(20);
    fleet.state = newer;
    assert!(fleet.show(&ticket), "the secret number was used in both histories");
    fleet.admit();
    assert!(fleet.accepts("worker", 120));
}

#[test]
fn join_ticket_admits_only_one_new_node() {
    let mut fleet = Fleet::new();
    let saved = fleet.state.clone();
    let holder = Some(Holder::Awaited("edge".into()));
    fleet.run(&Command::CreateCredential { verifier: verifier("edge", 2, 5), holder });
    let ticket = fleet.state.ticket(None, "edge", 1).unwrap();
    fleet.state = saved.clone();
    fleet.register();
    assert!(!fleet.show(&ticket), "a join ticket must not impersonate a registered worker");
    fleet.state = saved;
    assert!(fleet.show(&ticket));
    fleet.admit();
    assert!(fleet.accepts("edge", 5) && !fleet.state.honours(NodeId::from_u128(8), &ticket));
}

#[test]
fn ticket_of_revoked_or_retired_secret_is_rejected() {
    let mut fleet = Fleet::new();
    let saved = fleet.state.clone();
    let ticket = fleet.rotate(2);
    for key in 3..10 {
        fleet.rotate(key);
        assert!(!fleet.show(&ticket), "the ticket stays invalid after its retired secret is pruned");
    }
    fleet.state = saved.clone();
    assert!(!fleet.state.honours(NodeId::from_u128(8), &ticket), "the ticket belongs to another node");
    fleet.rotate(20);
    assert!(!fleet.show(&ticket), "a rotation after the restore reused the secret number");
    fleet.state = saved;
    assert!(fleet.show(&ticket));
    fleet.run(&Command::RevokeCredential { credential: "worker".into() });
    assert!(!fleet.show(&ticket) && fleet.state.valid_ticket(worker()).is_err());
    fleet.run(&Command::CreateCredential { verifier: verifier("worker", 2, 30), holder: None });
    assert!(!fleet.show(&ticket));
}

#[test]
fn admission_replays_credential_replacement_lost_in_restore() {
    let mut fleet = Fleet::new();
    let saved = fleet.state.clone();
    fleet.run(&Command::RevokeCredential { credential: "worker".into() });
    fleet.run(&Command::CreateCredential { verifier: verifier("worker", 2, 2), holder: None });
    let ticket = fleet.state.ticket(Some(worker()), "worker", 2).unwrap();
    fleet.state = saved;
    assert!(fleet.show(&ticket));
    fleet.admit();
    assert!(fleet.accepts("worker", 2) && !fleet.accepts("worker", 1));
}

#[test]
fn expired_worker_is_readmitted_automatically_but_removed_worker_waits() {
    let mut fleet = Fleet::new();
    fleet.register();
    let ticket = fleet.rotate(2);
    fleet.state.worker_mut(worker()).unwrap().state = NodeState::NotConnected;
    fleet.run(&Command::ForgetWorkers { workers: vec![worker()] });
    assert!(fleet.state.node(worker()).is_none() && fleet.accepts("worker", 102));
    fleet.register();
    fleet.run(&Command::RemoveNode { node: worker() });
    assert!(fleet.show(&ticket) && !fleet.accepts("worker", 102));
    let waiting = fleet.state.find_admission("w").unwrap();
    assert_eq!(waiting.status, AdmissionStatus::Waiting { removed: true, address: None });
    fleet.admit();
    assert!(fleet.accepts("worker", 102));
    fleet.run(&Command::Admission(AdmissionCommand::Remove(worker())));
    assert!(!fleet.accepts("worker", 102));
}
