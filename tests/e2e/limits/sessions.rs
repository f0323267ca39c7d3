//! Authenticated workers and clients try to exhaust a node's memory through their sessions.

use super::{ATTACK, MIB, MOST, peak};
use crate::harness::cluster::{Cluster, Reach, WSS_PORT};
use crate::harness::process::PATIENCE;
use crate::harness::raw_client::{run, session};
use bytes::Bytes;
use longshore_transport::{
    ClientTls, ClientTlsOptions, DialOptions, Identity, Keyring, Secret, Session, client_handshake, dial,
};
use longshore_wire::client::ClientKv;
use longshore_wire::kv::KvRequest;
use longshore_wire::{Endpoint, NodeId, Role, Transport, class, encode};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt as _;
use tokio::task::JoinSet;

const SESSIONS: u128 = 12;

static DATA: [u8; MIB] = [0; MIB];

/// Opens a session with the first control node.
async fn dialled(cluster: &Cluster, role: Role, number: u128) -> Session {
    let address = SocketAddr::new(cluster.subnet.host(1), WSS_PORT);
    let host = address.ip().to_string();
    let path = longshore_wire::uri::DEFAULT_WS_PATH.to_owned();
    let endpoint = Endpoint { transport: Transport::Wss, address, host, path, tls_verify: None };
    let link = dial(&endpoint, &DialOptions::new(ClientTls::new(ClientTlsOptions::default()).unwrap())).await.unwrap();
    let secret = std::fs::read_to_string(cluster.secrets().join(format!("{role}.secret"))).unwrap();
    let keyring = Keyring::new(Secret::from_bytes(secret.trim().as_bytes()).unwrap(), role.to_string());
    let me = Identity::new(NodeId::from_u128(0xa77a_c000 + number), role, "test", "0");
    session(client_handshake(link, &me, &keyring).await.unwrap())
}

/// Fills tunnels to a suspended control node and queues large writes. Another client's writes must still succeed.
#[test]
fn node_withstands_stalled_tunnels_and_queued_large_writes() {
    let mut cluster = Cluster::prepare(0, Reach::All);
    cluster.start_controls();
    let leader = cluster.leader_seen_by(0).unwrap();
    let halted = if leader == 2 { 1 } else { 2 };
    let name = cluster.controls[halted].name.clone();
    let nodes = cluster.cli(0).json(&["node", "list"]);
    let found = nodes.as_array().unwrap().iter().find(|node| node["name"] == *name).expect("the node should be listed");
    let id: NodeId = found["id"].as_str().unwrap().parse().unwrap();

    run(async {
        let mut sessions = Vec::new();
        let mut filling = JoinSet::new();
        for number in 0..SESSIONS {
            sessions.push(dialled(&cluster, Role::Worker, number).await);
        }
        cluster.controls[halted].halt();
        for session in sessions.iter().cycle().take(sessions.len() * 60) {
            let session = session.clone();
            filling.spawn(async move {
                let Ok(mut stream) = session.open(class::TUNNEL, encode(&id)).await else { return };
                let _ = stream.write_all(&DATA).await;
                std::future::pending::<()>().await;
            });
        }
        let client = dialled(&cluster, Role::Client, 1000).await;
        let request = KvRequest::put("large", &DATA[..MIB - 1000]);
        let large = Bytes::from(encode(&ClientKv { write: None, request }));
        for _ in 0..400 {
            let client = client.clone();
            let body = large.clone();
            filling.spawn(async move { drop(client.request(class::KV, body, PATIENCE).await) });
        }
        let begun = Instant::now();
        let mut writes = 0;
        let mut longest = Duration::ZERO;
        let honest = dialled(&cluster, Role::Client, 1001).await;
        while begun.elapsed() < ATTACK {
            let before = Instant::now();
            let request = KvRequest::put("honest", "value");
            let written = honest.request(class::KV, encode(&ClientKv { write: None, request }), PATIENCE).await;
            written.expect("an honest write should succeed");
            writes += 1;
            longest = longest.max(before.elapsed());
        }
        let most = peak(cluster.controls[0].pid());
        println!("tunnels and queued writes: peak memory {most} MiB; {writes} honest writes, max latency {longest:?}");
        assert!(most < MOST, "the node's memory peaked at {most} MiB");
    });
}
