//! Fuzzes the decoding of handshake messages from any peer, and of session messages from a compromised peer.

use longshore_wire::frame::{Goodbye, Head, Header};
use longshore_wire::handshake::Message;
use longshore_wire::{Failure, decode, encode, job, worker};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Asserts that a message that decodes is unchanged by encoding and decoding it again.
fn assert_round_trip<T: DeserializeOwned + Serialize + PartialEq + std::fmt::Debug>(bytes: &[u8]) {
    if let Ok(message) = decode::<T>(bytes) {
        let again: T = decode(&encode(&message)).expect("an encoded message should decode");
        // NaN would not equal itself, but JSON values cannot hold it.
        assert_eq!(again, message);
    }
}

/// Fuzzes message decoding. The first byte of `data` chooses the message type.
pub(crate) fn run(data: &[u8]) {
    let Some((kind, bytes)) = data.split_first() else { return };
    match kind % 11 {
        0 | 1 => assert_round_trip::<Message>(bytes),
        2 => assert_round_trip::<Goodbye>(bytes),
        3 => {
            if let Ok(head) = Head::decode(bytes) {
                let mut again = Vec::new();
                head.encode(&mut again);
                assert_eq!(again, bytes[..head.length()]);
            }
        }
        4 => assert_round_trip::<Failure>(bytes),
        5 => assert_round_trip::<worker::Attach>(bytes),
        6 => assert_round_trip::<worker::TaskKv>(bytes),
        7 => assert_round_trip::<worker::AttachReply>(bytes),
        8 => assert_round_trip::<worker::OwnerCommand>(bytes),
        9 => assert_round_trip::<job::ResponsePart>(bytes),
        _ => {
            let Some(header) = bytes.first_chunk() else { return };
            if let Ok(read) = Header::decode(*header) {
                assert_eq!(read.encode(), *header);
                assert!(read.length as usize <= read.kind.max_payload());
            }
        }
    }
}
