//! Tests of which names and labels a worker can give itself, and of which secrets it can get that way.

use super::fixture::Fixture;
use super::tokens::join_token;
use super::{commit, connected, id, start};
use longshore_state::{
    AdmissionCommand, Command, ControlNode, IncidentKey, IncidentKind, Node, Sealed, SecretCommand, SecretName,
    WorkerNode,
};
use longshore_wire::credential::Verifier;
use longshore_wire::level::{CURRENT, SAFE_CHANGES};
use longshore_wire::task::{DesiredNodeState, NodeState};
use longshore_wire::{Code, Digest, NodeId, RequestId, Role};
use serde_json::json;

/// The worker that joins in these tests. The fixture's workers 0 to 2 have a shared credential.
const SHOP: usize = 5;
const STRICT: Command = Command::SetStrict { strict: true };

pub(super) fn verifier(credential: &str) -> Verifier {
    let (salt, key) = (vec![1; 16], vec![1; 32]);
    let credential = credential.to_owned();
    Verifier { credential, role: Role::Worker, salt, iterations: 4096, stored_key: key.clone(), server_key: key }
}

/// How a worker with its own credential describes itself.
fn claim(worker: usize, name: &str, labels: &str) -> WorkerNode {
    WorkerNode {
        node: id(worker),
        name: name.into(),
        labels: labels.parse().unwrap(),
        runtimes: vec!["exec".into()],
        missing_runtimes: Vec::new(),
        credential: format!("own-{worker}"),
        secret: 1,
        ..WorkerNode::default()
    }
}

impl Fixture {
    /// A cluster that `ulm` has joined with the label `kind=shop`.
    fn with_shop() -> Self {
        let mut fixture = Self::new("keep");
        fixture.join(SHOP, "ulm", None).unwrap();
        fixture.attach(claim(SHOP, "ulm", "")).unwrap();
        fixture
    }

    fn join(&mut self, worker: usize, name: &str, replaces: Option<usize>) -> Result<(), Code> {
        let credential = format!("own-{worker}");
        let token = format!("token-{}", self.state.applied());
        self.run(Command::CreateToken(join_token(&token, "kind=shop", replaces.map(id))));
        self.attempt(Command::Join { token, name: name.into(), verifier: verifier(&credential) })?;
        self.attempt(Command::BindCredential { credential, node: id(worker) })
    }

    fn attach(&mut self, worker: WorkerNode) -> Result<(), Code> {
        self.attempt(Command::RegisterWorker(worker.clone()))?;
        assert!(self.state.auth().has_current_identity(&worker), "a reconnect must not need another log entry");
        Ok(())
    }

    fn attempt(&mut self, command: Command) -> Result<(), Code> {
        let outcome = commit(&mut self.state, command);
        self.reload();
        outcome.map(drop).map_err(|failure| failure.code)
    }

    fn worker(&self, worker: usize) -> &Node {
        self.state.nodes().node(id(worker)).unwrap()
    }

    fn identity(&self, worker: usize) -> String {
        format!("{}: {}", self.worker(worker).name, self.worker(worker).format_labels())
    }

    /// Deploys a version whose flow declares the secrets `db` and `pin`.
    fn declare_secrets(&mut self) {
        self.install(Digest([9; 32]), &json!({"args": {}, "secrets": ["db", "pin"]}));
        self.run(Command::Secret(SecretCommand::UseKey { key: 1, replaces: None }));
    }

    fn put_secret(&mut self, name: &str, selector: &str) {
        let secret = SecretName { app: "app".into(), name: name.into(), selector: selector.into() };
        self.run(Command::Secret(SecretCommand::Put { secret, value: Sealed { key: 1, bytes: vec![1] } }));
    }
}

#[test]
fn turning_strict_mode_on_adopts_configured_labels_and_changes_no_task() {
    let mut fixture = Fixture::with_shop();
    fixture.attach(claim(SHOP, "ulm", "kind=office, core;group=a")).unwrap();
    fixture.run(connected(SHOP, NodeState::Ready));
    fixture.run(start("keyed", "all", "core;group=a"));
    fixture.run(start("racked", "all", "rack=1"));
    let before = Vec::from_iter(fixture.state.flows().tasks().iter().cloned());
    assert_eq!(before.len(), 2);
    fixture.run(STRICT);
    assert_eq!(Vec::from_iter(fixture.state.flows().tasks().iter().cloned()), before);
    assert_eq!(fixture.worker(SHOP).set_labels.to_string(), "core;group=a, kind=shop");

    fixture.run(Command::SetLabels { nodes: vec![id(1)], set: "".parse().unwrap(), removed: vec!["rack".into()] });
    assert_eq!(fixture.identity(1), "w1: ", "the configured value does not return");
    fixture.run(Command::SetStrict { strict: false });
    assert_eq!(fixture.identity(1), "w1: rack=1");
}

#[test]
fn strict_mode_needs_unique_names() {
    let mut fixture = Fixture::with_shop();
    fixture.attach(claim(SHOP, "w1", "")).unwrap();
    assert_eq!(fixture.attempt(STRICT), Err(Code::Conflict));
    assert!(!fixture.state.nodes().is_strict() && fixture.worker(1).set_labels.is_empty());
}

#[test]
fn strict_mode_ignores_what_a_worker_says_about_itself_also_after_a_restore() {
    let mut fixture = Fixture::with_shop();
    let platform = |text: &str| Command::SetPlatform { node: id(SHOP), platform: text.parse().unwrap() };
    fixture.run(STRICT);
    fixture.run(platform("arch=arm, os=linux"));
    fixture.state.restore(fixture.state.applied() + 1, None, NodeId::from_u128(99), 1);
    fixture.attach(WorkerNode { ephemeral: true, ..claim(SHOP, "w1", "backup") }).unwrap();
    fixture.attempt(platform("arch=x86_64, os=linux")).unwrap();
    assert_eq!(fixture.identity(SHOP), "ulm: kind=shop");
    let shop = fixture.worker(SHOP);
    assert_eq!((shop.ephemeral, shop.label("arch")), (false, Some(Some("arm"))));
}

#[test]
fn strict_mode_fixes_a_unique_name_at_the_join() {
    let mut fixture = Fixture::with_shop();
    fixture.run(STRICT);
    fixture.join(6, "bonn", None).unwrap();
    for taken in ["ulm", "ULM", "c", "bonn"] {
        assert_eq!(fixture.join(7, taken, None), Err(Code::Conflict), "{taken}");
    }
    fixture.attach(claim(6, "hq", "")).unwrap();
    assert_eq!(fixture.identity(6), "bonn: kind=shop");
}

#[test]
fn strict_mode_confines_a_shared_credential_to_its_workers() {
    let mut fixture = Fixture::with_shop();
    fixture.run(STRICT);
    let shared = |worker| WorkerNode { credential: String::new(), ..claim(worker, "w1", "") };
    assert_eq!([1, SHOP, 8].map(|it| fixture.attach(shared(it))), [Ok(()), Err(Code::Forbidden), Err(Code::Forbidden)]);
}

#[test]
fn strict_mode_lets_a_replacement_take_the_name() {
    let mut fixture = Fixture::with_shop();
    fixture.run(STRICT);
    fixture.label(SHOP, "site=ulm");
    fixture.join(6, "ulm", Some(SHOP)).unwrap();
    fixture.attach(claim(6, "ulm", "")).unwrap();
    assert_eq!(fixture.identity(6), "ulm: kind=shop, site=ulm");

    let ticket = fixture.state.auth().ticket(Some(id(SHOP)), "own-5", 1).unwrap();
    let ticket = Box::new(longshore_state::Ticket { name: "ulm".into(), ..ticket });
    fixture.run(Command::Admission(AdmissionCommand::Wait { node: id(SHOP), ticket, address: None }));
    fixture.run(Command::Admission(AdmissionCommand::Admit(id(SHOP))));
    fixture.attach(claim(SHOP, "ulm.replaced", "site=ulm")).unwrap();
    assert_eq!(fixture.identity(SHOP), "ulm.replaced: ");
    assert_eq!(fixture.worker(SHOP).desired_state, DesiredNodeState::Standby);
}

#[test]
fn strict_mode_readmits_a_worker_that_a_restore_has_lost_as_it_was() {
    let mut fixture = Fixture::with_shop();
    fixture.run(STRICT);
    let saved = fixture.state.clone();
    fixture.join(6, "bonn", None).unwrap();
    fixture.attach(claim(6, "bonn", "")).unwrap();
    let ticket = Box::new(fixture.state.auth().ticket(Some(id(6)), "own-6", 1).unwrap());
    fixture.state = saved;
    fixture.run(Command::Admission(AdmissionCommand::Wait { node: id(6), ticket, address: None }));
    fixture.run(Command::Admission(AdmissionCommand::AdmitWithLabels { node: id(6), labels: "till".parse().unwrap() }));
    fixture.attach(claim(6, "hq", "backup")).unwrap();
    assert_eq!(fixture.identity(6), "bonn: kind=shop, till");
}

#[test]
fn labels_outlive_expiry_and_removal() {
    for removal in [Command::RemoveExpiredWorkers { workers: vec![id(6)] }, Command::RemoveNode { node: id(6) }] {
        for (strict, expected) in [(false, "hq: kind=shop, site=bonn"), (true, "bonn: kind=shop, site=bonn")] {
            let mut fixture = Fixture::new("keep");
            fixture.run(Command::SetStrict { strict });
            fixture.join(6, "bonn", None).unwrap();
            fixture.attach(WorkerNode { ephemeral: true, ..claim(6, "bonn", "") }).unwrap();
            fixture.label(6, "site=bonn");
            fixture.run(connected(6, NodeState::NotConnected));
            fixture.run(removal.clone());
            assert!(fixture.state.nodes().node(id(6)).is_none());
            fixture.attach(claim(6, "hq", "kind=office")).unwrap();
            assert_eq!(fixture.identity(6), expected);
        }
    }
}

#[test]
fn only_a_worker_without_assigned_labels_can_turn_ephemeral() {
    let mut fixture = Fixture::new("keep");
    fixture.label(1, "kind=shop");
    for worker in [0, 1] {
        let claim = WorkerNode { ephemeral: true, credential: String::new(), ..claim(worker, "w", "") };
        fixture.attach(claim).unwrap();
    }
    assert_eq!([0, 1].map(|worker| fixture.worker(worker).ephemeral), [true, false]);
}

#[test]
fn worker_takes_neither_the_name_nor_the_id_of_a_control_node() {
    let mut fixture = Fixture::with_shop();
    fixture.attach(claim(SHOP, "c", "")).unwrap();
    assert_eq!(fixture.identity(SHOP), "ulm: kind=shop");
    fixture.run(Command::RemoveNode { node: id(SHOP) });
    fixture.attach(claim(SHOP, "c", "")).unwrap();
    assert_eq!(fixture.identity(SHOP), "ulm: kind=shop");
    let impostor = WorkerNode { node: NodeId::from_u128(1), ..claim(6, "x", "") };
    assert_eq!(fixture.attach(impostor), Err(Code::Forbidden));
}

#[test]
fn exposed_secrets_include_those_of_stopped_flows_and_no_other_site() {
    let mut fixture = Fixture::with_shop();
    fixture.declare_secrets();
    fixture.label(SHOP, "site=ulm");
    for (name, selector) in [("db", ""), ("pin", "site=ulm"), ("pin", "site=bonn"), ("undeclared", "")] {
        fixture.put_secret(name, selector);
    }
    fixture.run(connected(SHOP, NodeState::Ready));
    fixture.run(start("till", "all", "kind=shop"));
    let exposed = |fixture: &Fixture, worker| {
        let secrets = fixture.state.flows().resolver().exposed_secrets(fixture.worker(worker)).into_iter();
        Vec::from_iter(secrets.map(|it| format!("{} [{}] {}", it.secret.name, it.secret.selector, it.is_in_use)))
    };
    assert_eq!(exposed(&fixture, SHOP), ["db [] true", "pin [site=ulm] true"]);
    assert!(exposed(&fixture, 0).is_empty());
    fixture.stop("till");
    assert_eq!(exposed(&fixture, SHOP), ["db [] false", "pin [site=ulm] false"]);
}

#[test]
fn app_wide_secrets_are_claimable_unless_the_cluster_decides_who_matches() {
    let mut fixture = Fixture::new("keep");
    fixture.declare_secrets();
    fixture.put_secret("db", "");
    fixture.put_secret("pin", "site=ulm");
    let selectors = [("label", "kind=office"), ("name", "name=hq"), ("version", "version=9"), ("all", "")];
    for (name, selector) in selectors {
        fixture.run(start(name, "all", selector));
    }
    let claimable = |fixture: &Fixture| {
        let flows = fixture.state.flows();
        selectors.map(|(name, _)| flows.resolver().claimable_secrets(flows.instances().get(name).unwrap()).join(" "))
    };
    assert_eq!(claimable(&fixture), ["app/db", "app/db", "app/db", ""]);
    fixture.run(STRICT);
    assert_eq!(claimable(&fixture), ["", "", "app/db", ""]);
}

#[test]
fn restore_records_revived_access_that_never_expires() {
    let mut fixture = Fixture::with_shop();
    fixture.declare_secrets();
    fixture.put_secret("db", "");
    fixture.state.restore(fixture.state.applied() + 1, None, NodeId::from_u128(99), 1);
    fixture.reload();
    let is_recorded =
        |name| fixture.state.incidents().get(&IncidentKey::new(IncidentKind::AccessRestored, name, None)).is_some();
    assert_eq!(["credentials", "secrets", "tokens"].map(is_recorded), [true, true, false], "the token is used up");
    assert!(!IncidentKind::AccessRestored.has_expired(u64::MAX));
}

#[test]
fn restore_of_an_older_snapshot_records_revived_access_when_the_level_rises() {
    let mut fixture = Fixture::at_level("keep", SAFE_CHANGES);
    fixture.declare_secrets();
    fixture.put_secret("db", "");
    fixture.state.restore(fixture.state.applied() + 1, None, NodeId::from_u128(99), 1);
    fixture.reload();
    assert_eq!(fixture.state.incidents().iter().count(), 0);
    let (node, boot) = (NodeId::from_u128(99), RequestId::default());
    let control = ControlNode { node, name: "d".into(), boot, addresses: vec![], release: "2".into(), level: CURRENT };
    commit(&mut fixture.state, Command::RegisterControl(control)).unwrap();
    commit(&mut fixture.state, Command::SetLevel { level: CURRENT }).unwrap();
    assert!(fixture.state.incidents().get(&IncidentKey::new(IncidentKind::AccessRestored, "secrets", None)).is_some());
}
