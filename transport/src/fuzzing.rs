//! Opens WebSockets and proxy tunnels over an arbitrary stream, for the fuzz targets.
//!
//! These functions are generic, so a binary that does not call them contains none of their code.

use crate::link::{Carrier, Io, Link, LinkInfo};
use crate::proxy::Proxy;
use crate::ws;
use longshore_wire::Endpoint;

/// Wraps `io` in a WebSocket-carrier link without a remote address or TLS.
fn link(io: Box<dyn Io>) -> Link {
    Link::boxed(io, LinkInfo { carrier: Carrier::Ws, remote: None, exporter: None, cert_verified: false })
}

/// Accepts a WebSocket at `path`.
///
/// # Errors
/// Fails if the WebSocket handshake fails.
pub async fn accept_websocket(path: &str, io: impl Io) -> Result<Link, String> {
    ws::accept(path, Box::new(io)).await.map(link).map_err(|error| error.to_string())
}

/// Opens a WebSocket to `endpoint`.
///
/// # Errors
/// Fails if the WebSocket handshake fails.
pub async fn open_websocket(endpoint: &Endpoint, io: impl Io) -> Result<Link, String> {
    ws::connect(endpoint, Box::new(io)).await.map(link).map_err(|error| error.to_string())
}

/// Requests a tunnel to `endpoint` from a proxy.
///
/// # Errors
/// Fails if the proxy rejects the request or sends an invalid response.
pub async fn open_proxy_tunnel(proxy: &Proxy, endpoint: &Endpoint, io: impl Io) -> Result<Link, String> {
    proxy.open_tunnel(endpoint, Box::new(io)).await.map(link).map_err(|error| error.to_string())
}
