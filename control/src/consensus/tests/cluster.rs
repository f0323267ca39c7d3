//! Tests of a three-node group over real sessions on loopback, and the harness that other tests share.

use crate::consensus::{CompactionLimits, Group, GroupError, GroupOptions};
use crate::options::Bootstrap;
use crate::peers::{Peers, PeersOptions};
use longshore_discovery::{Discovery, ResolverOptions};
use longshore_spawn::JoinSet;
use longshore_state::{Command, ControlNode, Reply};
use longshore_storage::DiskSpace;
use longshore_transport::{
    Admission, ClientTls, ClientTlsOptions, DialOptions, Identity, Keyring, ListenOptions, Listener, Secret,
    SessionOptions, make_verifier, server_handshake,
};
use longshore_wire::credential::{MIN_ITERATIONS, Verifier};
use longshore_wire::kv::{KvReply, KvRequest, WriteId};
use longshore_wire::peer::Join;
use longshore_wire::{ClusterUri, Code, Failure, NodeId, RequestId, Role, Transport};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Upper bound for any wait in these tests.
pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The secret that all control nodes in these tests share.
const SECRET: &[u8] = b"a secret of the control nodes";

/// The verifier of the `control` credential, cached because deriving it is slow.
fn verifier() -> Verifier {
    static VERIFIER: OnceLock<Verifier> = OnceLock::new();
    let secret = || Secret::from_bytes(SECRET).unwrap();
    VERIFIER.get_or_init(|| make_verifier(&secret(), "control", Role::Control, MIN_ITERATIONS)).clone()
}

/// A node whose directory has this file is low on disk space.
pub(super) const LOW_DISK_MARKER: &str = "low-disk";

fn disk_of(dir: &Path) -> DiskSpace {
    let with_threshold = |bytes| DiskSpace::new(dir, bytes, CancellationToken::new());
    if !dir.join(LOW_DISK_MARKER).exists() {
        return with_threshold(0);
    }
    let (free, _) = with_threshold(0).free_and_total_bytes().unwrap();
    with_threshold(free / 2 * 3)
}

/// A control node that runs only the Raft group and its peer sessions.
pub(super) struct TestNode {
    pub(super) id: NodeId,
    pub(super) address: SocketAddr,
    pub(super) peers: Peers,
    pub(super) group: Group,
    /// The task that accepts incoming peer connections.
    accepting: JoinSet<()>,
}

/// Returns the plain TCP cluster URI for an address.
pub(super) fn uri(address: SocketAddr) -> ClusterUri {
    format!("longshore://{address};transport=tcp").parse().unwrap()
}

/// Binds a plain TCP listener for sessions between control nodes.
pub(super) async fn listen(bind: SocketAddr) -> Listener {
    let options = ListenOptions {
        transport: Transport::Tcp,
        bind,
        path: String::new(),
        tls: None,
        admission: Admission::default(),
    };
    Listener::bind(options).await.unwrap()
}

/// Authenticates incoming connections and hands them to `peers`.
async fn accept(listener: Listener, me: Identity, peers: Peers) {
    let mut links = JoinSet::new();
    loop {
        let Ok(pending) = listener.accept().await else { return };
        let (me, peers) = (me.clone(), peers.clone());
        links.spawn(async move {
            let Ok(link) = pending.upgrade().await else { return };
            let find = |credential: &str| (credential == "control").then(verifier);
            let Ok(authenticated) = server_handshake(link, &me, &find).await else { return };
            peers.adopt(authenticated);
        });
    }
}

impl TestNode {
    /// Starts a node that listens on `bind` and discovers its peers at `uris`.
    pub(super) async fn start(
        dir: &Path,
        id: u64,
        bind: SocketAddr,
        uris: Vec<ClusterUri>,
        bootstrap: Option<Bootstrap>,
    ) -> Result<Self, GroupError> {
        Self::start_with_limits(dir, id, bind, uris, bootstrap, CompactionLimits::default()).await
    }

    pub(super) async fn start_with_limits(
        dir: &Path,
        id: u64,
        bind: SocketAddr,
        uris: Vec<ClusterUri>,
        bootstrap: Option<Bootstrap>,
        limits: CompactionLimits,
    ) -> Result<Self, GroupError> {
        let listener = listen(bind).await;
        let addresses = vec![uri(listener.local_addr())];
        Self::start_with_listener(dir, id, listener, addresses, (uris, bootstrap, limits)).await
    }

    /// Starts a node that advertises no address, so that others cannot dial it.
    pub(super) async fn start_hidden(
        dir: &Path,
        id: u64,
        uris: Vec<ClusterUri>,
        limits: CompactionLimits,
    ) -> Result<Self, GroupError> {
        Self::start_with_listener(dir, id, listen(any_port()).await, vec![], (uris, None, limits)).await
    }

    /// Starts a node that advertises `addresses` and discovers its peers at `uris`.
    pub(super) async fn start_with_listener(
        dir: &Path,
        id: u64,
        listener: Listener,
        addresses: Vec<ClusterUri>,
        (uris, bootstrap, limits): (Vec<ClusterUri>, Option<Bootstrap>, CompactionLimits),
    ) -> Result<Self, GroupError> {
        let id = NodeId::from(id);
        let me = Identity::new(id, Role::Control, "test", "0");
        let address = listener.local_addr();
        let joiner = Join {
            node: id,
            name: format!("control-{id}"),
            boot: RequestId::from_u128(id.as_u128()),
            addresses,
            release: "0".to_owned(),
            level: longshore_state::LEVEL,
        };
        let peers = Peers::start(PeersOptions {
            me: me.clone(),
            keyring: Keyring::new(Secret::from_bytes(SECRET).unwrap(), "control".to_owned()),
            discovery: Discovery::new(ResolverOptions::default()),
            uris,
            dial: DialOptions::new(ClientTls::new(ClientTlsOptions::default()).unwrap()),
            session: SessionOptions::default(),
            admissions: Vec::new(),
        });
        let group = Group::start(GroupOptions {
            dir: dir.to_owned(),
            me: joiner.clone(),
            cluster: "test".to_owned(),
            bootstrap: bootstrap.is_some(),
            heartbeat: Duration::from_millis(100),
            election: (Duration::from_millis(400), Duration::from_millis(800)),
            peers: peers.clone(),
            limits,
            disk: disk_of(dir),
        })
        .await?;
        let mut accepting = JoinSet::new();
        accepting.spawn(accept(listener, me, peers.clone()));
        if let Some(options) = bootstrap {
            group.bootstrap(options, &joiner, &[address]).await?;
        }
        Ok(Self { id, address, peers, group, accepting })
    }

    /// Adds a joiner to the group once it is registered, as the leader's membership loop does.
    pub(super) async fn add(&self, joiner: &Self) {
        self.wait_until("the joiner registers", |group| group.state().nodes().node(joiner.id).is_some()).await;
        self.group.add_learner(self.group.status().term, joiner.id).await.unwrap();
    }

    /// Commits this node's own registration to the cluster state.
    async fn register(&self) {
        let record = ControlNode {
            node: self.id,
            name: format!("control-{}", self.id),
            boot: RequestId::from_u128(self.id.as_u128()),
            addresses: vec![uri(self.address)],
            release: "0".to_owned(),
            level: longshore_state::LEVEL,
        };
        self.group.propose_one(Command::RegisterControl(record)).await.unwrap();
    }

    /// Closes all of the node's sessions and stops it.
    pub(super) async fn stop(mut self) {
        self.accepting.shutdown().await;
        self.peers.stop(TEST_TIMEOUT).await;
        self.group.stop(TEST_TIMEOUT).await;
    }

    /// Polls until `condition` holds for this node's Raft group. On timeout, panics with `what` as the message.
    pub(super) async fn wait_until(&self, what: &str, condition: impl Fn(&Group) -> bool) {
        let wait = async {
            while !condition(&self.group) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        assert!(timeout(TEST_TIMEOUT, wait).await.is_ok(), "{what}: {:?}", self.group.status());
    }

    /// Writes a key through this node, and returns the write's revision.
    pub(super) async fn put(&self, key: &str, value: &str) -> Result<u64, Failure> {
        match self.group.propose_one(Command::Kv(put(key, value))).await? {
            Reply::Kv(KvReply::Written { revision, .. }) => Ok(revision),
            other => panic!("{other:?}"),
        }
    }

    /// Reads a key linearizably through this node.
    pub(super) async fn get(&self, key: &str) -> Option<String> {
        self.group.read_index().await.unwrap();
        self.group.state().kv_get(key).map(|entry| String::from_utf8(entry.value).unwrap())
    }
}

pub(super) fn put(key: &str, value: &str) -> KvRequest {
    KvRequest::put(key, value)
}

/// Options to bootstrap a cluster that wants three voters. Always `Some`, to fit `TestNode::start`.
pub(super) fn bootstrap() -> Option<Bootstrap> {
    Some(Bootstrap { verifiers: vec![verifier()], voters: 3, force: false })
}

/// Returns a loopback address with port 0, so that the OS assigns a free port.
pub(super) fn any_port() -> SocketAddr {
    "127.0.0.1:0".parse().unwrap()
}

/// Starts three voters. Nodes 2 and 3 know only the address of node 1.
pub(super) async fn start_three_voters() -> (Vec<TempDir>, Vec<TestNode>) {
    let dirs: Vec<TempDir> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let first = TestNode::start(dirs[0].path(), 1, any_port(), vec![], bootstrap()).await.unwrap();
    first.register().await;
    let known = vec![uri(first.address)];
    let mut nodes = vec![first];
    for id in 2..=3 {
        let dir = dirs[usize::try_from(id).unwrap() - 1].path();
        let joiner = TestNode::start(dir, id, any_port(), known.clone(), None).await.unwrap();
        nodes[0].add(&joiner).await;
        nodes.push(joiner);
    }
    let all: BTreeSet<NodeId> = nodes.iter().map(|node| node.id).collect();
    nodes[0].wait_until("both nodes are learners", |group| group.status().learners.len() == 2).await;
    nodes[0].group.set_voters(nodes[0].group.status().term, all.clone()).await.unwrap();
    for node in &nodes {
        node.wait_until("all nodes are voters", |group| {
            group.status().voters == all && group.status().leader.is_some()
        })
        .await;
    }
    (dirs, nodes)
}

/// The leader's position in `nodes`, not a log index.
pub(super) fn leader_index(nodes: &[TestNode]) -> usize {
    let is_leader = |node: &TestNode| node.group.leadership().borrow().is_leader;
    nodes.iter().position(is_leader).expect("one node is the leader")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_serves_writes_and_reads() {
    let (_dirs, nodes) = start_three_voters().await;
    for (number, node) in nodes.iter().enumerate() {
        node.put("key", &number.to_string()).await.unwrap();
        for reader in &nodes {
            assert_eq!(reader.get("key").await, Some(number.to_string()), "read at {}", reader.id);
        }
    }
    let follower = &nodes[(leader_index(&nodes) + 1) % 3];
    let id = WriteId { id: RequestId::from_u128(1), since: follower.group.committed_index() };
    let first = follower.group.propose_with_id(Some(id), Command::Kv(put("once", "a"))).await;
    let retry = nodes[leader_index(&nodes)].group.propose_with_id(Some(id), Command::Kv(put("once", "b"))).await;
    assert_eq!(first, retry, "a retry gets the first outcome, whichever node receives it");
    assert_eq!(follower.get("once").await, Some("a".to_owned()));
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_proposals_are_batched_into_few_entries() {
    /// The number of concurrent writes that the test proposes.
    const WRITES: usize = 2000;
    let (_dirs, nodes) = start_three_voters().await;
    let follower = &nodes[(leader_index(&nodes) + 1) % 3];
    let before = follower.group.status().last_index.unwrap();
    let mut writes = JoinSet::new();
    for number in 0..WRITES {
        let group = follower.group.clone();
        writes.spawn(async move { group.propose_one(Command::Kv(put(&format!("k{number}"), "v"))).await });
    }
    while let Some(written) = writes.join_next().await {
        written.unwrap().unwrap();
    }
    follower.group.read_index().await.unwrap();
    assert_eq!(follower.group.state().kv_list("k", None, 1000).0.len(), 1000);
    let entries = follower.group.status().last_index.unwrap() - before;
    assert!(entries < WRITES as u64 / 10, "{entries} entries for {WRITES} writes");
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_index_covers_the_commit_index_sent_to_followers() {
    let (_dirs, nodes) = start_three_voters().await;
    let leader = leader_index(&nodes);
    nodes[leader].put("k", "v").await.unwrap();
    // A follower that receives a commit index may apply it, and serve reads from it, before the leader does.
    let advertised = nodes[leader].group.status().last_index.unwrap() + 1000;
    nodes[leader].group.engine().advertised.record(advertised);
    for node in &nodes {
        let index = node.group.fetch_read_index().await.unwrap();
        assert!(index >= Some(advertised), "{index:?}, but followers may have applied {advertised}");
    }
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_survives_leader_loss_and_the_leader_rejoins() {
    let (dirs, mut nodes) = start_three_voters().await;
    nodes[1].put("before", "1").await.unwrap();
    let dead = nodes.remove(leader_index(&nodes));
    let id = dead.id;
    let address = dead.address;
    dead.stop().await;
    assert!(nodes[0].put("during", "2").await.is_ok(), "the remaining two nodes accept writes");
    assert_eq!(nodes[1].get("before").await, Some("1".to_owned()));

    let number = usize::try_from(id.as_u128()).unwrap() - 1;
    let raw_id = u64::try_from(id.as_u128()).unwrap();
    // The first node's unit file still passes --bootstrap, which must be harmless.
    let restarted = TestNode::start(dirs[number].path(), raw_id, address, vec![], bootstrap()).await.unwrap();
    restarted.wait_until("the node catches up", |group| group.state().kv_get("during").is_some()).await;
    assert_eq!(restarted.get("during").await, Some("2".to_owned()));
    restarted.put("after", "3").await.unwrap();
    for node in nodes {
        assert_eq!(node.get("after").await, Some("3".to_owned()));
        node.stop().await;
    }
    restarted.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_transfer_takes_one_election_and_fences_the_old_term() {
    let (_dirs, nodes) = start_three_voters().await;
    let leader = &nodes[leader_index(&nodes)];
    leader.put("before", "1").await.unwrap();
    let term = leader.group.status().term;
    leader.group.transfer_leadership(TEST_TIMEOUT).await;
    // Requests are routed by this. `status()` may follow a moment later.
    let leadership = *leader.group.leadership().borrow();
    assert!(
        leadership.leader.is_some_and(|other| other != leader.id),
        "another node is the leader as soon as the transfer returns: {leadership:?}"
    );
    assert_eq!(leadership.term, term + 1, "the transfer takes one election");
    leader.put("after", "2").await.unwrap();
    for node in &nodes {
        assert_eq!(node.get("after").await, Some("2".to_owned()));
    }

    // A leader's decision expires with its term: neither its successor nor the same node in a later term may commit it.
    let owners = || vec![Command::SetRing { owners: vec![leader.id] }];
    let stale = leader.group.propose_as_leader(term, owners()).await.unwrap_err();
    assert_eq!((stale.code, stale.outcome), (Code::Unavailable, longshore_wire::Outcome::NotDone), "{stale}");
    let successor = &nodes[leader_index(&nodes)];
    successor.group.propose_as_leader(term, owners()).await.unwrap_err();
    successor.group.add_learner(term, NodeId::from(9)).await.unwrap_err();
    successor.group.propose_as_leader(term + 1, owners()).await.unwrap()[0].as_ref().unwrap();
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_survives_a_restart_of_all_nodes() {
    let (dirs, nodes) = start_three_voters().await;
    nodes[2].put("durable", "1").await.unwrap();
    let addresses: Vec<SocketAddr> = nodes.iter().map(|node| node.address).collect();
    for node in nodes {
        node.stop().await;
    }
    let mut restarted = Vec::new();
    for (number, address) in addresses.iter().enumerate() {
        let id = number as u64 + 1;
        restarted.push(TestNode::start(dirs[number].path(), id, *address, vec![], None).await.unwrap());
    }
    for node in &restarted {
        assert_eq!(node.get("durable").await, Some("1".to_owned()));
    }
    for node in restarted {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_without_a_majority_fails_as_not_done() {
    let (_dirs, mut nodes) = start_three_voters().await;
    let last = nodes.remove((leader_index(&nodes) + 1) % 3);
    for node in nodes {
        node.stop().await;
    }
    last.wait_until("no leader is known", |group| group.leadership().borrow().leader.is_none()).await;
    let failure = last.put("key", "value").await.unwrap_err();
    assert_eq!((failure.code, failure.outcome), (Code::NoQuorum, longshore_wire::Outcome::NotDone), "{failure}");
    last.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_node_catches_up_from_a_snapshot() {
    let (dirs, mut nodes) = start_three_voters().await;
    let lagging = nodes.remove((leader_index(&nodes) + 1) % 3);
    let id = lagging.id;
    let address = lagging.address;
    lagging.stop().await;
    let leader = &nodes[leader_index(&nodes)];
    leader.put("key", "value").await.unwrap();
    leader.put("other", &"x".repeat(600_000)).await.unwrap();
    for node in &nodes {
        let raft = &node.group.engine().raft;
        let applied = node.group.status().applied.unwrap();
        raft.trigger().snapshot().await.unwrap();
        node.wait_until("a snapshot is taken", |group| group.status().snapshot >= Some(applied)).await;
        raft.trigger().purge_log(applied).await.unwrap();
        node.wait_until("the log before it is purged", |group| group.status().purged >= Some(applied)).await;
    }
    let number = usize::try_from(id.as_u128()).unwrap() - 1;
    let raw_id = u64::try_from(id.as_u128()).unwrap();
    let restarted = TestNode::start(dirs[number].path(), raw_id, address, vec![], None).await.unwrap();
    restarted.wait_until("the node catches up", |group| group.state().kv_get("other").is_some()).await;
    restarted.wait_until("a snapshot replaces the purged entries", |group| group.status().snapshot.is_some()).await;
    assert_eq!(restarted.get("key").await, Some("value".to_owned()));
    restarted.stop().await;

    // Restart from that snapshot and the log after it.
    let restored = TestNode::start(dirs[number].path(), raw_id, address, vec![], None).await.unwrap();
    assert_eq!(restored.get("key").await, Some("value".to_owned()));
    restored.stop().await;
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test]
async fn data_dir_of_another_cluster_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let first = TestNode::start(dir.path(), 1, any_port(), vec![], bootstrap()).await.unwrap();
    first.put("key", "value").await.unwrap();
    let peers = first.peers.clone();
    first.stop().await;
    let result = Group::start(GroupOptions {
        dir: dir.path().to_owned(),
        me: Join {
            node: NodeId::from(1),
            name: String::new(),
            boot: RequestId::default(),
            addresses: vec![],
            release: String::new(),
            level: longshore_state::LEVEL,
        },
        cluster: "other".to_owned(),
        bootstrap: true,
        heartbeat: Duration::from_millis(100),
        election: (Duration::from_millis(400), Duration::from_millis(800)),
        peers,
        limits: CompactionLimits::default(),
        disk: DiskSpace::new(dir.path(), 0, CancellationToken::new()),
    })
    .await;
    let error = result.unwrap_err().to_string();
    assert!(error.contains("holds a node of cluster 'test', not of 'other'"), "{error}");
}
