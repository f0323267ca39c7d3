//! Computes the test vectors in docs/protocol.md and checks that the document matches.

use super::scram::{Keys, Transcript, server_proof};
use super::{Secret, verifier_with};
use longshore_wire::handshake::{Binding, Challenge, Hello, Membership, Message, VERSION};
use longshore_wire::{ClusterId, NodeId, Role};
use std::fmt::Write as _;

const DOCUMENT: &str = include_str!("../../../docs/protocol.md");
/// Hexadecimal digits per line in the document.
const WIDTH: usize = 96;
const SECRET: &str = "correct horse battery staple";

/// Returns 32 consecutive byte values, starting at `first`.
fn count(first: u8) -> [u8; 32] {
    std::array::from_fn(|index| first + u8::try_from(index).unwrap())
}

fn hello() -> Vec<u8> {
    longshore_wire::encode(&Message::Hello(Hello {
        version: VERSION,
        node: NodeId::from_u128(0x0192_3c1a_5a5a_0000_0000_0000_0000_0002),
        role: Role::Worker,
        cluster: "prod".to_owned(),
        cluster_id: None,
        credential: "worker".to_owned(),
        binding: Binding::None,
        nonce: count(0x20),
        release: "0.1.0".to_owned(),
        ticket: None,
    }))
}

fn challenge(salt: &[u8]) -> Vec<u8> {
    longshore_wire::encode(&Message::Challenge(Challenge {
        node: NodeId::from_u128(0x0192_3c1a_5a5a_0000_0000_0000_0000_0001),
        cluster: "prod".to_owned(),
        cluster_id: Some(ClusterId::from_u128(0x0192_3c1a_5a5a_0000_0000_0000_0000_0009)),
        nonce: count(0x40),
        salt: salt.to_vec(),
        iterations: 4096,
        release: "0.1.0".to_owned(),
        membership: Membership::Member,
    }))
}

fn line(out: &mut String, name: &str, bytes: &[u8]) {
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let mut rest = hex.as_str();
    let mut front = format!("{name} =");
    loop {
        let (now, later) = rest.split_at(rest.len().min(WIDTH));
        writeln!(out, "{front} {now}").unwrap();
        if later.is_empty() {
            return;
        }
        rest = later;
        front = " ".to_owned();
    }
}

fn example() -> String {
    let salt: Vec<u8> = (0..16).collect();
    let keys = Keys::derive(SECRET.as_bytes(), &salt, 4096);
    let secret = Secret::from_bytes(SECRET.as_bytes()).unwrap();
    let verifier = verifier_with(&secret, "worker", Role::Worker, salt.clone(), 4096);
    let hello = hello();
    let challenge = challenge(&salt);
    let mut out = String::new();
    line(&mut out, "salt", &salt);
    line(&mut out, "stored key", &*keys.stored);
    line(&mut out, "server key", &*keys.server);
    line(&mut out, "hello", &hello);
    line(&mut out, "challenge", &challenge);
    for (name, exporter) in [("", None), (" bound", Some(count(0x60)))] {
        let transcript = Transcript { hello: &hello, challenge: &challenge, exporter };
        line(&mut out, &format!("client's proof{name}"), &keys.client_proof(&transcript));
        line(&mut out, &format!("server's proof{name}"), &server_proof(&verifier, &transcript));
    }
    out
}

#[test]
fn documented_test_vectors_match_the_implementation() {
    let start = DOCUMENT.find("```vectors\n").expect("the document has a vectors block") + "```vectors\n".len();
    let length = DOCUMENT[start..].find("```").expect("the vectors block is closed");
    let written = &DOCUMENT[start..start + length];
    let computed = example();
    assert_eq!(written, computed, "docs/protocol.md should contain:\n{computed}");
    assert!(DOCUMENT.contains(SECRET));
}
