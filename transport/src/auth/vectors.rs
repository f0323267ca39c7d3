//! Computes the test vectors in docs/internals/protocol.md and checks that the document matches.

use super::scram::{Keys, Transcript, server_proof};
use super::{Secret, make_verifier_with_salt};
use longshore_wire::handshake::{Binding, Challenge, Hello, Membership, Message, VERSION};
use longshore_wire::{ClusterId, NodeId, Role};
use std::fmt::Write as _;

/// The protocol specification, which contains the handshake test vectors.
const DOCUMENT: &str = include_str!("../../../docs/internals/protocol.md");
/// Hexadecimal digits per line in the document.
const LINE_WIDTH: usize = 96;
const SECRET: &str = "correct horse battery staple";

/// Returns 32 consecutive byte values, starting at `first`.
fn ascending_bytes(first: u8) -> [u8; 32] {
    std::array::from_fn(|index| first + u8::try_from(index).unwrap())
}

/// Returns the encoded hello message of the test vectors.
fn hello() -> Vec<u8> {
    longshore_wire::encode(&Message::Hello(Hello {
        version: VERSION,
        node: NodeId::from_u128(0x0192_3c1a_5a5a_0000_0000_0000_0000_0002),
        role: Role::Worker,
        cluster: "prod".to_owned(),
        cluster_id: None,
        incarnation: None,
        credential: "worker".to_owned(),
        binding: Binding::None,
        nonce: ascending_bytes(0x20),
        release: "0.1.0".to_owned(),
        ticket: None,
        is_plaintext: false,
    }))
}

/// Returns the encoded challenge message of the test vectors.
fn challenge(salt: &[u8]) -> Vec<u8> {
    longshore_wire::encode(&Message::Challenge(Challenge {
        node: NodeId::from_u128(0x0192_3c1a_5a5a_0000_0000_0000_0000_0001),
        cluster: "prod".to_owned(),
        cluster_id: Some(ClusterId::from_u128(0x0192_3c1a_5a5a_0000_0000_0000_0000_0009)),
        incarnation: None,
        nonce: ascending_bytes(0x40),
        salt: salt.to_vec(),
        iterations: 4096,
        release: "0.1.0".to_owned(),
        membership: Membership::Member,
    }))
}

fn write_hex_field(out: &mut String, name: &str, bytes: &[u8]) {
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let mut rest = hex.as_str();
    let mut prefix = format!("{name} =");
    loop {
        let (chunk, remaining) = rest.split_at(rest.len().min(LINE_WIDTH));
        writeln!(out, "{prefix} {chunk}").unwrap();
        if remaining.is_empty() {
            return;
        }
        rest = remaining;
        prefix = " ".to_owned();
    }
}

/// Computes the handshake test vectors, formatted as in the protocol specification.
fn render_vectors() -> String {
    let salt: Vec<u8> = (0..16).collect();
    let keys = Keys::derive(SECRET.as_bytes(), &salt, 4096);
    let secret = Secret::from_bytes(SECRET.as_bytes()).unwrap();
    let verifier = make_verifier_with_salt(&secret, "worker", Role::Worker, salt.clone(), 4096);
    let hello = hello();
    let challenge = challenge(&salt);
    let mut out = String::new();
    write_hex_field(&mut out, "salt", &salt);
    write_hex_field(&mut out, "stored key", &*keys.stored);
    write_hex_field(&mut out, "server key", &*keys.server);
    write_hex_field(&mut out, "hello", &hello);
    write_hex_field(&mut out, "challenge", &challenge);
    for (name, exporter) in [("", None), (" bound", Some(ascending_bytes(0x60)))] {
        let transcript = Transcript { hello: &hello, challenge: &challenge, exporter };
        write_hex_field(&mut out, &format!("client's proof{name}"), &keys.client_proof(&transcript));
        write_hex_field(&mut out, &format!("server's proof{name}"), &server_proof(&verifier, &transcript));
    }
    out
}

#[test]
fn documented_test_vectors_match_the_implementation() {
    let start =
        DOCUMENT.find("```vectors\n").expect("docs/internals/protocol.md should contain a `vectors` code block")
            + "```vectors\n".len();
    let length =
        DOCUMENT[start..].find("```").expect("the `vectors` code block in docs/internals/protocol.md should be closed");
    let documented = &DOCUMENT[start..start + length];
    let computed = render_vectors();
    assert_eq!(documented, computed, "docs/internals/protocol.md should contain:\n{computed}");
    assert!(DOCUMENT.contains(SECRET));
}
