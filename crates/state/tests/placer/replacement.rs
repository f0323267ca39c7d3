//! Tests of replacing a worker's machine. The old machine is worker 1, and the new one is worker 9.

use super::fixture::Fixture;
use super::{commit, connected, id, register, start};
use longshore_state::{AdmissionCommand, Command, JoinGrant, LEVEL, Scope, Selector, Token, WhenLost, WorkerNode};
use longshore_wire::credential::Verifier;
use longshore_wire::level::SAFE_CHANGES;
use longshore_wire::task::{DesiredNodeState, NodeState};
use longshore_wire::{Code, Digest, RequestId, Role};

/// The name of a new machine's token and credential.
fn spare(worker: usize) -> String {
    format!("spare-{worker}")
}

fn verifier(worker: usize) -> Verifier {
    let key = vec![1; 32];
    Verifier {
        credential: spare(worker),
        role: Role::Worker,
        salt: vec![1; 16],
        iterations: 4096,
        stored_key: key.clone(),
        server_key: key,
    }
}

fn token(new: usize, old: usize, uses: u32) -> Command {
    let labels = "model=2".parse().unwrap();
    let join = Some(JoinGrant {
        verifier: verifier(new),
        uses,
        used: 0,
        used_ms: None,
        labels,
        replaces: Some(id(old)),
        hold: false,
    });
    Command::CreateToken(Token {
        name: spare(new),
        scope: Scope::Join,
        digest: Digest([0; 32]),
        created_ms: 0,
        expires_ms: None,
        join,
        selector: None,
        maker: None,
        login: None,
    })
}

fn join(worker: usize, name: &str) -> Command {
    Command::Join { labels: None, token: spare(worker), name: name.into(), verifier: verifier(worker) }
}

fn register_spare(worker: usize) -> Command {
    let runtimes = vec!["exec".into()];
    Command::RegisterWorker(WorkerNode {
        node: id(worker),
        name: "w1".into(),
        runtimes,
        missing_runtimes: Vec::new(),
        credential: spare(worker),
        ..WorkerNode::default()
    })
}

/// A cluster whose worker 1 has died with the instance `db`, which worker 0 could run too.
fn dead_shop(policy: &str, when_lost: WhenLost) -> Fixture {
    let mut fixture = Fixture::new(policy);
    fixture.label(1, "site=ulm, model=1");
    let Command::StartInstance(mut spec) = start("db", "one", "site=ulm") else { unreachable!() };
    spec.when_lost = Some(when_lost);
    fixture.run(Command::StartInstance(spec));
    fixture.label(0, "site=ulm");
    fixture.run(connected(1, NodeState::NotConnected));
    fixture
}

impl Fixture {
    fn rejection(&mut self, command: Command) -> Code {
        commit(&mut self.state, command).unwrap_err().code
    }

    fn join_spare(&mut self, new: usize, old: usize) {
        self.run(token(new, old, 1));
        self.run(join(new, "w1"));
        self.reload();
    }

    /// Connects a new machine, which reports itself as ready until it is told otherwise.
    fn connect_spare(&mut self, worker: usize) {
        self.run(Command::BindCredential { credential: spare(worker), node: id(worker) });
        self.run(register_spare(worker));
        self.run(Command::SetWorkerLevel { node: id(worker), boot: RequestId::default(), level: LEVEL });
        self.run(connected(worker, NodeState::Ready));
        self.reload();
    }

    fn set_state(&mut self, worker: usize, desired: DesiredNodeState) {
        self.run(Command::SetDesiredState { nodes: vec![id(worker)], desired, grace_ms: None });
    }
}

#[test]
fn new_machine_inherits_labels_and_pins_and_nothing_starts_before_it_is_ready() {
    for policy in ["pinned", "keep"] {
        let mut fixture = dead_shop(policy, WhenLost::Wait);
        fixture.run(start("web", "all", "model"));
        fixture.join_spare(9, 1);
        fixture.label(1, "floor=2");
        fixture.connect_spare(9);
        let new = fixture.state.nodes().find_node("w1").unwrap();
        assert_eq!((new.id, new.desired_state), (id(9), DesiredNodeState::Standby));
        assert_eq!(["site", "model", "floor"].map(|name| new.label(name).unwrap().unwrap()), ["ulm", "2", "2"]);
        assert!(fixture.tasks().is_empty(), "{policy}: {:?}", fixture.tasks());
        let reason = fixture.state.unplaced(fixture.state.flows().instances().get("db").unwrap(), 0).unwrap().reason;
        assert!(reason.contains("longshore node ready w1"), "{reason}");

        fixture.set_state(9, DesiredNodeState::Ready);
        fixture.run(register_spare(9));
        assert_eq!(fixture.state.nodes().node(id(9)).unwrap().desired_state, DesiredNodeState::Ready);
        assert_eq!(fixture.tasks(), ["db@w1", "web@w1"]);
        assert_eq!(fixture.rejection(register(1)), Code::Forbidden);
    }
}

#[test]
fn pin_of_a_stopped_instance_moves_and_only_the_site_sees_the_event() {
    let mut fixture = dead_shop("pinned", WhenLost::Wait);
    fixture.stop("db");
    fixture.join_spare(9, 1);
    fixture.connect_spare(9);
    fixture.run(start("db", "one", ""));
    assert!(fixture.tasks().is_empty() && fixture.state.flows().data().instances_pinned_to(id(9)).contains("db"));
    for (site, expected) in [("site=ulm", 1), ("site=bonn", 0)] {
        let selector = Selector::parse_trusted(site).unwrap();
        let visible =
            fixture.state.events_after(0).filter_map(|event| event.filter_for_site(&selector, fixture.state.nodes()));
        assert_eq!(visible.filter(|event| event.kind == "node.replaced").count(), expected);
    }
}

#[test]
fn new_machine_waits_until_the_old_leases_have_expired() {
    let mut fixture = dead_shop("keep", WhenLost::Replace);
    fixture.label(0, "site=bonn");
    fixture.join_spare(9, 1);
    assert_eq!(fixture.rejection(register_spare(9)), Code::Unavailable);
    assert_eq!(fixture.tasks(), ["db@w1"]);
    let closing = fixture.state.nodes().node(id(1)).unwrap().closing.unwrap();
    fixture.run(Command::ReleaseWorkers(vec![(id(1), closing.revision)]));
    fixture.connect_spare(9);
    assert_eq!(fixture.state.nodes().find_node("w1").unwrap().id, id(9));
    fixture.set_state(9, DesiredNodeState::Ready);
    assert_eq!(fixture.tasks(), ["db@w1 started empty; earlier data is on 'w1.replaced'"]);
}

#[test]
fn rejected_and_repeated_joins_use_the_token_once() {
    let mut fixture = dead_shop("pinned", WhenLost::Wait);
    assert_eq!(token(9, 1, 1).level(), SAFE_CHANGES);
    assert_eq!(fixture.rejection(token(9, 0, 1)), Code::Conflict);
    assert_eq!(fixture.rejection(token(9, 1, 2)), Code::Invalid);
    fixture.run(token(9, 1, 1));
    fixture.run(token(8, 1, 1));
    fixture.run(connected(1, NodeState::Ready));
    assert_eq!(fixture.rejection(join(9, "w1")), Code::Conflict);
    fixture.run(connected(1, NodeState::NotConnected));
    assert_eq!(fixture.rejection(join(9, "other")), Code::Invalid);
    assert!(fixture.state.auth().replaced_worker(id(1)).is_none());

    // The first response is lost.
    fixture.run(join(9, "w1"));
    fixture.run(join(9, "w1"));
    fixture.connect_spare(9);
    let second_use = Command::Join { labels: None, token: spare(9), name: "w1".into(), verifier: verifier(7) };
    assert_eq!(fixture.rejection(second_use), Code::Forbidden);
    assert_eq!(fixture.rejection(join(8, "w1")), Code::Conflict);
}

#[test]
fn second_spare_supersedes_one_that_never_connected() {
    let mut fixture = dead_shop("pinned", WhenLost::Wait);
    fixture.join_spare(8, 1);
    fixture.join_spare(9, 1);
    assert!(!fixture.state.auth().credential(&spare(8)).unwrap().accepts(1));
    fixture.connect_spare(9);
    assert!(fixture.state.flows().data().instances_pinned_to(id(9)).contains("db"));
}

#[test]
fn admission_to_an_earlier_state_repeats_two_replacements() {
    for desired in [DesiredNodeState::Standby, DesiredNodeState::Ready] {
        let mut fixture = dead_shop("pinned", WhenLost::Wait);
        let snapshot = fixture.state.clone();
        fixture.join_spare(8, 1);
        fixture.connect_spare(8);
        fixture.run(connected(8, NodeState::NotConnected));
        fixture.join_spare(9, 8);
        fixture.connect_spare(9);
        fixture.set_state(9, desired);
        fixture.run(Command::SetLabels { nodes: vec![id(9)], set: Default::default(), removed: vec!["model".into()] });
        let ticket = Box::new(fixture.state.auth().ticket(Some(id(9)), &spare(9), 1).unwrap());

        fixture.state = snapshot;
        fixture.run(Command::Admission(AdmissionCommand::Wait { node: id(9), ticket, address: None }));
        fixture.run(Command::Admission(AdmissionCommand::Admit(id(9))));
        fixture.connect_spare(9);
        let new = fixture.state.nodes().find_node("w1").unwrap();
        assert_eq!((new.id, new.desired_state, new.set_labels.to_string()), (id(9), desired, "site=ulm".into()));
        assert!(fixture.state.flows().data().instances_pinned_to(id(9)).contains("db"));
        assert_eq!([register(1), register_spare(8)].map(|old| fixture.rejection(old)), [Code::Forbidden; 2]);
    }
}

#[test]
fn replaced_worker_keeps_the_secret_from_its_rotation() {
    let mut fixture = dead_shop("pinned", WhenLost::Wait);
    let own = Verifier { stored_key: vec![2; 32], ..verifier(1) };
    fixture.run(Command::CreateCredential { verifier: verifier(1), holder: None });
    fixture.run(Command::AddOwnSecret { node: id(1), secret: 1, verifier: own.clone() });
    fixture.join_spare(9, 1);
    fixture.connect_spare(9);
    assert_eq!(
        fixture.state.auth().own_secrets(fixture.state.auth().credential(&spare(1)).unwrap(), id(1))[0].verifier,
        own
    );
}

#[test]
fn new_machine_takes_over_the_task_of_its_site() {
    let mut fixture = Fixture::new("pinned");
    fixture.label(1, "site=ulm");
    fixture.label(2, "site=bonn");
    fixture.run(super::start_per_site("db", "1", ""));
    fixture.label(0, "site=ulm");
    fixture.run(connected(1, NodeState::NotConnected));
    fixture.join_spare(9, 1);
    fixture.connect_spare(9);
    assert_eq!(fixture.tasks(), ["db@w2"]);
    fixture.set_state(9, DesiredNodeState::Ready);
    assert_eq!(fixture.tasks(), ["db@w2", "db@w1"]);
}

#[test]
fn new_machine_keeps_the_labels_that_the_old_one_was_waiting_to_change() {
    let mut fixture = Fixture::new("keep");
    fixture.install(Digest([7; 32]), &serde_json::json!({"args": {}, "env": {"VAT": "{{ labels.vat }}"}}));
    fixture.label(1, "vat=19");
    fixture.run(start("till", "all", "vat"));
    fixture.run(connected(1, NodeState::NotConnected));
    fixture.label(1, "vat=l9");
    fixture.join_spare(9, 1);
    fixture.connect_spare(9);
    fixture.set_state(9, DesiredNodeState::Ready);
    let flows = fixture.state.flows();
    let labels = flows.deployments().spec(flows.tasks().at("till", id(9)).unwrap()).unwrap().labels.unwrap();
    assert_eq!(labels.get("vat"), Some(Some("19")));
}
