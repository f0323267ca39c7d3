//! Upgrades an HTTP connection to another protocol (RFC 9110 §7.8).

use crate::ClientConnection;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use hyper_util::rt::TokioIo;
use longshore_transport::Io;
use longshore_wire::{Code, Failure};
use std::io;

/// Returns the `101 Switching Protocols` response, and a future that yields the connection once that response is sent.
///
/// The connection counts against the server's limits until `connection` and all its clones are dropped, so keep a clone
/// for as long as it is in use.
///
/// # Errors
/// [`Code::Invalid`] if the client did not request this protocol.
pub fn upgrade(
    request: &mut Request,
    connection: &ClientConnection,
    protocol: &'static str,
) -> Result<(Response, impl Future<Output = io::Result<Box<dyn Io>>> + Send + use<>), Failure> {
    let is_requested = request.headers().get(header::UPGRADE).is_some_and(|requested| requested == protocol);
    if !is_requested {
        let message =
            format!("this path requires a protocol upgrade: send `Connection: upgrade` and `Upgrade: {protocol}`");
        return Err(Failure::new(Code::Invalid, message));
    }
    let on_upgrade = hyper::upgrade::on(request);
    let connection = connection.clone();
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, protocol)];
    let upgraded = async move {
        let io = on_upgrade.await.map_err(io::Error::other)?;
        connection.mark_upgraded();
        let io: Box<dyn Io> = Box::new(TokioIo::new(io));
        Ok(io)
    };
    Ok(((StatusCode::SWITCHING_PROTOCOLS, headers).into_response(), upgraded))
}
