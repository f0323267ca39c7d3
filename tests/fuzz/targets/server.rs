//! Fuzzes the server side of the handshake with messages from a client that lacks the secret.

use super::common::{drive, fed, with_cluster};
use std::pin::pin;

pub(crate) fn run(data: &[u8]) {
    with_cluster(|cluster| {
        let (link, _other) = fed(cluster, data);
        let result = drive(pin!(cluster.serve(link)));
        assert!(!matches!(result, Some(Ok(_))), "a client without the secret was accepted");
    });
}
