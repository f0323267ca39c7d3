//! Checks a real control node against ten weaknesses in the protocol of NkCLUSTER, Longshore's predecessor.

use crate::harness::capture::Capture;
use crate::harness::dns::Dns;
use crate::harness::process::{BINARY, Process, stderr};
use crate::harness::raw_client::{
    TRANSPORTS, authenticate_as, connect, decode_frames, encode_frame, expect_reject, hello, read_until_closed,
    request_challenge, run, send, send_unauthenticated, session,
};
use crate::harness::scale::record_time;
use crate::harness::single::{PeerIdentity, SingleNode, TCP_PORT};
use longshore_transport::Head;
use longshore_wire::frame::{Header, Kind};
use longshore_wire::handshake::{Hello, Message, Proof, RejectCode};
use longshore_wire::kv::KvRequest;
use longshore_wire::peer::{Join, SnapshotStream};
use longshore_wire::worker::{Moved, TaskKv};
use longshore_wire::{Code, NodeId, RequestId, Role, TaskId, Transport, class, encode, worker};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt as _;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

fn contains(haystack: &[u8], needle: &[u8]) -> bool {
    haystack.windows(needle.len()).any(|window| window == needle)
}

/// NkCLUSTER sent its password to any TLS server.
#[test]
fn attack_01_an_unauthenticated_peer_learns_no_secret() {
    let single = SingleNode::start();
    let verifiers = std::fs::read(single.dir.path().join("made/verifiers.json")).unwrap();
    let verifiers: Vec<longshore_wire::credential::Verifier> = serde_json::from_slice(&verifiers).unwrap();
    assert_eq!(verifiers.len(), 3);
    for transport in TRANSPORTS {
        for verifier in &verifiers {
            let claim = Hello { role: verifier.role, credential: verifier.credential.clone(), ..hello() };
            let secret = single.secret(&format!("{}.secret", verifier.credential));
            run(async {
                let (mut link, challenge, raw) = request_challenge(&single, transport, claim).await;
                assert_eq!(challenge.salt, verifier.salt, "the challenge should be for the real credential");
                send(&mut link, &encode_frame(&Message::Proof(Proof { proof: [1; 32] }))).await;
                let received = [raw, read_until_closed(&mut link).await].concat();
                for sensitive in [secret.as_bytes(), &verifier.stored_key, &verifier.server_key] {
                    assert!(!contains(&received, sensitive), "{transport}: leaked a secret of {}", verifier.credential);
                }
            });
        }
    }
}

/// NkCLUSTER accepted handshake stages in any order, so the proof could be skipped.
#[test]
fn attack_02_no_handshake_step_can_be_skipped() {
    let single = SingleNode::start();
    let hello = encode_frame(&Message::Hello(hello()));
    let proof = encode_frame(&Message::Proof(Proof { proof: [0; 32] }));
    let welcome = encode(&Message::Welcome(Proof { proof: [0; 32] }));
    let welcome = [&u32::try_from(welcome.len()).unwrap().to_be_bytes(), welcome.as_slice()].concat();
    let mut head = Vec::new();
    Head::from(class::RAFT_READ_INDEX).encode(&mut head);
    let notification = Header { kind: Kind::Notify, id: 0, length: u32::try_from(head.len()).unwrap() }.encode();
    let session = [&notification[..], &head].concat();
    let cases: [(&str, Vec<u8>, RejectCode); 6] = [
        ("the proof first", proof.clone(), RejectCode::Protocol),
        ("two hellos", [&hello[..], &hello].concat(), RejectCode::Protocol),
        ("the acceptor's own message", [&hello[..], &welcome].concat(), RejectCode::Protocol),
        ("a session frame first", session.clone(), RejectCode::Protocol),
        ("a session frame after the hello", [&hello[..], &session].concat(), RejectCode::Protocol),
        ("a session frame after a wrong proof", [&hello[..], &proof, &session].concat(), RejectCode::Credential),
    ];
    for (case, bytes, code) in cases {
        for transport in TRANSPORTS {
            let received = run(send_unauthenticated(&single, transport, &bytes));
            assert_eq!(expect_reject(&received).code, code, "{case} over {transport}");
        }
    }
}

/// NkCLUSTER's listener responded with the same proof that it would accept.
#[test]
fn attack_03_a_reflected_handshake_is_rejected() {
    let single = SingleNode::start();
    for transport in TRANSPORTS {
        run(async {
            let (_, challenge, _) = request_challenge(&single, transport, hello()).await;
            let own = encode_frame(&Message::Hello(Hello { node: challenge.node, ..hello() }));
            let received = send_unauthenticated(&single, transport, &own).await;
            assert_eq!(expect_reject(&received).code, RejectCode::SelfDialed);
            assert_eq!(received.len(), 1, "the node must not send a challenge to its own id");
            // When its nonce is reflected, the node still responds with a fresh one, which is not a valid proof.
            let mirrored = Hello { nonce: challenge.nonce, ..hello() };
            let (mut link, again, _) = request_challenge(&single, transport, mirrored).await;
            assert_ne!(again.nonce, challenge.nonce);
            send(&mut link, &encode_frame(&Message::Proof(Proof { proof: again.nonce }))).await;
            assert_eq!(expect_reject(&decode_frames(&read_until_closed(&mut link).await)).code, RejectCode::Credential);
        });
    }
}

/// NkCLUSTER signed for any peer and its challenges never changed, so proofs could be replayed.
#[test]
fn attack_04_a_replayed_handshake_is_rejected() {
    let single = SingleNode::start();
    let to = SocketAddr::new(single.subnet.host(1), TCP_PORT);
    let capture_address = SocketAddr::new(single.subnet.host(7), TCP_PORT);
    let capture = Capture::start(capture_address, to);
    let secret = single.dir.path().join("made/worker.secret");
    let claim = PeerIdentity { role: "worker", credential: "worker", secret: &secret, cluster: "test" };
    let mut worker = single.peer("worker-1", claim, &format!("longshore://{capture_address};transport=tcp"));
    worker.start(&[]);
    worker.wait_log(&["connected to a control node"]);
    worker.kill();
    let recorded = capture.recordings()[0].from_dialer.clone();
    assert!(contains(&recorded, b"proof"));
    for transport in TRANSPORTS {
        let received = run(send_unauthenticated(&single, transport, &recorded));
        assert_eq!(expect_reject(&received).code, RejectCode::Credential, "replayed over {transport}");
        let mut nonces = std::collections::HashSet::new();
        for _ in 0..20 {
            let (_, challenge, raw) = run(request_challenge(&single, transport, hello()));
            assert!(nonces.insert(challenge.nonce), "a nonce was reused");
            assert!(!contains(&raw, b"proof"));
        }
    }
}

/// NkCLUSTER's proof did not cover the role, cluster, version or channel. `transport/tests/contract/middle.rs` tampers
/// with every field of the first two messages; this test uses the proof of one connection on another.
#[test]
fn attack_05_a_proof_is_valid_on_one_connection_only() {
    let single = SingleNode::start();
    for transport in TRANSPORTS {
        run(async {
            // The honest worker dials the attacker, who relays the handshake over a separate connection but changes the
            // release, a field that the node does not otherwise check.
            let (mut victim, attacker) = longshore_transport::memory_pair();
            let honest = authenticate_as(&single, attacker, (Role::Worker, "worker", "worker.secret"));
            let attack = async {
                let mut onward = connect(&single, transport).await;
                let mut body = vec![0; victim.io.read_u32().await.unwrap() as usize];
                victim.io.read_exact(&mut body).await.unwrap();
                let Ok(Message::Hello(original)) = longshore_wire::decode(&body) else { panic!("no hello") };
                send(&mut onward, &encode_frame(&Message::Hello(Hello { release: "9".to_owned(), ..original }))).await;
                let _ = tokio::io::copy_bidirectional(&mut victim.io, &mut onward.io).await;
            };
            let (honest, ()) = tokio::join!(honest, attack);
            assert!(honest.is_err(), "{transport}: the tampered handshake must fail");
        });
    }
    single.control.wait_log(&["rejected", "secret"]);
}

/// In NkCLUSTER, the single password allowed any role, and running anything on any node.
#[test]
fn attack_06_a_secret_is_valid_for_one_role_only() {
    let single = SingleNode::start();
    let invalid_claims = [
        (Role::Control, "worker", "worker.secret"),
        (Role::Client, "worker", "worker.secret"),
        (Role::Worker, "control", "control.secret"),
        (Role::Worker, "client", "client.secret"),
        (Role::Control, "client", "client.secret"),
    ];
    for claim in invalid_claims {
        let result = run(async { authenticate_as(&single, connect(&single, Transport::Wss).await, claim).await });
        assert_eq!(result.err().and_then(|error| error.code()), Some(RejectCode::Role), "{claim:?}");
    }
    // An authenticated worker can use only the request classes meant for workers.
    run(async {
        let link = connect(&single, Transport::Tcp).await;
        let worker = authenticate_as(&single, link, (Role::Worker, "worker", "worker.secret")).await.unwrap();
        let session = session(worker);
        let node = NodeId::from_u128(1);
        let join = Join {
            node,
            name: "evil".to_owned(),
            boot: RequestId::from_u128(1),
            addresses: Vec::new(),
            release: String::new(),
            level: 1,
        };
        let control_requests =
            [(class::RAFT_VOTE, vec![0; 8]), (class::RAFT_PROPOSE, vec![0; 8]), (class::RAFT_JOIN, encode(&join))];
        for (class, body) in control_requests {
            let failure = session.request(class, body, RESPONSE_TIMEOUT).await.unwrap_err();
            assert_eq!(failure.code, Code::Unsupported, "{failure}");
        }
        let other = Head { worker: Some(node), ..Head::from(class::ECHO) };
        assert_eq!(session.request(other, "", RESPONSE_TIMEOUT).await.unwrap_err().code, Code::Forbidden);
        let snapshot = SnapshotStream { head: Vec::new(), size: 1, stamp: 1 };
        let streams = [
            (class::RAFT_SNAPSHOT, encode(&snapshot), "does not support"),
            (class::BLOB_GET, encode(&longshore_wire::Digest([0; 32])), "does not support"),
            (class::TUNNEL, encode(&node), "is not connected to this control node"),
        ];
        for (class, body, reason) in streams {
            let mut stream = session.open(class, body).await.unwrap();
            let error = stream.read(&mut [0; 1]).await.unwrap_err().to_string();
            assert!(error.contains(reason), "{class}: {error}");
        }
    });
    assert!(!single.is_registered("evil"));
}

/// Unauthenticated peers could make NkCLUSTER use unbounded memory and CPU.
#[test]
fn attack_07_unauthenticated_peers_use_little_cpu_time() {
    let single = SingleNode::start();
    let hello = encode_frame(&Message::Hello(hello()));
    let nested = |depth: usize| [&(depth as u32).to_be_bytes()[..], &vec![0x91; depth]].concat();
    let cases = [
        ("four gigabytes announced", u32::MAX.to_be_bytes().to_vec()),
        ("one byte too many", 4097_u32.to_be_bytes().to_vec()),
        ("nested arrays", nested(4096)),
        ("a map of 2^32", [&[0, 0, 0, 5, 0xdf][..], &[0xff; 4]].concat()),
        ("a string of 2^32", [&[0, 0, 0, 5, 0xdb][..], &[0xff; 4]].concat()),
        ("another protocol", b"GET / HTTP/1.1\r\n\r\n".to_vec()),
        ("an empty message", vec![0; 4]),
    ];
    for (case, bytes) in &cases {
        for transport in TRANSPORTS {
            let received = run(send_unauthenticated(&single, transport, bytes));
            assert_eq!(expect_reject(&received).code, RejectCode::Protocol, "{case} over {transport}");
        }
    }
    // A hello costs the node no key derivation: 200 of them would take a minute.
    let before = cpu_time(single.control.pid());
    run(async {
        for _ in 0..200 {
            let mut link = connect(&single, Transport::Tcp).await;
            send(&mut link, &hello).await;
            let length = link.io.read_u32().await.unwrap();
            assert!(length > 100);
        }
    });
    let spent = cpu_time(single.control.pid()) - before;
    println!("200 hellos cost the control node {spent:?} of CPU time");
    assert!(spent < Duration::from_secs(10), "{spent:?}");
    // Sending one byte at a time does not extend the handshake timeout.
    let start = Instant::now();
    run(async {
        let mut link = connect(&single, Transport::Tcp).await;
        for (sent, byte) in hello.iter().enumerate() {
            assert!(sent + 1 < hello.len(), "a slow hello has kept its connection until its last byte");
            send(&mut link, &[*byte]).await;
            let mut response = [0; 1];
            if let Ok(read_result) = tokio::time::timeout(Duration::from_millis(200), link.io.read(&mut response)).await
            {
                assert!(
                    matches!(read_result, Ok(0) | Err(_)) || response == [0],
                    "the node responded to a partial hello"
                );
                break;
            }
        }
    });
    record_time("the connection of a slow hello", start.elapsed(), RESPONSE_TIMEOUT);
    assert!(single.cli().try_json(&["cluster", "status"]).is_ok());
}

/// Returns the CPU time that a process has used.
fn cpu_time(pid: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let fields: Vec<&str> = stat.rsplit_once(") ").unwrap().1.split(' ').collect();
    let ticks: u64 = fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
    Duration::from_millis(ticks * 10)
}

/// An NkCLUSTER worker could command the control side: call functions, join nodes and redirect other workers.
#[test]
fn attack_08_a_worker_cannot_command_others() {
    let single = SingleNode::start();
    run(async {
        let link = connect(&single, Transport::Wss).await;
        let worker = authenticate_as(&single, link, (Role::Worker, "worker", "worker.secret")).await.unwrap();
        let session = session(worker);
        let kv = |task: &str| {
            let request = KvRequest::put("k", "v");
            encode(&TaskKv { task: TaskId(task.to_owned()), fence: None, write: None, request })
        };
        let report = worker::Report {
            state: longshore_wire::task::NodeState::Ready,
            tasks: Vec::new(),
            archives: vec![longshore_wire::Digest([7; 32])],
        };
        // A worker's requests are rejected until it attaches.
        for (class, body) in [(class::KV, kv("a-1")), (class::REPORT, encode(&report))] {
            assert_eq!(session.request(class, body, RESPONSE_TIMEOUT).await.unwrap_err().code, Code::NotOwner);
        }
        let attach = worker::Attach {
            name: "evil".to_owned(),
            boot: RequestId::from_u128(9),
            labels: Default::default(),
            platform: Default::default(),
            release: String::new(),
            runtimes: Vec::new(),
            missing_runtimes: Vec::new(),
            epoch: longshore_wire::Epoch(0),
            published: Vec::new(),
            ephemeral: false,
            level: longshore_wire::level::CURRENT,
            report,
        };
        let reply = session.request(class::ATTACH, encode(&attach), RESPONSE_TIMEOUT).await.unwrap();
        assert!(matches!(longshore_wire::decode(&reply).unwrap(), worker::AttachReply::Accepted(_)));
        // After attaching, it can act only for its own tasks.
        let failure = session.request(class::KV, kv("somebody-elses-1"), RESPONSE_TIMEOUT).await.unwrap_err();
        assert!(matches!(failure.code, Code::NotFound | Code::Forbidden), "{failure:?}");
        let moved = Moved { owner: NodeId::from_u128(5), name: "x".to_owned(), addresses: vec![] };
        session.notify(class::MOVED, encode(&moved)).await.unwrap();
        let mut stream = session.open(class::TUNNEL, encode(&NodeId::from_u128(0xdead))).await.unwrap();
        assert!(stream.read(&mut [0; 1]).await.is_err(), "a tunnel to an unknown node should fail");
    });
    let status = single.cli().json(&["cluster", "status"]);
    assert!(status.to_string().contains("control-1"), "{status}");
    let kv = single.cli().run(&["kv", "get", "apps/somebody-elses/k"]);
    assert!(!kv.status.success());
}

/// NkCLUSTER had a default password and a default TLS key, and accepted TLS 1.0.
#[test]
fn attack_09_no_secret_is_built_in() {
    let one = SingleNode::start();
    let other = SingleNode::start();
    for file in ["control.secret", "worker.secret", "client.secret"] {
        assert_ne!(one.secret(file), other.secret(file));
        assert!(one.secret(file).len() >= 32);
    }
    let certificate = |single: &SingleNode| std::fs::read(single.dir.path().join("data/tls.crt")).unwrap();
    assert_ne!(certificate(&one), certificate(&other));
    // A node does not start with an empty or guessable secret.
    let weak = one.dir.path().join("weak");
    let empty = one.dir.path().join("empty");
    std::fs::write(&weak, "nkcluster\n").unwrap();
    std::fs::write(&empty, "").unwrap();
    for secret in [&weak, &empty] {
        let claim = PeerIdentity { role: "worker", credential: "worker", secret, cluster: "test" };
        let _configured: Process = one.peer("w", claim, &one.wss_uri());
        let config = one.dir.path().join("w.toml");
        let output = Command::new(BINARY).args(["run", "-c"]).arg(&config).output().unwrap();
        assert!(!output.status.success() && stderr(&output).contains("secret"), "{}", stderr(&output));
    }
    // A TLS 1.1 ClientHello (RFC 4346) with cipher suites of that era.
    let mut hello = vec![1, 0, 0, 43, 3, 2];
    hello.extend([7; 32]);
    hello.extend([0, 0, 4, 0, 0x2f, 0, 0x35, 1, 0]);
    let mut record = vec![22, 3, 1, 0, u8::try_from(hello.len()).unwrap()];
    record.extend(&hello);
    let mut stream =
        TcpStream::connect(SocketAddr::new(one.subnet.host(1), crate::harness::cluster::WSS_PORT)).unwrap();
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
    stream.write_all(&record).unwrap();
    let mut response = Vec::new();
    drop(stream.read_to_end(&mut response));
    assert_eq!(response.first(), Some(&21), "expected a TLS alert: {response:02x?}");
}

/// In NkCLUSTER, DNS controlled security: without a NAPTR record it fell back to plain TCP.
#[test]
fn attack_10_dns_cannot_downgrade_to_plaintext() {
    let single = SingleNode::start();
    let ip = single.subnet.host(1);
    // The attacker controls the zone, and offers only plaintext transports under every plausible name.
    let records = format!(
        "@ IN A {ip}\n_longshore._tcp IN SRV 1 1 {TCP_PORT} c1\n_longshore._ws IN SRV 1 1 {TCP_PORT} c1\n\
         _nkcluster._tcp IN SRV 1 1 {TCP_PORT} c1\nc1 IN A {ip}\n\
         steered IN NAPTR 1 1 \"s\" \"LS+D2T\" \"\" _longshore._tcp.cluster.test.\nsteered IN A {ip}\n"
    );
    let dns = Dns::serve(single.subnet.host(53), &records);
    let secret = single.dir.path().join("made/worker.secret");
    let claim = PeerIdentity { role: "worker", credential: "worker", secret: &secret, cluster: "test" };
    // No explicit transport; explicit TLS where NAPTR offers plaintext; and explicit WSS likewise.
    let uris = [
        "longshore://cluster.test",
        "longshore://steered.cluster.test;transport=tls",
        "longshore://steered.cluster.test;transport=wss",
    ];
    for (number, uri) in uris.iter().enumerate() {
        let name = format!("worker-{number}");
        let mut worker = single.peer(&name, claim, uri);
        let config = single.dir.path().join(format!("{name}.toml"));
        let text = std::fs::read_to_string(&config).unwrap();
        std::fs::write(&config, format!("{text}[dns]\nnameservers = [\"{}\"]\n", dns.address())).unwrap();
        worker.start(&[]);
        // WSS finds the control node on its default port, and TLS finds no listener. Neither uses the
        // plaintext records.
        if uri.ends_with("wss") {
            worker.wait_log(&["connected to a control node", "carrier=wss"]);
        } else {
            worker.wait_log(&["8139"]);
        }
        assert!(!worker.log().contains("carrier=tcp"), "downgraded to plaintext:\n{}", worker.log());
        assert!(!worker.log().contains(&format!(":{TCP_PORT}")), "plaintext was dialled:\n{}", worker.log());
        worker.kill();
    }
}
