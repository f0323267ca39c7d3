//! Fuzzes the client side of the handshake with messages from a server that lacks the verifier.

use super::common::{link_with_input, poll_bounded, with_cluster};
use std::pin::pin;

/// Fuzzes the client side of the handshake, with `data` as the bytes from the server.
pub(crate) fn run(data: &[u8]) {
    with_cluster(|cluster| {
        let (link, _other) = link_with_input(cluster, data);
        let result = poll_bounded(pin!(cluster.connect(link)));
        assert!(!matches!(result, Some(Ok(_))), "a server without the verifier was trusted");
    });
}
