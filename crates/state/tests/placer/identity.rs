//! Tests of which names and labels a worker can give itself, and of which secrets it can get that way.

use super::fixture::Fixture;
use super::tokens::join_token;
use super::{commit, connected, id, start};
use longshore_state::{
    AdmissionCommand, Command, ControlNode, IncidentKey, IncidentKind, Node, Sealed, SecretCommand, SecretName,
    WorkerNode,
};
use longshore_wire::credential::Verifier;
use longshore_wire::level::{CURRENT, SAFE_CHANGES, SAFE_DEFAULTS};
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
        Self::with_labelled_shop(CURRENT, "")
    }

    /// The same at this feature level. The shop's configuration has `labels`.
    fn with_labelled_shop(level: u32, labels: &str) -> Self {
        let mut fixture = Self::at_level("keep", level);
        fixture.join(SHOP, "ulm", None).unwrap();
        fixture.attach(claim(SHOP, "ulm", labels)).unwrap();
        fixture
    }

    /// Lists a worker that has no record as waiting, with the ticket that the cluster has kept.
    fn return_removed(&mut self, worker: usize) {
        let ticket = Box::new(self.state.auth().removal(id(worker)).unwrap().ticket.clone());
        self.run(Command::Admission(AdmissionCommand::Wait { node: id(worker), ticket, address: None }));
        assert!(self.state.auth().admission(id(worker)).unwrap().is_waiting());
    }

    fn join(&mut self, worker: usize, name: &str, replaces: Option<usize>) -> Result<(), Code> {
        let credential = format!("own-{worker}");
        let token = format!("token-{}", self.state.applied());
        self.run(Command::CreateToken(join_token(&token, "kind=shop", replaces.map(id))));
        self.attempt(Command::Join { labels: None, token, name: name.into(), verifier: verifier(&credential) })?;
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
    let mut fixture = Fixture::with_labelled_shop(CURRENT, "kind=office, core;group=a");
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
    fixture.attach(claim(SHOP, "hq", "backup")).unwrap();
    assert_eq!(fixture.identity(SHOP), "ulm: core;group=a, kind=shop");
}

#[test]
fn joined_worker_keeps_its_name_and_labels_from_the_upgrade_on() {
    let mut fixture = Fixture::with_labelled_shop(SAFE_DEFAULTS - 1, "");
    fixture.attach(claim(SHOP, "w1", "gpu, site=ulm")).unwrap();
    fixture.run(connected(SHOP, NodeState::Ready));
    fixture.run(start("render", "all", "gpu"));
    let before = Vec::from_iter(fixture.state.flows().tasks().iter().cloned());
    assert_eq!(before.len(), 1);
    fixture.run(Command::SetLevel { level: SAFE_DEFAULTS });
    assert!(fixture.state.auth().has_current_identity(&claim(SHOP, "w1", "gpu, site=ulm")));
    for labels in ["database", ""] {
        fixture.attach(claim(SHOP, "hq", labels)).unwrap();
        fixture.settle();
        assert_eq!(fixture.identity(SHOP), "w1: gpu, kind=shop, site=ulm");
        assert_eq!(fixture.worker(SHOP).ignored_labels.as_ref().unwrap().to_string(), labels);
    }
    assert_eq!(Vec::from_iter(fixture.state.flows().tasks().iter().cloned()), before);
    assert_eq!(fixture.worker(SHOP).group("site"), None, "its own labels are still not trusted");

    fixture.attach(WorkerNode { credential: String::new(), ..claim(2, "renamed", "gpu") }).unwrap();
    assert_eq!(fixture.identity(2), "renamed: gpu", "a shared credential still describes itself");
}

#[test]
fn labels_are_fixed_at_the_join_and_a_held_machine_has_none_of_its_own() {
    for (hold, expected) in [(false, "gpu"), (true, "")] {
        let mut fixture = Fixture::new("keep");
        let mut token = join_token("t", "", None);
        token.join.as_mut().unwrap().hold = hold;
        fixture.run(Command::CreateToken(token));
        let labels = Some("gpu".parse().unwrap());
        fixture.run(Command::Join { token: "t".into(), name: "pi".into(), labels, verifier: verifier("own-6") });
        if hold {
            let ticket = Box::new(fixture.state.auth().ticket(None, "own-6", 1).unwrap());
            fixture.run(Command::Admission(AdmissionCommand::Wait { node: id(6), ticket, address: None }));
            fixture.run(Command::Admission(AdmissionCommand::Admit(id(6))));
        }
        fixture.run(Command::BindCredential { credential: "own-6".into(), node: id(6) });
        fixture.attach(claim(6, "hq", "database")).unwrap();
        assert_eq!(fixture.identity(6), format!("pi: {expected}"));
        assert_eq!(fixture.worker(6).ignored_name.as_deref(), Some("hq"));
    }
}

#[test]
fn operator_removes_first_the_assigned_label_and_then_the_fixed_one() {
    let mut fixture = Fixture::with_labelled_shop(CURRENT, "gpu, kind=office");
    for expected in ["ulm: gpu, kind=office", "ulm: gpu"] {
        fixture.run(Command::SetLabels {
            nodes: vec![id(SHOP)],
            set: "".parse().unwrap(),
            removed: vec!["kind".into()],
        });
        assert!(fixture.state.auth().has_current_identity(&claim(SHOP, "ulm", "gpu, kind=office")));
        assert_eq!(fixture.identity(SHOP), expected);
    }
}

#[test]
fn removed_worker_registers_only_once_admitted_with_either_kind_of_credential() {
    let mut fixture = Fixture::with_shop();
    fixture.run(Command::CreateCredential { verifier: verifier("shared"), holder: None });
    let shared = WorkerNode { credential: "shared".into(), ..claim(6, "bonn", "") };
    fixture.attach(shared.clone()).unwrap();
    for (worker, claim) in [(SHOP, claim(SHOP, "ulm", "")), (6, shared)] {
        fixture.run(Command::RemoveNode { node: id(worker) });
        assert_eq!(fixture.attach(claim.clone()), Err(Code::Forbidden));
        fixture.return_removed(worker);
        assert_eq!(fixture.attach(claim.clone()), Err(Code::Forbidden));
        fixture.run(Command::Admission(AdmissionCommand::Admit(id(worker))));
        fixture.attach(claim).unwrap();
    }
}

#[test]
fn removal_frees_the_name_and_the_removed_worker_returns_under_another() {
    let mut fixture = Fixture::with_shop();
    fixture.run(Command::RemoveNode { node: id(SHOP) });
    fixture.join(6, "ulm", None).unwrap();
    fixture.attach(claim(6, "ulm", "")).unwrap();
    fixture.return_removed(SHOP);
    assert_eq!(fixture.attempt(Command::Admission(AdmissionCommand::Admit(id(SHOP)))), Err(Code::Conflict));
    let naming = longshore_state::Naming::Name("bonn".into());
    fixture.run(Command::Admission(AdmissionCommand::AdmitAs { node: id(SHOP), labels: Default::default(), naming }));
    fixture.attach(claim(SHOP, "ulm", "")).unwrap();
    assert_eq!(fixture.identity(SHOP), "bonn: kind=shop");
}

#[test]
fn removed_worker_that_joins_again_needs_no_admission() {
    let mut fixture = Fixture::with_shop();
    fixture.run(Command::RemoveNode { node: id(SHOP) });
    fixture.run(Command::CreateToken(join_token("again", "", None)));
    fixture.run(Command::Join { token: "again".into(), name: "ulm".into(), labels: None, verifier: verifier("new") });
    fixture.run(Command::BindCredential { credential: "new".into(), node: id(SHOP) });
    fixture.attach(WorkerNode { credential: "new".into(), ..claim(SHOP, "ulm", "") }).unwrap();
}

#[test]
fn strict_mode_needs_unique_names() {
    let mut fixture = Fixture::with_shop();
    fixture.attach(WorkerNode { credential: String::new(), ..claim(2, "w1", "") }).unwrap();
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
fn join_fixes_a_unique_name() {
    let mut fixture = Fixture::with_shop();
    fixture.run(Command::CreateToken(join_token("bonn", "kind=shop", None)));
    fixture.run(Command::Join { token: "bonn".into(), name: "bonn".into(), labels: None, verifier: verifier("own-6") });
    for taken in ["ulm", "ULM", "c", "bonn"] {
        assert_eq!(fixture.join(7, taken, None), Err(Code::Conflict), "{taken}");
    }
    fixture.run(Command::BindCredential { credential: "own-6".into(), node: id(6) });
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
fn worker_that_a_restore_has_lost_is_readmitted_as_it_was() {
    for (strict, expected) in [(false, "bonn: gpu, kind=shop, till"), (true, "bonn: kind=shop, till")] {
        let mut fixture = Fixture::with_shop();
        fixture.run(Command::SetStrict { strict });
        let saved = fixture.state.clone();
        fixture.join(6, "bonn", None).unwrap();
        fixture.attach(claim(6, "bonn", "gpu")).unwrap();
        let ticket = Box::new(fixture.state.auth().ticket(Some(id(6)), "own-6", 1).unwrap());
        fixture.state = saved;
        fixture.run(Command::Admission(AdmissionCommand::Wait { node: id(6), ticket, address: None }));
        fixture.run(Command::Admission(AdmissionCommand::AdmitWithLabels {
            node: id(6),
            labels: "till".parse().unwrap(),
        }));
        fixture.attach(claim(6, "hq", "backup")).unwrap();
        assert_eq!(fixture.identity(6), expected);
    }
}

#[test]
fn labels_outlive_expiry_and_removal() {
    for removal in [Command::RemoveExpiredWorkers { workers: vec![id(6)] }, Command::RemoveNode { node: id(6) }] {
        for (strict, expected) in [(false, "bonn: gpu, kind=shop, site=bonn"), (true, "bonn: kind=shop, site=bonn")] {
            let mut fixture = Fixture::new("keep");
            fixture.run(Command::SetStrict { strict });
            fixture.join(6, "bonn", None).unwrap();
            fixture.attach(WorkerNode { ephemeral: true, ..claim(6, "bonn", "gpu") }).unwrap();
            fixture.label(6, "site=bonn");
            fixture.run(connected(6, NodeState::NotConnected));
            fixture.run(removal.clone());
            assert!(fixture.state.nodes().node(id(6)).is_none());
            if matches!(removal, Command::RemoveNode { .. }) {
                fixture.run(Command::Admission(AdmissionCommand::Admit(id(6))));
            }
            fixture.attach(claim(6, "hq", "backup, kind=office")).unwrap();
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
    fixture.run(Command::Admission(AdmissionCommand::Admit(id(SHOP))));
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
