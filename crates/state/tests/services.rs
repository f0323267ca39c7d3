//! Tests of the queries about services: providers, rights, reach, sites and directories.
#![allow(clippy::unwrap_used, reason = "test helpers")]

use longshore_state::{
    Assignment, Command, ControlNode, DesiredInstanceState, Holder, InstanceSpec, KeyRotationCommand, LEVEL,
    MAX_SITE_WORKERS, Move, NotReady, Outcome, Proposal, SecretCommand, Selector, ServiceIndex, ServiceRequest, State,
    WorkerNode,
};
use longshore_wire::credential::{MIN_ITERATIONS, Verifier};
use longshore_wire::service::{PairSecret, Reach, ServiceDirectory, Upstream};
use longshore_wire::task::{DesiredNodeState, NodeState, TaskState};
use longshore_wire::{ClusterId, Code, Digest, Epoch, Failure, NodeId, RequestId, Role, TaskId};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

/// The node id of worker `w<worker>`. Id 1 belongs to the control node.
fn id(worker: usize) -> NodeId {
    NodeId::from_u128(worker as u128 + 2)
}

fn upstream(reach: Reach) -> Upstream {
    Upstream { service: "shop/sql".to_owned(), reach, instance: None }
}

/// A cluster with the apps `shop`, which serves `shop/sql` to `till`, and `till` and `other`, which use it.
struct Cluster(State);

impl Cluster {
    /// Registers one connected worker with its own credential for each of `sites`. An empty name means no site.
    fn new(sites: &[&str]) -> Self {
        let mut cluster = Self(State::default());
        let node = NodeId::from_u128(1);
        let boot = RequestId::default();
        let control =
            ControlNode { node, name: "c".into(), boot, addresses: vec![], release: "1".into(), level: LEVEL };
        cluster.commit(Command::InitCluster { cluster_id: ClusterId::default(), name: "c".into(), verifiers: vec![] });
        cluster.commit(Command::RegisterControl(control));
        cluster.commit(Command::SetRing { owners: vec![node] });
        cluster.commit(Command::SetLevel { level: LEVEL });
        for (worker, site) in sites.iter().enumerate() {
            cluster.register(worker, &format!("w{worker}"), "");
            cluster.create_credential(&format!("w{worker}"), Some(Holder::Node(id(worker))));
            cluster.set_state(worker, NodeState::Ready);
            if !site.is_empty() {
                cluster.label(worker, site);
            }
        }
        cluster.deploy_shop(&["till"]);
        let uses = json!({
            "machine": upstream(Reach::Machine), "site": upstream(Reach::Site), "cluster": upstream(Reach::Cluster),
            "blue": Upstream { instance: Some("blue".to_owned()), ..upstream(Reach::Cluster) },
        });
        cluster.deploy("till", "uses", &uses);
        cluster.deploy("other", "uses", &json!({"db": upstream(Reach::Cluster)}));
        cluster
    }

    fn try_commit(&mut self, command: Command) -> Outcome {
        let since = self.0.applied();
        let proposal = Proposal { request_id: RequestId::from_u128(since.into()), since, now_ms: 0, command };
        self.0.apply(since + 1, &[proposal]).remove(0)
    }

    fn commit(&mut self, command: Command) {
        self.try_commit(command).unwrap();
    }

    fn register(&mut self, worker: usize, credential: &str, labels: &str) {
        self.commit(Command::RegisterWorker(WorkerNode {
            node: id(worker),
            name: format!("w{worker}"),
            labels: labels.parse().unwrap(),
            runtimes: vec!["exec".into()],
            missing_runtimes: Vec::new(),
            credential: credential.to_owned(),
            ..WorkerNode::default()
        }));
    }

    fn create_credential(&mut self, name: &str, holder: Option<Holder>) {
        let verifier = Verifier {
            credential: name.to_owned(),
            role: Role::Worker,
            salt: self.0.applied().to_be_bytes().to_vec(),
            iterations: MIN_ITERATIONS,
            stored_key: vec![0; 32],
            server_key: vec![0; 32],
        };
        self.commit(Command::CreateCredential { verifier, holder });
    }

    fn set_state(&mut self, worker: usize, state: NodeState) {
        self.commit(Command::SetConnected {
            node: id(worker),
            epoch: Epoch(1),
            owner: NodeId::from_u128(1),
            state,
            since_ms: 0,
            transport: String::new(),
            remote: None,
            clone: None,
        });
    }

    fn label(&mut self, worker: usize, site: &str) {
        let set = format!("site={site}").parse().unwrap();
        self.commit(Command::SetLabels { nodes: vec![id(worker)], set, removed: vec![] });
    }

    fn listen(&mut self, worker: usize) {
        let addresses = ["longshore://192.0.2.1:8141".parse().unwrap()];
        self.commit(self.0.site_addresses_update(id(worker), &addresses).unwrap());
    }

    /// Deploys a version of an app whose only flow has this setting.
    fn deploy(&mut self, app: &str, setting: &str, value: &Value) {
        let mut digest = Digest([0; 32]);
        digest.0[..8].copy_from_slice(&self.0.applied().to_be_bytes());
        let flows = json!({"main": {"entry": ["./run"], "args": {}, setting: value}});
        let manifest =
            json!({"format": 1, "name": app, "sha256": digest, "runtime": "exec", "flows": flows, "files": []});
        self.commit(Command::InstallApp {
            manifest: serde_json::from_value(manifest).unwrap(),
            digest,
            size: 1,
            details: Default::default(),
        });
    }

    fn deploy_shop(&mut self, allow: &[&str]) {
        self.deploy("shop", "serves", &json!({"sql": {"port": "5432", "allow": allow}}));
    }

    /// Starts an instance on these workers, which report its tasks as running.
    fn start(&mut self, instance: &str, app: &str, workers: &[usize]) {
        let on = "all".parse().unwrap();
        let spec =
            InstanceSpec { instance: instance.into(), app: app.into(), flow: "main".into(), on, ..Default::default() };
        self.commit(Command::StartInstance(spec));
        let revision = self.0.flows().instances().get(instance).unwrap().revision;
        for worker in workers {
            let moves = vec![(id(*worker), Move::Add)];
            self.commit(Command::Assign(Assignment { instance: instance.into(), revision, moves }));
            self.report(instance, *worker, "running", None);
        }
    }

    fn task(&self, instance: &str, worker: usize) -> TaskId {
        TaskId::new(instance, self.0.nodes().node(id(worker)).unwrap().short_id)
    }

    fn report(&mut self, instance: &str, worker: usize, state: &str, unhealthy: Option<&str>) {
        let task = self.task(instance, worker);
        let revision = self.0.flows().task(&task).unwrap().revision;
        let health = json!({"reason": unhealthy, "failures": 0});
        let status =
            json!({"task": task, "revision": revision, "state": state, "restarts": 0, "since_ms": 0, "health": health});
        let tasks = vec![serde_json::from_value(status).unwrap()];
        self.commit(Command::ReportChanges { node: id(worker), epoch: Epoch(1), tasks, gone: vec![], ended: vec![] });
    }

    fn request(
        &self,
        (instance, worker): (&str, usize),
        upstream: &Upstream,
        node: Option<&str>,
    ) -> Result<ServiceRequest, Failure> {
        let session = (id(worker), &*format!("w{worker}"));
        ServiceRequest::for_task(&self.0, session, &self.task(instance, worker), upstream, node)
    }

    /// The request of the till on worker 0.
    fn till(&self, reach: Reach) -> ServiceRequest {
        self.request(("till", 0), &upstream(reach), None).unwrap()
    }

    /// The names of the distinct workers that a request would try, in order.
    fn candidates(&self, request: &ServiceRequest, turn: usize) -> Vec<String> {
        let index = ServiceIndex::new(&self.0);
        let mut seen = BTreeSet::new();
        request
            .candidates(&self.0, &index, turn)
            .filter(|node| seen.insert(node.id))
            .map(|node| node.name.clone())
            .collect()
    }

    fn failure(&self, request: &ServiceRequest) -> Failure {
        assert!(self.candidates(request, 0).is_empty());
        request.no_provider_failure(&self.0, &ServiceIndex::new(&self.0))
    }

    fn directory(&self, worker: usize) -> ServiceDirectory {
        ServiceIndex::new(&self.0).directory(id(worker), &format!("w{worker}"), |pair| Some(derive(pair)))
    }
}

/// A stand-in for the keyed hash that control nodes use.
fn derive(pair: &[u8]) -> PairSecret {
    let mut hasher = DefaultHasher::new();
    pair.hash(&mut hasher);
    PairSecret(hasher.finish().to_be_bytes().repeat(4).try_into().unwrap())
}

/// A till on worker 0, and shops on workers 1 and 2 of its site and on worker 3 of another.
fn shops() -> Cluster {
    let mut cluster = Cluster::new(&["a", "a", "a", "b", ""]);
    cluster.start("shop", "shop", &[1, 2, 3]);
    cluster.start("till", "till", &[0, 4]);
    cluster
}

#[test]
fn nearer_providers_come_first_and_rotate() {
    let cluster = shops();
    assert_eq!(cluster.candidates(&cluster.till(Reach::Cluster), 0), ["w1", "w2", "w3"]);
    assert_eq!(cluster.candidates(&cluster.till(Reach::Cluster), 1), ["w2", "w1", "w3"]);
    assert_eq!(cluster.candidates(&cluster.till(Reach::Site), 0), ["w1", "w2"]);
    assert_eq!(cluster.failure(&cluster.till(Reach::Machine)).code, Code::NotFound);
    let without_site = cluster.request(("till", 4), &upstream(Reach::Cluster), None).unwrap();
    assert_eq!(cluster.candidates(&without_site, 2), ["w3", "w1", "w2"]);
    assert_eq!(cluster.0.service_names(), ["shop/sql".to_owned()].into());
    assert_eq!(cluster.0.service_users("shop/sql").len(), 2 * 4);
}

#[test]
fn node_instance_and_selector_restrict_providers() {
    let mut cluster = shops();
    cluster.start("blue", "shop", &[3]);
    let call = |reach, node| cluster.request(("till", 0), &upstream(reach), Some(node));
    assert_eq!(cluster.candidates(&call(Reach::Cluster, "w3").unwrap(), 0), ["w3"]);
    assert_eq!(call(Reach::Site, "w3").unwrap_err().code, Code::Forbidden);
    assert_eq!(call(Reach::Machine, "w1").unwrap_err().code, Code::Forbidden);
    assert_eq!(call(Reach::Cluster, "w9").unwrap_err().code, Code::NotFound);
    assert_eq!(cluster.failure(&call(Reach::Cluster, "w4").unwrap()).code, Code::NotFound);

    let blue = Upstream { instance: Some("blue".to_owned()), ..upstream(Reach::Cluster) };
    assert_eq!(cluster.candidates(&cluster.request(("till", 0), &blue, None).unwrap(), 0), ["w3"]);
    let site_b = Selector::parse_trusted("site=b").unwrap();
    assert_eq!(cluster.candidates(&ServiceRequest::for_operator("shop/sql", None, Some(&site_b)), 0), ["w3"]);
    let outside = cluster.failure(&ServiceRequest::for_operator("shop/sql", Some(id(1)), Some(&site_b)));
    assert_eq!(outside.code, Code::NotFound);
}

#[test]
fn only_ready_providers_get_connections() {
    type Change = fn(&mut Cluster);
    let cases: [(Change, NotReady); 6] = [
        (|it| it.report("shop", 1, "starting", None), NotReady::State(TaskState::Starting)),
        (|it| it.report("shop", 1, "running", Some("refused")), NotReady::Unhealthy),
        (|it| it.set_state(1, NodeState::NotConnected), NotReady::Disconnected),
        (|it| it.commit(Command::StopTask(it.task("shop", 1))), NotReady::State(TaskState::Stopping)),
        (
            |it| it.commit(Command::SetInstance { instance: "shop".into(), desired: DesiredInstanceState::Paused }),
            NotReady::State(TaskState::Paused),
        ),
        (
            |it| {
                let desired = DesiredNodeState::Drained;
                it.commit(Command::SetDesiredState { nodes: vec![id(1)], desired, grace_ms: None });
            },
            NotReady::Draining,
        ),
    ];
    for (change, reason) in cases {
        let mut cluster = shops();
        let stale = ServiceIndex::new(&cluster.0);
        change(&mut cluster);
        assert_eq!(cluster.0.service_providers("shop/sql")[0].not_ready, Some(reason));
        assert!(cluster.till(Reach::Site).candidates(&cluster.0, &stale, 0).all(|node| node.name != "w1"));

        let request = cluster.request(("till", 0), &upstream(Reach::Site), Some("w1")).unwrap();
        let failure = cluster.failure(&request);
        assert!(failure.code == Code::Unavailable && failure.message.contains(&reason.to_string()), "{failure}");
        assert!(request.is_still_permitted(&cluster.0, id(1)), "open connections stay");
        assert!(ServiceIndex::new(&cluster.0).changed_workers(&stale).is_empty(), "directories stay");
    }
}

#[test]
fn provider_is_found_before_the_index_knows_that_it_is_ready() {
    let mut cluster = Cluster::new(&["", ""]);
    cluster.start("shop", "shop", &[1]);
    cluster.start("till", "till", &[0]);
    cluster.report("shop", 1, "starting", None);
    let stale = ServiceIndex::new(&cluster.0);
    cluster.report("shop", 1, "running", None);
    assert_eq!(cluster.till(Reach::Cluster).candidates(&cluster.0, &stale, 0).count(), 1);
}

#[test]
fn right_must_be_in_the_running_and_the_newest_version() {
    let mut cluster = shops();
    cluster.start("other", "other", &[0]);
    let other = |cluster: &Cluster| cluster.request(("other", 0), &upstream(Reach::Cluster), None);
    assert_eq!(other(&cluster).unwrap_err().code, Code::Forbidden);
    let open = cluster.till(Reach::Cluster);

    cluster.deploy_shop(&["other"]);
    assert_eq!(cluster.failure(&other(&cluster).unwrap()).code, Code::Forbidden, "not rolled out yet");
    assert_eq!(cluster.request(("till", 0), &upstream(Reach::Site), None).unwrap_err().code, Code::Forbidden);
    assert!(!open.is_still_permitted(&cluster.0, id(1)));
    assert_eq!(cluster.directory(1).rights["shop/sql"], ["other".to_owned()].into());

    cluster.deploy("shop", "serves", &json!({}));
    assert_eq!(other(&cluster).unwrap_err().code, Code::NotFound);
    assert!(cluster.directory(1).rights.is_empty());
}

#[test]
fn worker_can_only_make_the_declared_requests_of_its_own_tasks() {
    let mut cluster = shops();
    cluster.deploy_shop(&["till", "other"]);
    cluster.start("other", "other", &[0]);
    assert_eq!(cluster.request(("other", 0), &upstream(Reach::Site), None).unwrap_err().code, Code::Forbidden);
    let task = cluster.task("till", 0);
    let foreign = ServiceRequest::for_task(&cluster.0, (id(1), "w1"), &task, &upstream(Reach::Cluster), None);
    assert_eq!(foreign.unwrap_err().code, Code::Forbidden);

    cluster.commit(Command::SetInstance { instance: "till".into(), desired: DesiredInstanceState::Stopped });
    assert!(cluster.request(("till", 0), &upstream(Reach::Site), None).is_ok(), "a stopping task may still connect");
}

#[test]
fn site_needs_a_label_from_the_cluster_and_an_own_credential() {
    let mut cluster = shops();
    let site =
        |cluster: &Cluster, worker| cluster.0.site_of(cluster.0.nodes().node(id(worker)).unwrap()).map(str::to_owned);
    cluster.register(4, "w4", "site=a");
    assert_eq!(site(&cluster, 4), None);
    assert_eq!(cluster.request(("till", 4), &upstream(Reach::Site), None).unwrap_err().code, Code::Invalid);

    // Another session than the one that the record stems from.
    let task = cluster.task("till", 0);
    let shared = ServiceRequest::for_task(&cluster.0, (id(0), "shared"), &task, &upstream(Reach::Site), None);
    assert_eq!(shared.unwrap_err().code, Code::Invalid);
    let directory = ServiceIndex::new(&cluster.0).directory(id(0), "shared", |_| None);
    assert!(directory.site.is_none() && directory.peers.is_empty());

    cluster.create_credential("shared", None);
    cluster.register(1, "shared", "");
    cluster.commit(Command::RevokeCredential { credential: "w2".into() });
    assert_eq!([site(&cluster, 0), site(&cluster, 1), site(&cluster, 2)], [Some("a".to_owned()), None, None]);
    assert!(cluster.directory(0).peers.is_empty());
}

#[test]
fn relabelling_and_removal_close_connections() {
    let mut cluster = shops();
    let (in_site, anywhere) = (cluster.till(Reach::Site), cluster.till(Reach::Cluster));
    cluster.label(1, "b");
    assert!(!in_site.is_still_permitted(&cluster.0, id(1)) && in_site.is_still_permitted(&cluster.0, id(2)));
    cluster.label(0, "b");
    assert!(!in_site.is_still_permitted(&cluster.0, id(2)) && anywhere.is_still_permitted(&cluster.0, id(2)));
    cluster.set_state(2, NodeState::NotConnected);
    cluster.commit(Command::RemoveNode { node: id(2) });
    assert!(!anywhere.is_still_permitted(&cluster.0, id(2)));
}

#[test]
fn peers_share_a_secret_with_each_other_only() {
    let mut cluster = shops();
    assert!(!ServiceIndex::new(&cluster.0).needs_pair_secrets());
    assert!(cluster.directory(1).peers.is_empty(), "it does not listen");
    let before = ServiceIndex::new(&cluster.0);
    cluster.listen(1);
    let after = ServiceIndex::new(&cluster.0);
    assert!(after.needs_pair_secrets());
    assert_eq!(after.changed_workers(&before), [id(0), id(1), id(2)].into());

    let (till, shop) = (cluster.directory(0), cluster.directory(1));
    assert_eq!(
        till.peers.iter().map(|peer| (peer.node, peer.addresses.len())).collect::<Vec<_>>(),
        [(id(1), 1), (id(2), 0)]
    );
    assert_eq!(till.peers[0].provides, [("shop/sql".to_owned(), "shop".to_owned())].into());
    assert_eq!((shop.peers.len(), &shop.peers[0].apps), (1, &["till".to_owned()].into()));
    assert!(till.peers[0].secret.is_some() && till.peers[0].secret == shop.peers[0].secret);
    assert_ne!(till.peers[0].secret, till.peers[1].secret);

    cluster.commit(Command::RevokeCredential { credential: "w1".into() });
    cluster.create_credential("w1", Some(Holder::Node(id(1))));
    assert_ne!(cluster.directory(0).peers[0].secret, till.peers[0].secret, "a new credential of the same name");
}

#[test]
fn pair_with_an_offline_worker_keeps_its_secret_across_a_key_rotation() {
    let mut cluster = shops();
    cluster.commit(Command::Secret(SecretCommand::UseKey { key: 1, replaces: None }));
    cluster.set_state(1, NodeState::NotConnected);
    assert!(cluster.directory(0).peers[0].secret.is_some());
    cluster.commit(Command::KeyRotation(KeyRotationCommand::Start { key: 2, replaces: Some(1) }));
    let peers = cluster.directory(0).peers;
    assert!(peers[0].secret.is_none() && peers[1].secret.is_some());

    let before = ServiceIndex::new(&cluster.0);
    cluster.set_state(1, NodeState::Ready);
    assert!(ServiceIndex::new(&cluster.0).changed_workers(&before).contains(&id(0)));
    assert!(cluster.directory(0).peers[0].secret.is_some());
}

#[test]
fn site_addresses_are_bounded_and_recorded_once() {
    let mut cluster = shops();
    cluster.listen(1);
    let recorded = cluster.0.nodes().node(id(1)).unwrap().site_addresses.to_vec();
    assert_eq!(cluster.0.site_addresses_update(id(1), &recorded), None);
    let addresses = vec![recorded[0].clone(); 5];
    assert_eq!(cluster.0.site_addresses_update(id(1), &addresses), None);
    let command = Command::SetSiteAddresses { node: id(1), addresses };
    assert_eq!(command.level(), 9);
    assert_eq!(cluster.try_commit(command).unwrap_err().code, Code::TooLarge);
    cluster.register(1, "w1", "restarted");
    assert_eq!(*cluster.0.nodes().node(id(1)).unwrap().site_addresses, *recorded);
}

#[test]
fn huge_site_is_listed_in_pages_and_has_no_peers() {
    let workers: Vec<usize> = (0..=MAX_SITE_WORKERS).collect();
    let mut cluster = Cluster::new(&vec!["a"; workers.len()]);
    cluster.start("shop", "shop", &workers);
    cluster.start("till", "till", &[0]);
    let directory = cluster.directory(0);
    assert!(directory.site.is_some() && directory.peers.is_empty());

    let (request, index) = (cluster.till(Reach::Site), ServiceIndex::new(&cluster.0));
    let first = request.list(&cluster.0, &index, None);
    let second = request.list(&cluster.0, &index, first.providers.last().map(|provider| provider.node));
    assert!(first.has_more && !second.has_more);
    let listed = first.providers.iter().chain(&second.providers).map(|provider| provider.node);
    assert!(listed.eq(workers.into_iter().map(id)));
}

#[test]
fn a_label_plan_names_the_users_that_lose_their_providers() {
    let mut cluster = Cluster::new(&["ulm", "ulm", "bonn"]);
    cluster.start("db", "shop", &[1, 2]);
    cluster.start("till", "till", &[0, 2]);
    cluster.start("other", "other", &[0]);
    let separated = |workers: &[usize], set: &str| {
        let nodes = workers.iter().copied().map(id).collect();
        let removed = if set.is_empty() { vec!["site".into()] } else { vec![] };
        let command = Command::SetLabels { nodes, set: set.parse().unwrap(), removed };
        let mut plans = cluster.0.plan_change(&command, 0).unwrap().1;
        plans.retain(|plan| !plan.separated.is_empty());
        Vec::from_iter(plans.into_iter().map(|plan| (plan.instance, plan.separated["shop/sql"].clone())))
    };
    for (worker, set) in [(0, ""), (0, "site=bonn"), (1, ""), (1, "site=bonn")] {
        assert_eq!(separated(&[worker], set), [("till".to_owned(), [id(0)].into())], "w{worker} {set}");
    }
    assert_eq!(separated(&[0, 1], "site=renamed"), []);
    assert_eq!(separated(&[0], "rack=7"), []);
}

#[test]
fn only_operators_learn_why_a_provider_is_unhealthy() {
    let mut cluster = Cluster::new(&["ulm"]);
    cluster.start("db", "shop", &[0]);
    cluster.start("till", "till", &[0]);
    cluster.report("db", 0, "running", Some("disk full"));
    assert_eq!(cluster.0.service_providers("shop/sql")[0].not_ready_reason().unwrap(), "it is unhealthy: disk full");
    let failure = cluster.till(Reach::Site).no_provider_failure(&cluster.0, &ServiceIndex::new(&cluster.0));
    assert!(!failure.message.contains("disk full"), "{failure}");
    assert!(!failure.message.contains("service show"), "that command displays this failure: {failure}");
}
