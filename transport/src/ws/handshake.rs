//! The WebSocket opening handshake, for the client and the server.

use super::{WsIo, config};
use crate::link::Io;
use longshore_wire::{Endpoint, Transport};
use tokio_tungstenite::tungstenite::Error;
use tokio_tungstenite::tungstenite::handshake::server::{Callback, ErrorResponse, Request, Response};
use tokio_tungstenite::tungstenite::http::{HeaderValue, StatusCode, header};

/// The reason why a WebSocket handshake failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WsError {
    /// The HTTP response had another status than 101.
    #[error("responded with HTTP {0}")]
    Status(u16),
    /// Any other failure, such as a message that is not HTTP.
    #[error("{0}")]
    Other(String),
}

impl From<Error> for WsError {
    fn from(error: Error) -> Self {
        match error {
            Error::Http(response) => Self::Status(response.status().as_u16()),
            other => Self::Other(other.to_string()),
        }
    }
}

/// Runs the client handshake for `endpoint` over an established stream.
pub(crate) async fn connect(endpoint: &Endpoint, stream: Box<dyn Io>) -> Result<Box<dyn Io>, WsError> {
    let uri = format!("{}://{}{}", endpoint.transport, host_header(endpoint), endpoint.path);
    let (socket, _) = tokio_tungstenite::client_async_with_config(uri, stream, Some(config())).await?;
    Ok(Box::new(WsIo::new(socket)))
}

/// Formats the `Host` header as RFC 6455 §4.1 requires, with the port only if it is not the scheme's default. Load
/// balancers compare the exact text.
fn host_header(endpoint: &Endpoint) -> String {
    let host = endpoint.host.strip_suffix('.').unwrap_or(&endpoint.host);
    let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
    match (endpoint.transport, endpoint.address.port()) {
        (Transport::Ws, 80) | (Transport::Wss, 443) => host,
        (_, port) => format!("{host}:{port}"),
    }
}

/// Accepts a WebSocket at `path`. Any other path gets a 404.
pub(crate) async fn accept(path: &str, stream: Box<dyn Io>) -> Result<Box<dyn Io>, WsError> {
    let filter = PathFilter { path: path.to_owned() };
    let socket = tokio_tungstenite::accept_hdr_async_with_config(stream, filter, Some(config())).await?;
    Ok(Box::new(WsIo::new(socket)))
}

/// A handshake callback that responds with 404 unless the request is for `path`.
struct PathFilter {
    path: String,
}

impl Callback for PathFilter {
    fn on_request(self, request: &Request, response: Response) -> Result<Response, ErrorResponse> {
        if request.uri().path() == without_query(&self.path) { Ok(response) } else { Err(not_found()) }
    }
}

/// Strips the query, which a configured path may contain for a load balancer and which the listener ignores.
fn without_query(path: &str) -> &str {
    path.split_once('?').map_or(path, |(path, _)| path)
}

fn not_found() -> ErrorResponse {
    let body = "no such path\n";
    let mut response = ErrorResponse::new(Some(body.to_owned()));
    *response.status_mut() = StatusCode::NOT_FOUND;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_LENGTH, HeaderValue::from(body.len()));
    headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_header_omits_the_default_port() {
        let header = |transport: Transport, host: &str, port: u16| {
            let address = ([10, 0, 0, 1], port).into();
            host_header(&Endpoint { transport, address, host: host.to_owned(), path: "/".to_owned(), tls_verify: None })
        };
        assert_eq!(header(Transport::Wss, "a.example.", 443), "a.example");
        assert_eq!(header(Transport::Ws, "a.example", 80), "a.example");
        assert_eq!(header(Transport::Wss, "a.example", 80), "a.example:80");
        assert_eq!(header(Transport::Ws, "fd00::1", 8180), "[fd00::1]:8180");
    }
}
