//! Leaves HTTP on a connection, so that both sides can go on with another protocol (RFC 9110 §7.8).

use crate::Caller;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use hyper_util::rt::TokioIo;
use longshore_transport::Io;
use longshore_wire::{Code, Failure};
use std::io;

/// The answer that ends HTTP, and the connection once that has left. The connection counts as one of the API until `caller` and all
/// its clones are dropped, so keep one with it.
///
/// # Errors
/// [`Code::Invalid`] when the caller has not asked for this protocol.
pub fn upgrade(
    request: &mut Request,
    caller: &Caller,
    protocol: &'static str,
) -> Result<(Response, impl Future<Output = io::Result<Box<dyn Io>>> + Send + use<>), Failure> {
    let asks = request.headers().get(header::UPGRADE).is_some_and(|asked| asked == protocol);
    if !asks {
        let message = format!("this path is for a session: send `Connection: upgrade` and `Upgrade: {protocol}`");
        return Err(Failure::new(Code::Invalid, message));
    }
    let (upgrading, caller) = (hyper::upgrade::on(request), caller.clone());
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, protocol)];
    let upgraded = async move {
        let io = upgrading.await.map_err(io::Error::other)?;
        caller.leave_http();
        let io: Box<dyn Io> = Box::new(TokioIo::new(io));
        Ok(io)
    };
    Ok(((StatusCode::SWITCHING_PROTOCOLS, headers).into_response(), upgraded))
}
