//! Tests of which workers are readmitted after a restore or removal.

use super::*;
use crate::auth::replacements::MAX_PREDECESSORS;
use crate::{Command, ControlNode, Holder, State, WorkerNode, snapshot};
use longshore_wire::credential::Verifier;
use longshore_wire::level::SAFE_CHANGES;
use longshore_wire::task::NodeState;
use longshore_wire::{ClusterId, RequestId, Role};

/// A state machine with a clock that keeps advancing across restores.
struct Fixture {
    state: State,
    now_ms: u64,
}

/// The node id of the worker that all tests use.
fn worker() -> NodeId {
    NodeId::from_u128(7)
}

/// A fake worker verifier, with its salt and keys filled with the given bytes.
fn verifier(credential: &str, salt: u8, key: u8) -> Verifier {
    let salt = vec![salt; 16];
    let stored_key = vec![key; 32];
    let server_key = vec![key; 32];
    Verifier { credential: credential.to_owned(), role: Role::Worker, salt, iterations: 4096, stored_key, server_key }
}

impl Fixture {
    fn new() -> Self {
        let mut fixture = Self { state: State::default(), now_ms: 0 };
        let verifiers = vec![verifier("worker", 1, 1)];
        fixture.apply(&Command::InitCluster { cluster_id: ClusterId::default(), name: "c".into(), verifiers });
        fixture.state.raise_level_for_restore();
        fixture
    }

    /// Applies a command, then round-trips the state through a snapshot.
    fn apply(&mut self, command: &Command) {
        self.now_ms += 1;
        self.state.execute(ApplyContext { index: self.now_ms, now_ms: self.now_ms, reply_budget: 0 }, command).unwrap();
        let mut bytes = Vec::new();
        snapshot::write(&self.state, b"", &mut bytes).unwrap();
        self.state = snapshot::read(&mut bytes.as_slice()).unwrap().0;
    }

    /// Registers the test's worker as an ephemeral node named `w`.
    fn register(&mut self) {
        let name = "w".to_owned();
        let credential = "worker".to_owned();
        let node = WorkerNode { node: worker(), name, credential, ephemeral: true, ..WorkerNode::default() };
        self.apply(&Command::RegisterWorker(node));
    }

    /// Runs a complete credential rotation to the secret `key`, and returns the worker's new admission ticket. If the
    /// worker is registered, it adds its own secret `key + 100`.
    fn rotate(&mut self, key: u8) -> Ticket {
        let secret = self.state.auth().credential("worker").unwrap().next_secret_number();
        self.apply(&Command::AddSecret { verifier: verifier("worker", 1, key) });
        if self.state.nodes().node(worker()).is_some() {
            self.apply(&Command::AddOwnSecret { node: worker(), secret, verifier: verifier("worker", 1, key + 100) });
        }
        self.apply(&Command::RetireSecret { credential: "worker".into(), secret: secret - 1 });
        self.state.auth().ticket(Some(worker()), "worker", secret).unwrap()
    }

    /// Presents an admission ticket for the test's worker, and returns whether the worker then waits for `node admit`.
    fn present(&mut self, ticket: &Ticket) -> bool {
        let ticket = Box::new(ticket.clone());
        self.apply(&Command::Admission(AdmissionCommand::Wait { node: worker(), ticket, address: None }));
        self.state.auth().admissions().any(Admission::is_waiting)
    }

    /// Admits the test's worker, as `node admit` does.
    fn admit(&mut self) {
        self.apply(&Command::Admission(AdmissionCommand::Admit(worker())));
    }

    /// Whether the worker can authenticate as credential `name` with the secret `key`, shared or its own.
    fn accepts(&self, name: &str, key: u8) -> bool {
        let Some(credential) = self.state.auth().credential(name) else { return false };
        let mut secrets = self.state.auth().own_secrets(credential, worker()).into_iter().chain(&credential.secrets);
        secrets.any(|secret| secret.verifier.stored_key[0] == key && credential.accepts(secret.number))
    }
}

#[test]
fn admission_replays_rotation_lost_in_restore() {
    let mut fixture = Fixture::new();
    let saved = fixture.state.clone();
    fixture.register();
    let older = fixture.rotate(2);
    let newer = fixture.rotate(3);
    fixture.state = saved;
    assert!(fixture.present(&newer) && fixture.present(&older) && !fixture.accepts("worker", 103));
    fixture.admit();
    fixture.register();
    fixture.apply(&Command::RetireSecret { credential: "worker".into(), secret: 1 });
    assert_eq!([1, 2, 102, 3, 103].map(|key| fixture.accepts("worker", key)), [false, false, false, true, true]);
    assert!(!fixture.present(&newer) && !fixture.present(&older));
}

#[test]
fn worker_rotated_between_two_restores_can_be_admitted() {
    let mut fixture = Fixture::new();
    fixture.register();
    let older = fixture.state.clone();
    fixture.rotate(2);
    fixture.rotate(3);
    let newer = std::mem::replace(&mut fixture.state, older);
    let ticket = fixture.rotate(20);
    fixture.state = newer;
    assert!(fixture.present(&ticket), "the secret number was used in both histories");
    fixture.admit();
    assert!(fixture.accepts("worker", 120));
}

#[test]
fn join_ticket_admits_only_one_new_node() {
    let mut fixture = Fixture::new();
    let saved = fixture.state.clone();
    let holder = Some(Holder::Awaited("edge".into()));
    fixture.apply(&Command::CreateCredential { verifier: verifier("edge", 2, 5), holder });
    let ticket = fixture.state.auth().ticket(None, "edge", 1).unwrap();
    fixture.state = saved.clone();
    fixture.register();
    assert!(!fixture.present(&ticket), "a join ticket must not impersonate a registered worker");
    fixture.state = saved;
    assert!(fixture.present(&ticket));
    fixture.admit();
    assert!(fixture.accepts("edge", 5) && !fixture.state.auth().is_ticket_valid(NodeId::from_u128(8), &ticket));
}

#[test]
fn ticket_of_revoked_or_retired_secret_is_rejected() {
    let mut fixture = Fixture::new();
    let saved = fixture.state.clone();
    let ticket = fixture.rotate(2);
    for key in 3..10 {
        fixture.rotate(key);
        assert!(!fixture.present(&ticket), "the ticket stays invalid after its retired secret is pruned");
    }
    fixture.state = saved.clone();
    assert!(!fixture.state.auth().is_ticket_valid(NodeId::from_u128(8), &ticket), "the ticket belongs to another node");
    fixture.rotate(20);
    assert!(!fixture.present(&ticket), "a rotation after the restore reused the secret number");
    fixture.state = saved;
    assert!(fixture.present(&ticket));
    fixture.apply(&Command::RevokeCredential { credential: "worker".into() });
    assert!(!fixture.present(&ticket) && fixture.state.auth().valid_ticket(worker()).is_err());
    fixture.apply(&Command::CreateCredential { verifier: verifier("worker", 2, 30), holder: None });
    assert!(!fixture.present(&ticket));
}

#[test]
fn admission_replays_credential_replacement_lost_in_restore() {
    let mut fixture = Fixture::new();
    let saved = fixture.state.clone();
    fixture.apply(&Command::RevokeCredential { credential: "worker".into() });
    fixture.apply(&Command::CreateCredential { verifier: verifier("worker", 2, 2), holder: None });
    let ticket = fixture.state.auth().ticket(Some(worker()), "worker", 2).unwrap();
    fixture.state = saved;
    assert!(fixture.present(&ticket));
    fixture.admit();
    assert!(fixture.accepts("worker", 2) && !fixture.accepts("worker", 1));
}

#[test]
fn expired_worker_is_readmitted_automatically_but_removed_worker_waits() {
    let mut fixture = Fixture::new();
    fixture.register();
    let ticket = fixture.rotate(2);
    fixture.state.nodes_mut().worker_mut(worker()).unwrap().state = NodeState::NotConnected;
    fixture.apply(&Command::RemoveExpiredWorkers { workers: vec![worker()] });
    assert!(fixture.state.nodes().node(worker()).is_none() && fixture.accepts("worker", 102));
    fixture.register();
    fixture.apply(&Command::RemoveNode { node: worker() });
    assert!(fixture.present(&ticket) && !fixture.accepts("worker", 102));
    let waiting = fixture.state.auth().find_admission("w").unwrap();
    assert_eq!(waiting.status, AdmissionStatus::Waiting { removed: true, address: None });
    fixture.admit();
    assert!(fixture.accepts("worker", 102));
    fixture.apply(&Command::Admission(AdmissionCommand::Remove(worker())));
    assert!(!fixture.accepts("worker", 102));
}

impl Fixture {
    /// A cluster at the feature level from which tickets record labels.
    fn with_ticket_labels() -> Self {
        let mut fixture = Self::new();
        let control = ControlNode {
            node: NodeId::from_u128(1),
            name: "c".into(),
            boot: RequestId::from_u128(1),
            addresses: Vec::new(),
            release: String::new(),
            level: SAFE_CHANGES,
        };
        fixture.apply(&Command::RegisterControl(control));
        fixture.apply(&Command::SetLevel { level: SAFE_CHANGES });
        fixture
    }

    /// Sets labels on the test's worker, as `node label` does.
    fn label(&mut self, labels: &str) {
        self.apply(&Command::SetLabels { nodes: vec![worker()], set: labels.parse().unwrap(), removed: Vec::new() });
    }

    /// The labels that the cluster has set on the test's worker.
    fn labels(&self) -> Labels {
        Labels::clone(&self.state.nodes().node(worker()).unwrap().set_labels)
    }
}

#[test]
fn admitted_worker_gets_the_labels_in_its_ticket() {
    for is_in_snapshot in [false, true] {
        let mut fixture = Fixture::with_ticket_labels();
        let unregistered = fixture.state.clone();
        fixture.register();
        fixture.label("site=old");
        let saved = if is_in_snapshot { fixture.state.clone() } else { unregistered };
        fixture.label("site=ulm, till");
        let ticket = fixture.rotate(2);
        fixture.state = saved;
        assert!(fixture.present(&ticket));
        fixture.admit();
        fixture.register();
        assert_eq!(fixture.labels(), "site=ulm, till".parse().unwrap());
    }
}

#[test]
fn labels_of_a_ticket_need_an_admission() {
    let mut fixture = Fixture::with_ticket_labels();
    let saved = fixture.state.clone();
    fixture.register();
    fixture.label("site=ulm");
    let ticket = fixture.rotate(2);
    fixture.state = saved;
    assert!(fixture.present(&ticket));
    fixture.register();
    assert!(fixture.labels().is_empty(), "the worker registered with the shared secret in the snapshot");
}

#[test]
fn removed_worker_gets_its_last_labels_whichever_ticket_it_presents() {
    let mut fixture = Fixture::with_ticket_labels();
    fixture.register();
    fixture.label("site=ulm");
    let outdated = fixture.rotate(2);
    fixture.label("site=bonn");
    fixture.apply(&Command::RemoveNode { node: worker() });
    assert!(fixture.present(&outdated) && fixture.state.auth().is_waiting(worker(), &outdated));
    fixture.admit();
    fixture.register();
    assert_eq!(fixture.labels(), "site=bonn".parse().unwrap());
}

#[test]
fn operator_supplies_the_labels_that_an_old_ticket_lacks() {
    let mut fixture = Fixture::with_ticket_labels();
    let saved = fixture.state.clone();
    fixture.register();
    let ticket = Ticket { labels: None, ..fixture.rotate(2) };
    fixture.state = saved;
    assert!(fixture.present(&ticket));
    let labels: Labels = "site=ulm".parse().unwrap();
    fixture.apply(&Command::Admission(AdmissionCommand::AdmitWithLabels { node: worker(), labels: labels.clone() }));
    fixture.register();
    assert_eq!(fixture.labels(), labels);
}

#[test]
fn largest_ticket_fits_into_a_handshake() {
    /// The nonce and the authentication tag that sealing adds.
    const SEAL_BYTES: usize = 24 + 16;
    let name = "n".repeat(64);
    let verifier = Verifier { salt: vec![255; 64], iterations: u32::MAX, ..verifier(&name, 255, 255) };
    let secret = StoredSecret { number: u32::MAX, verifier: verifier.clone(), created_ms: u64::MAX, retired_ms: None };
    let labels = Some(format!("a={}", "x".repeat(longshore_wire::labels::MAX_LABELS_BYTES - 2)).parse().unwrap());
    let succession = Some(crate::Succession { predecessors: vec![worker(); MAX_PREDECESSORS], standby: true });
    let ticket = Ticket {
        node: Some(worker()),
        name,
        secret,
        own: Some(verifier),
        bound: true,
        labels,
        configured_labels: None,
        succession,
        hold: None,
    };
    let size = longshore_wire::encode(&ticket).len() + SEAL_BYTES;
    assert!(size <= longshore_wire::handshake::MAX_TICKET_BYTES, "{size}");
}

#[test]
fn tickets_have_no_labels_below_their_feature_level() {
    let mut fixture = Fixture::new();
    fixture.register();
    fixture.label("site=ulm");
    let ticket = fixture.rotate(2);
    assert_eq!(ticket.labels, None);
    let ticket = Box::new(Ticket { labels: Some(fixture.labels()), ..ticket });
    assert_eq!(
        Command::Admission(AdmissionCommand::Wait { node: worker(), ticket, address: None }).level(),
        SAFE_CHANGES
    );
}

#[test]
fn held_machine_cannot_register_unless_its_admission_stands() {
    let mut fixture = Fixture::new();
    Arc::make_mut(fixture.state.nodes_mut().cluster.as_mut().unwrap()).level = longshore_wire::level::IDENTITY;
    let (labels, replaces) = (Labels::default(), None);
    let join = Some(crate::JoinGrant {
        verifier: verifier("t", 3, 3),
        uses: 1,
        used: 0,
        used_ms: None,
        labels,
        replaces,
        hold: true,
    });
    let (name, scope, digest) = ("image".to_owned(), crate::Scope::Join, longshore_wire::Digest([0; 32]));
    let token = crate::Token {
        name,
        scope,
        digest,
        created_ms: 0,
        expires_ms: None,
        join,
        selector: None,
        maker: None,
        login: None,
    };
    fixture.apply(&Command::CreateToken(token));
    fixture.apply(&Command::Join {
        labels: None,
        token: "image".into(),
        name: "pi".into(),
        verifier: verifier("pi", 2, 5),
    });
    let ticket = fixture.state.auth().ticket(None, "pi", 1).unwrap();
    assert!(fixture.present(&ticket));
    // The list has another id than the worker, as after a repeated `join`.
    let node =
        WorkerNode { node: NodeId::from_u128(8), name: "pi".into(), credential: "pi".into(), ..WorkerNode::default() };
    let may_register = |fixture: &Fixture| fixture.state.auth().check_identity(&node).is_ok();
    let admit =
        AdmissionCommand::AdmitAs { node: worker(), labels: Labels::default(), naming: Naming::Name("ulm".into()) };
    assert!(!may_register(&fixture));
    fixture.apply(&Command::Admission(admit.clone()));
    assert!(may_register(&fixture));
    fixture.apply(&Command::Admission(AdmissionCommand::Remove(worker())));
    assert!(!may_register(&fixture) && fixture.present(&ticket));

    fixture.apply(&Command::Admission(admit));
    fixture.apply(&Command::BindCredential { credential: "pi".into(), node: node.node });
    fixture.apply(&Command::RegisterWorker(node.clone()));
    assert_eq!(fixture.state.nodes().node_name(node.node), "ulm");
    assert!(fixture.state.auth().has_current_identity(&node) && fixture.state.auth().admissions().next().is_none());
}
