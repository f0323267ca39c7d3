//! Fuzzes the parsing of HTTP CONNECT and SOCKS5 responses from an untrusted proxy.

use super::common::{link_with_input, poll_bounded, with_cluster};
use longshore_transport::Proxy;
use longshore_transport::fuzzing::open_proxy_tunnel;
use longshore_wire::{Endpoint, Transport};
use std::pin::pin;
use tokio::io::AsyncReadExt as _;

/// Fuzzes the parsing of proxy responses. The first byte chooses the kind of proxy and whether to authenticate. Bytes
/// after the proxy's response belong to the peer.
pub(crate) fn run(data: &[u8]) {
    let Some((choice, bytes)) = data.split_first() else { return };
    let scheme = ["http", "socks5", "socks5h"][usize::from(*choice) % 3];
    let login = if choice & 0x80 != 0 { "user:password@" } else { "" };
    let proxy = Proxy::new(&format!("{scheme}://{login}proxy.test"), "").expect("the proxy URL is valid");
    let endpoint = Endpoint {
        transport: Transport::Wss,
        address: ([10, 0, 0, 1], 443).into(),
        host: "c1.test".to_owned(),
        path: "/".to_owned(),
        tls_verify: None,
    };
    with_cluster(|cluster| {
        let (link, _other) = link_with_input(cluster, bytes);
        poll_bounded(pin!(async {
            let Ok(mut opened) = open_proxy_tunnel(&proxy, &endpoint, link.io).await else { return };
            let mut rest = Vec::new();
            let _ = opened.io.read_to_end(&mut rest).await;
            assert!(bytes.ends_with(&rest), "the peer's bytes must be passed through unchanged");
        }));
    });
}
