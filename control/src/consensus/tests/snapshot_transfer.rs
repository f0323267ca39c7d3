//! Tests of snapshot transfers that are interrupted, corrupt, or concurrent with writes.

use super::cluster::{TEST_TIMEOUT, TestNode, any_port, bootstrap, uri};
use crate::consensus::CompactionLimits;
use crate::consensus::messages::{self, InstallResult, SnapshotHeader};
use longshore_spawn::JoinSet;
use longshore_state::Command;
use longshore_storage::{PartialSnapshotId, SnapshotFile, Vote};
use longshore_transport::Stream;
use longshore_wire::peer::{Join, SnapshotStream};
use longshore_wire::{Code, NodeId, RequestId, class, encode};
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

/// The size of the chunks that these tests send manually.
const CHUNK_BYTES: usize = 100_000;

/// Takes a snapshot of everything that the node has applied.
async fn take_snapshot(node: &TestNode) -> SnapshotFile {
    let applied = node.group.status().applied.unwrap();
    node.group.engine().raft.trigger().snapshot().await.unwrap();
    node.wait_until("a snapshot is taken", |group| group.status().snapshot >= Some(applied)).await;
    node.group.engine().snapshots.newest().unwrap()
}

/// Writes `values` keys, `large/0` and up, with at least 600 kB each.
async fn put_large_values(node: &TestNode, values: usize) {
    for number in 0..values {
        node.put(&format!("large/{number}"), &number.to_string().repeat(600_000)).await.unwrap();
    }
}

/// Opens a transfer manually. Returns the stream and the number of bytes that the receiver already has.
async fn open_transfer(from: &TestNode, to: NodeId, file: &SnapshotFile, stamp: u64) -> (Stream, usize) {
    let head = SnapshotHeader { leader: Vote { term: 1, node: from.id, committed: true }, meta: file.meta.clone() };
    let open = encode(&SnapshotStream { head: messages::pack(&head), size: file.size, stamp });
    let mut stream = from.peers.open(to, class::RAFT_SNAPSHOT, open).await.unwrap();
    let mut offset = [0; 8];
    timeout(TEST_TIMEOUT, stream.read_exact(&mut offset)).await.unwrap().unwrap();
    (stream, usize::try_from(u64::from_be_bytes(offset)).unwrap())
}

/// Sends a chunk, preceded by its length and checksum.
async fn send_chunk(stream: &mut Stream, chunk: &[u8]) {
    let length = u32::try_from(chunk.len()).unwrap();
    stream.write_all(&length.to_be_bytes()).await.unwrap();
    stream.write_all(&crc32fast::hash(chunk).to_be_bytes()).await.unwrap();
    stream.write_all(chunk).await.unwrap();
}

/// Closes the sending half of a transfer, and reads whether the receiver installed the snapshot.
async fn read_result(mut stream: Stream) -> InstallResult {
    stream.shutdown().await.unwrap();
    let mut response = Vec::new();
    timeout(TEST_TIMEOUT, stream.read_to_end(&mut response)).await.unwrap().unwrap();
    messages::unpack(&response).unwrap()
}

/// The names of the partially received snapshots in a node's data directory.
fn partial_files(dir: &Path) -> Vec<String> {
    let names = fs::read_dir(dir.join("snapshots")).unwrap().flatten();
    names.map(|item| item.file_name().to_string_lossy().into_owned()).filter(|name| name.ends_with(".part")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_transfer_resumes_and_corrupt_data_is_discarded() {
    let dir = tempfile::tempdir().unwrap();
    let receiver_dir = tempfile::tempdir().unwrap();
    let sender = TestNode::start(dir.path(), 1, any_port(), vec![], bootstrap()).await.unwrap();
    // The receiver is in no group yet, and its discovery address is closed, so it cannot join one.
    let nowhere = uri("127.0.0.1:1".parse().unwrap());
    let receiver = TestNode::start(receiver_dir.path(), 2, any_port(), vec![nowhere], None).await.unwrap();
    let join = Join {
        node: receiver.id,
        name: "late".to_owned(),
        boot: RequestId::from_u128(1),
        addresses: vec![uri(receiver.address)],
        release: "0".to_owned(),
        level: longshore_state::LEVEL,
    };
    sender.group.propose_one(Command::RegisterControl(join.into())).await.unwrap();
    put_large_values(&sender, 1).await;
    sender.wait_until("the session is established", |_| sender.peers.session(receiver.id).is_some()).await;
    let file = take_snapshot(&sender).await;
    let bytes = file.read_at(0, usize::try_from(file.size).unwrap()).unwrap();

    let (mut stream, offset) = open_transfer(&sender, receiver.id, &file, 1).await;
    assert_eq!(offset, 0);
    send_chunk(&mut stream, &bytes[..CHUNK_BYTES]).await;
    send_chunk(&mut stream, &bytes[CHUNK_BYTES..2 * CHUNK_BYTES]).await;
    let snapshot_receiver = &receiver.group.engine().snapshot_receiver;
    receiver.wait_until("two chunks arrive", |_| snapshot_receiver.received.get() == 2 * CHUNK_BYTES as u64).await;
    drop(stream);

    let (mut stream, offset) = open_transfer(&sender, receiver.id, &file, 1).await;
    assert_eq!(offset, 2 * CHUNK_BYTES, "the transfer resumes");
    stream.write_all(&(CHUNK_BYTES as u32).to_be_bytes()).await.unwrap();
    stream.write_all(&[0; 4]).await.unwrap();
    stream.write_all(&bytes[offset..offset + CHUNK_BYTES]).await.unwrap();
    let failure = read_result(stream).await.unwrap_err();
    assert_eq!(failure.code, Code::Corrupt, "{failure}");

    let (mut stream, offset) = open_transfer(&sender, receiver.id, &file, 1).await;
    assert_eq!(offset, 2 * CHUNK_BYTES, "the corrupt chunk is discarded");
    send_chunk(&mut stream, &bytes[offset..]).await;
    read_result(stream).await.unwrap();
    receiver.wait_until("the snapshot is installed", |group| group.state().kv_get("large/0").is_some()).await;
    assert_eq!(partial_files(receiver_dir.path()), [""; 0], "no partial file remains");

    // A complete but corrupt file is discarded, and leaves the receiver's state intact.
    put_large_values(&sender, 2).await;
    let file = take_snapshot(&sender).await;
    let mut bytes = file.read_at(0, usize::try_from(file.size).unwrap()).unwrap();
    bytes[CHUNK_BYTES] ^= 1;
    let (mut stream, _) = open_transfer(&sender, receiver.id, &file, 2).await;
    for chunk in bytes.chunks(CHUNK_BYTES) {
        send_chunk(&mut stream, chunk).await;
    }
    let failure = read_result(stream).await.unwrap_err();
    assert_eq!(failure.code, Code::Corrupt, "{failure}");
    assert_eq!(partial_files(receiver_dir.path()), [""; 0]);
    assert!(receiver.group.state().kv_get("large/1").is_none());

    // Starting the transfer of a different snapshot removes the partial file of the previous one.
    let (mut stream, _) = open_transfer(&sender, receiver.id, &file, 3).await;
    send_chunk(&mut stream, &bytes[..CHUNK_BYTES]).await;
    receiver.wait_until("a chunk is stored", |_| partial_files(receiver_dir.path()).len() == 1).await;
    let before = partial_files(receiver_dir.path());
    let (_stream, offset) = open_transfer(&sender, receiver.id, &file, 4).await;
    let after = partial_files(receiver_dir.path());
    assert!(offset == 0 && after.len() == 1 && before != after, "{before:?} {after:?}");
    receiver.stop().await;
    sender.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_sends_only_the_missing_part_of_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let follower_dir = tempfile::tempdir().unwrap();
    let leader = TestNode::start(dir.path(), 1, any_port(), vec![], bootstrap()).await.unwrap();
    put_large_values(&leader, 2).await;
    let file = take_snapshot(&leader).await;
    let applied = leader.group.status().applied.unwrap();
    leader.group.engine().raft.trigger().purge_log(applied).await.unwrap();
    leader.wait_until("the log before it is purged", |group| group.status().purged >= Some(applied)).await;

    // Simulate an interrupted transfer, which left half of this snapshot behind.
    let dir = follower_dir.path().join("snapshots");
    fs::create_dir_all(&dir).unwrap();
    let half = usize::try_from(file.size / 2).unwrap();
    let id = PartialSnapshotId {
        sender: leader.id,
        applied: file.meta.applied,
        size: file.size,
        stamp: file.modified_nanos(),
    };
    fs::write(dir.join(id.file_name()), file.read_at(0, half).unwrap()).unwrap();

    let follower = TestNode::start(follower_dir.path(), 2, any_port(), vec![uri(leader.address)], None).await.unwrap();
    leader.add(&follower).await;
    follower.wait_until("the follower catches up", |group| group.state().kv_get("large/1").is_some()).await;
    follower.wait_until("a snapshot is installed", |group| group.engine().metrics.snapshot_installs.get() == 1).await;
    assert_eq!(follower.group.engine().snapshot_receiver.received.get(), file.size - half as u64);
    follower.stop().await;
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_corrupted_on_disk_is_rewritten() {
    let dir = tempfile::tempdir().unwrap();
    let follower_dir = tempfile::tempdir().unwrap();
    let leader = TestNode::start(dir.path(), 1, any_port(), vec![], bootstrap()).await.unwrap();
    put_large_values(&leader, 1).await;
    take_snapshot(&leader).await;
    let applied = leader.group.status().applied.unwrap();
    leader.group.engine().raft.trigger().purge_log(applied).await.unwrap();
    leader.wait_until("the log before it is purged", |group| group.status().purged >= Some(applied)).await;
    let names = || fs::read_dir(dir.path().join("snapshots")).unwrap().flatten().map(|item| item.path());
    let stored = names().next().unwrap();
    let mut bytes = fs::read(&stored).unwrap();
    bytes[CHUNK_BYTES] ^= 1;
    // Overwrite in place, because the node has the file open.
    fs::File::options().write(true).open(&stored).unwrap().write_all_at(&bytes, 0).unwrap();

    let follower = TestNode::start(follower_dir.path(), 2, any_port(), vec![uri(leader.address)], None).await.unwrap();
    leader.add(&follower).await;
    follower.wait_until("the follower catches up", |group| group.state().kv_get("large/0").is_some()).await;
    let quarantined = stored.with_extension("snap-damaged");
    assert_eq!(fs::read(quarantined).unwrap(), bytes, "the corrupt file is retained");
    assert!(leader.put("after", "1").await.is_ok() && !leader.group.is_corrupt());
    follower.stop().await;
    leader.stop().await;
}

/// Proxies connections to `target` at about 1 MB/s.
async fn slow_proxy(listener: TcpListener, target: SocketAddr) {
    let mut links = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        let Ok(server) = TcpStream::connect(target).await else { continue };
        let (from_client, to_client) = client.into_split();
        let (from_server, to_server) = server.into_split();
        links.spawn(copy_throttled(from_client, to_server));
        links.spawn(copy_throttled(from_server, to_client));
    }
}

async fn copy_throttled(mut from: tokio::net::tcp::OwnedReadHalf, mut to: tokio::net::tcp::OwnedWriteHalf) {
    let mut buffer = vec![0; 16 * 1024];
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        sleep(Duration::from_micros(count as u64)).await;
        if to.write_all(&buffer[..count]).await.is_err() {
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_follower_catches_up_under_continuous_writes() {
    /// The number of log entries retained before a snapshot. Many times more are written during the snapshot transfer.
    const TRAILING_ENTRIES: u64 = 50;
    let limits = CompactionLimits {
        check_interval: Duration::from_millis(20),
        trailing_entries: TRAILING_ENTRIES,
        snapshot_threshold_bytes: 4096,
        snapshot_growth_factor: 0,
        ..CompactionLimits::default()
    };
    let dir = tempfile::tempdir().unwrap();
    let follower_dir = tempfile::tempdir().unwrap();
    let leader = TestNode::start_with_limits(dir.path(), 1, any_port(), vec![], bootstrap(), limits).await.unwrap();
    put_large_values(&leader, 5).await;
    let group = leader.group.clone();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        for number in 0..=u64::MAX {
            let key = format!("small/{}", number % 10);
            group.propose_one(Command::Kv(super::cluster::put(&key, &number.to_string()))).await.unwrap();
            // Stay below the bandwidth of the link.
            sleep(Duration::from_millis(5)).await;
        }
    });
    leader.wait_until("the log is purged", |group| group.status().purged > Some(TRAILING_ENTRIES)).await;
    let listener = TcpListener::bind(any_port()).await.unwrap();
    let proxy = uri(listener.local_addr().unwrap());
    tasks.spawn(slow_proxy(listener, leader.address));
    let start_index = leader.group.status().last_index;

    let follower = TestNode::start_hidden(follower_dir.path(), 2, vec![proxy], limits).await.unwrap();
    leader.add(&follower).await;
    follower
        .wait_until("the follower catches up", |group| {
            group.status().applied.is_some() && group.status().applied >= start_index
        })
        .await;
    follower.wait_until("a snapshot is installed", |group| group.engine().metrics.snapshot_installs.get() == 1).await;
    let installs = follower.group.engine().metrics.snapshot_installs.get();
    let written = leader.group.status().last_index.unwrap() - start_index.unwrap();
    assert!(
        written > 2 * TRAILING_ENTRIES,
        "only {written} entries were written during the transfer, too few for this test"
    );
    // The follower must continue from the log. Otherwise it would need a new snapshot for every batch of entries.
    let last_index = leader.group.status().last_index.unwrap();
    follower
        .wait_until("replication continues", |group| group.status().applied >= Some(last_index + 2 * TRAILING_ENTRIES))
        .await;
    assert_eq!(
        (installs, follower.group.engine().metrics.snapshot_installs.get()),
        (1, 1),
        "snapshot installs before and after the switch to log replication"
    );
    // This entry takes longer to transfer than the heartbeat interval.
    leader.put("long", &"x".repeat(512 * 1024)).await.unwrap();
    follower.wait_until("the large entry arrives", |group| group.state().kv_get("long").is_some()).await;
    leader
        .wait_until("the log is bounded again", |group| {
            let status = group.status();
            status.last_index.unwrap() - status.purged.unwrap() < 100 * TRAILING_ENTRIES
        })
        .await;
    tasks.shutdown().await;
    follower.stop().await;
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_follower_gets_a_snapshot_instead_of_holding_the_log() {
    let limits = CompactionLimits {
        check_interval: Duration::from_millis(20),
        snapshot_threshold_bytes: 64 << 10,
        trailing_entries: 1,
        max_retained_bytes: 1 << 20,
        ..CompactionLimits::default()
    };
    let (dir, follower_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let leader = TestNode::start_with_limits(dir.path(), 1, any_port(), vec![], bootstrap(), limits).await.unwrap();
    let listener = TcpListener::bind(any_port()).await.unwrap();
    let proxy = uri(listener.local_addr().unwrap());
    let mut tasks = JoinSet::new();
    tasks.spawn(slow_proxy(listener, leader.address));
    let follower = TestNode::start_hidden(follower_dir.path(), 2, vec![proxy], limits).await.unwrap();
    leader.add(&follower).await;
    follower.wait_until("replication starts", |group| group.status().applied.is_some()).await;

    // The link needs half a second for each value.
    for _ in 0..40 {
        leader.put("large", &"x".repeat(512 << 10)).await.unwrap();
    }
    let last_index = leader.group.status().last_index;
    follower.wait_until("the follower catches up", |group| group.status().applied >= last_index).await;
    follower.wait_until("a snapshot is installed", |group| group.engine().metrics.snapshot_installs.get() > 0).await;
    tasks.shutdown().await;
    follower.stop().await;
    leader.stop().await;
}
