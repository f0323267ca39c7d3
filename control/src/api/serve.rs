//! Binds and serves the API's listeners.
//!
//! The Unix socket's file mode is set before it starts listening, so that no other user can connect.

use super::middleware::access::AuthMode;
use crate::options::ApiListen;
use axum::Router;
use longshore_http::{RelayedConnection, Server, Socket};
use longshore_transport::{Budget, ServerTls};
use std::fs::{self, Permissions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use tokio::net::{TcpListener, UnixListener, UnixSocket, UnixStream};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// Memory budget of one listener, for connections, request bodies in progress and unread responses.
const LISTENER_MEMORY_BYTES: usize = 128 * 1024 * 1024;
/// Maximum number of connections waiting to be accepted, on the Unix socket or from workers.
const LISTEN_BACKLOG: u32 = 1024;

/// An error that prevents the API from listening.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// The TCP address cannot be bound.
    #[error("the API cannot listen on {address}: {cause}; free the port, or set another api.listen")]
    Tcp { address: SocketAddr, cause: io::Error },
    /// The Unix socket cannot be created.
    #[error("the API cannot listen on {}: {cause}", path.display())]
    Unix { path: PathBuf, cause: io::Error },
    /// Another process is listening on the Unix socket.
    #[error("another process is listening on {}; stop it, or set another api.socket", path.display())]
    SocketInUse { path: PathBuf },
}

/// A bound socket of the HTTP API.
#[derive(Debug)]
pub(crate) struct ApiListener {
    socket: Socket,
    /// `None` for the connections that workers relay.
    address: Option<ApiListen>,
    auth_mode: AuthMode,
    /// The memory budget for this listener's clients. Each listener has its own, so that network clients cannot starve
    /// the Unix socket.
    memory: Budget,
}

impl ApiListener {
    /// Binds the socket. `tls` applies only to TCP addresses.
    pub(crate) async fn bind(listen: &ApiListen, tls: Option<&ServerTls>) -> Result<Self, ApiError> {
        match listen {
            ApiListen::Tcp(address) => bind_tcp(*address, tls).await,
            ApiListen::Unix(path) => {
                let socket = Socket::Unix(bind_unix(path).await?);
                Ok(Self::new(socket, Some(listen.clone()), AuthMode::FilePermissions))
            }
        }
    }

    /// Creates the listener for the connections that workers relay, and the sender that passes them to it.
    pub(crate) fn relayed() -> (Self, mpsc::Sender<RelayedConnection>) {
        let (sender, connections) = mpsc::channel(LISTEN_BACKLOG as usize);
        (Self::new(Socket::Relayed(connections), None, AuthMode::Relayed), sender)
    }

    fn new(socket: Socket, address: Option<ApiListen>, auth_mode: AuthMode) -> Self {
        Self { socket, address, auth_mode, memory: Budget::new("the API", LISTENER_MEMORY_BYTES) }
    }

    /// Returns the memory budget for this listener's clients.
    pub(crate) fn memory(&self) -> Budget {
        self.memory.clone()
    }

    /// Returns the bound address, including the port that the OS assigned.
    pub(crate) fn address(&self) -> Option<ApiListen> {
        self.address.clone()
    }

    pub(crate) fn auth_mode(&self) -> AuthMode {
        self.auth_mode
    }

    /// Serves at most `max_connections` concurrent connections until `stop` is cancelled.
    pub(crate) async fn serve(self, router: Router, max_connections: usize, stop: CancellationToken) {
        let Self { socket, address, auth_mode, memory: budget } = self;
        let _socket_cleanup = match &address {
            Some(ApiListen::Unix(path)) => Some(RemoveOnDrop(path.clone())),
            _ => None,
        };
        let caller_name = (auth_mode == AuthMode::FilePermissions).then(|| "local".to_owned());
        Server { socket, router, budget, max_connections, caller_name }.serve(stop).await;
    }
}

async fn bind_tcp(address: SocketAddr, tls: Option<&ServerTls>) -> Result<ApiListener, ApiError> {
    let failed = |cause| ApiError::Tcp { address, cause };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let local = listener.local_addr().map_err(failed)?;
    if !local.ip().is_loopback() && tls.is_none() {
        tracing::warn!(
            %local,
            "the API uses plain HTTP on the network, so tokens can be intercepted; set api.tls = \"on\", or put a TLS \
             proxy in front of it"
        );
    }
    let socket = match tls {
        Some(tls) => Socket::Tls(listener, tls.clone()),
        None => Socket::Tcp(listener),
    };
    Ok(ApiListener::new(socket, Some(ApiListen::Tcp(local)), AuthMode::Token))
}

async fn bind_unix(path: &Path) -> Result<UnixListener, ApiError> {
    let failed = |cause| ApiError::Unix { path: path.to_owned(), cause };
    if fs::symlink_metadata(path).is_ok_and(|meta| meta.file_type().is_socket()) {
        if UnixStream::connect(path).await.is_ok() {
            return Err(ApiError::SocketInUse { path: path.to_owned() });
        }
        fs::remove_file(path).map_err(failed)?;
    }
    let socket = UnixSocket::new_stream().map_err(failed)?;
    socket.bind(path).map_err(failed)?;
    fs::set_permissions(path, Permissions::from_mode(0o600)).map_err(failed)?;
    socket.listen(LISTEN_BACKLOG).map_err(failed)
}

/// Removes the socket file when the listener stops.
struct RemoveOnDrop(PathBuf);

impl Drop for RemoveOnDrop {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.0) {
            tracing::debug!(path = %self.0.display(), %error, "cannot remove the API's socket file");
        }
    }
}
