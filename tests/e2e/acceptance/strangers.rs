//! Unauthenticated callers change nothing, and their attempts are logged.

use crate::harness::http::Connection;
use crate::harness::process::{Cli, Process, wait_for};
use crate::harness::raw_client::{CARRIERS, framed, hello, reject, run, told};
use crate::harness::single::{Claim, Single};
use longshore_wire::frame::{Head, Header, Kind};
use longshore_wire::handshake::{Message, Proof, RejectCode};
use longshore_wire::peer::Join;
use longshore_wire::{NodeId, RequestId, class, encode};
use serde_json::Value;

/// Captures all state that an unauthenticated caller might have changed.
fn picture(cli: &Cli) -> Vec<Value> {
    let asked: [&[&str]; 5] =
        [&["node", "list"], &["kv", "list"], &["kv", "lease", "list"], &["token", "list"], &["cluster", "members"]];
    let mut picture: Vec<Value> = asked.into_iter().map(|command| cli.json(command)).collect();
    // Measurements change on their own.
    for member in picture.iter_mut().filter_map(Value::as_array_mut).flatten().filter_map(Value::as_object_mut) {
        member.retain(|field, _| !["disk_free", "snapshot_age_ms", "rtt_ms", "last_seen"].contains(&field.as_str()));
    }
    let status = cli.json(&["cluster", "status"]);
    picture.extend(["term", "committed", "voters_wanted", "leader"].map(|field| status[field].clone()));
    picture
}

fn lines(control: &Process, parts: &[&str]) -> usize {
    control.log().lines().filter(|line| parts.iter().all(|part| line.contains(part))).count()
}

/// Encodes a request frame as another control node would send it in a session.
fn request(class: &str, body: &[u8]) -> Vec<u8> {
    let mut payload = 1000_u32.to_be_bytes().to_vec();
    Head::from(class).encode(&mut payload);
    payload.extend_from_slice(body);
    let header = Header { kind: Kind::Request, id: 1, length: u32::try_from(payload.len()).unwrap() }.encode();
    [&header[..], &payload].concat()
}

#[test]
fn a21_unauthenticated_callers_are_rejected_and_logged() {
    let single = Single::start();
    // Wait until the start is complete.
    single.control.wait_log(&["rebalancing workers"]);
    let socket = single.cli();
    socket.text(&["kv", "put", "secret", "value"]);
    let before = picture(&socket);

    // A control node with a wrong secret tries to join.
    let wrong = single.dir.path().join("wrong.secret");
    std::fs::write(&wrong, "0123456789abcdef0123456789abcdef\n").unwrap();
    let claim = Claim { role: "control", credential: "control", secret: &wrong, cluster: "test" };
    let mut joiner = single.peer("joiner", claim, &single.wss());
    joiner.start(&[]);
    joiner.wait_log(&["refused", "secret"]);
    let id = std::fs::read_to_string(single.dir.path().join("joiner/node-id")).unwrap();
    single.control.wait_log(&["refused", id.trim(), "secret"]);
    joiner.kill();

    // A join request and Raft messages, both without a handshake and after a failed one.
    let node = NodeId::from_u128(0xbad);
    let name = "bad".to_owned();
    let boot = RequestId::from_u128(1);
    let join = encode(&Join { node, name, boot, addresses: vec![], release: String::new(), level: 1 });
    let raft = [class::RAFT_VOTE, class::RAFT_APPEND, class::RAFT_PROPOSE].map(|class| request(class, &[0; 8]));
    let opening = [framed(&Message::Hello(hello())), framed(&Message::Proof(Proof { proof: [0; 32] }))].concat();
    let frames: Vec<Vec<u8>> = raft.into_iter().chain([request(class::RAFT_JOIN, &join)]).collect();
    let after_bad_proof =
        frames.iter().take(CARRIERS.len()).map(|frame| ([&opening[..], frame].concat(), RejectCode::Credential));
    let without_handshake = frames.iter().cloned().map(|frame| (frame, RejectCode::Protocol));
    for (number, (bytes, code)) in without_handshake.chain(after_bad_proof).enumerate() {
        let known = lines(&single.control, &["refused"]);
        let transport = CARRIERS[number % CARRIERS.len()];
        assert_eq!(reject(&run(told(&single, transport, &bytes))).code, code);
        wait_for("the rejection to be logged", || {
            if lines(&single.control, &["refused"]) > known { Ok(()) } else { Err(single.control.log()) }
        });
    }

    // API requests without a token, and with an unknown token.
    let mut api = Connection::tcp((single.subnet.host(1), 8138));
    let calls = [
        ("GET", "/v1/kv/secret"),
        ("PUT", "/v1/kv/secret"),
        ("DELETE", "/v1/kv/secret"),
        ("POST", "/v1/kv/txn"),
        ("GET", "/v1/kv/watch"),
        ("GET", "/v1/events"),
        ("POST", "/v1/leases"),
        ("PUT", "/v1/cluster/voters"),
        ("DELETE", "/v1/nodes/control-1"),
        ("GET", "/v1/snapshot"),
    ];
    for (method, path) in calls {
        for (token, who) in [(&[][..], "no token"), (&["authorization: Bearer lst_made-up"][..], "unknown token")] {
            let refused = api.call(method, path, token, b"").unwrap();
            assert_eq!(refused.status, 401, "{method} {path}: {refused:?}");
            assert!(!String::from_utf8_lossy(&refused.body).contains("value"), "{refused:?}");
            single.control.wait_log(&["audit: refused", method, path, who, "401"]);
        }
    }
    assert_eq!(picture(&socket), before, "unauthenticated callers must not change any state");
}
