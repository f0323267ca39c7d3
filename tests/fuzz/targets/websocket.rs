//! Fuzzes the WebSocket handshake and frames, on both the accepting and the dialing side.

use super::common::{link_with_input, poll_bounded, with_cluster};
use longshore_transport::fuzzing::{accept_websocket, open_websocket};
use longshore_wire::{Endpoint, Transport};
use std::pin::pin;
use tokio::io::AsyncReadExt as _;

/// Fuzzes the WebSocket handshake and frames. The first byte chooses the accepting or the dialing side. A connection
/// that opens is read to its end.
pub(crate) fn run(data: &[u8]) {
    let Some((side, bytes)) = data.split_first() else { return };
    with_cluster(|cluster| {
        let (link, _other) = link_with_input(cluster, bytes);
        let endpoint = Endpoint {
            transport: Transport::Ws,
            address: ([127, 0, 0, 1], 80).into(),
            host: "c1".to_owned(),
            path: "/longshore".to_owned(),
            tls_verify: None,
        };
        poll_bounded(pin!(async {
            let opened = match side % 2 {
                0 => accept_websocket("/longshore", link.io).await,
                _ => open_websocket(&endpoint, link.io).await,
            };
            let Ok(mut opened) = opened else { return };
            let mut content = Vec::new();
            let _ = opened.io.read_to_end(&mut content).await;
            assert!(content.len() <= bytes.len(), "the output must not be longer than the input");
        }));
    });
}
