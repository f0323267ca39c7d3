//! Fuzzes the server side of the handshake with messages from a client that lacks the secret.

use super::common::{link_with_input, poll_bounded, with_cluster};
use std::pin::pin;

/// Fuzzes the server side of the handshake, with `data` as the bytes from the client.
pub(crate) fn run(data: &[u8]) {
    with_cluster(|cluster| {
        let (link, _other) = link_with_input(cluster, data);
        let result = poll_bounded(pin!(cluster.serve(link)));
        assert!(!matches!(result, Some(Ok(_))), "a client without the secret was accepted");
    });
}
