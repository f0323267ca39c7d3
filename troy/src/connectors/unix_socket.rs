//! `unix_socket_server` and `unix_socket_client`: stream sockets, which behave like their TCP counterparts.

use super::shared::client::StreamClient;
use super::shared::disk::writable_path;
use super::shared::messages::meta_field;
use super::shared::net::{Stream, accept_loop};
use super::shared::peers::Peers;
use super::shared::{local_origin, read_size};
use super::{Connector, ConnectorSettings};
use crate::format::Format;
use crate::hub::{Context, Outlet, attach_gauge};
use crate::prelude::*;
use anyhow::{Context as _, Result};
use serde::Deserialize;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::num::NonZeroUsize;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use tokio::io::BufWriter;
use tokio::net::{UnixListener, UnixSocket, UnixStream};

const BACKLOG: u32 = 128;

/// The `unix_socket_server` connector, which accepts connections on a Unix socket.
pub(super) struct Server {
    config: ServerConfig,
    /// The permission bits of the socket file, parsed from `permissions`.
    mode: Option<u32>,
    format: Format,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ServerConfig {
    path: String,
    permissions: Option<String>,
    buf_size: Option<NonZeroUsize>,
}

impl Connector for Server {
    const SUPPORTS_RECONNECT: bool = true;

    fn new(settings: &ConnectorSettings) -> Result<Self> {
        let config: ServerConfig = settings.config()?;
        let mode = config.permissions.as_deref().map(|text| {
            parse_mode(text).context("invalid `permissions`; expected a mode such as \"=660\" or \"ug=rw,o=\"")
        });
        Ok(Self { mode: mode.transpose()?, config, format: settings.format()? })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let name = &self.config.path;
        let path = writable_path(&self.config.path);
        let peers = Peers::new();
        let listener = context
            .open_with_retry(async || {
                self.bind(&path).await.with_context(|| format!("cannot listen on {}", path.display()))
            })
            .await?;
        let connection = async |(stream, _): (UnixStream, _)| {
            let mut outlet = Outlet::new(context, local_origin("tremor-unix-socket-server", Some(name.clone())));
            let peer = outlet.stream_id().number;
            outlet.meta = literal!({"unix_socket_server": {"path": name.clone(), "peer": peer}});
            let (stream, gauge) = attach_gauge(stream);
            let serving = peers.add(context, peer, &mut outlet).serve_stream(
                (Box::new(stream), gauge),
                outlet,
                &self.format,
                read_size(self.config.buf_size),
            );
            serving.await.with_context(|| format!("connection {peer}"))
        };
        let serve = accept_loop(context, async move || listener.accept().await, connection);
        tokio::try_join!(
            serve,
            peers.route(context, |event| meta_field(event, "unix_socket_server", "peer")?.as_u64())
        )?;
        Ok(remove_stale_socket(&path).await?)
    }
}

impl Server {
    async fn bind(&self, path: &Path) -> io::Result<UnixListener> {
        remove_stale_socket(path).await?;
        let socket = UnixSocket::new_stream()?;
        socket.bind(path)?;
        // Set the mode before `listen`, so that no client can connect under the default mode.
        if let Some(mode) = self.mode {
            fs::set_permissions(path, Permissions::from_mode(mode))?;
        }
        socket.listen(BACKLOG)
    }
}

/// Removes the path only if it is a socket without a listener.
async fn remove_stale_socket(path: &Path) -> io::Result<()> {
    let is_socket = fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
    if is_socket && UnixStream::connect(path).await.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused) {
        fs::remove_file(path)?;
    }
    Ok(())
}

/// Parses an octal or symbolic `chmod` mode. Symbolic clauses start from mode 0.
fn parse_mode(text: &str) -> Option<u32> {
    if let Ok(mode) = u32::from_str_radix(text.trim_start_matches('='), 8) {
        return (mode <= 0o777).then_some(mode);
    }
    let bits = |letters: &str, names: &str, values: &[u32]| {
        letters.chars().try_fold(0, |all, letter| Some(all | values[names.find(letter)?]))
    };
    text.split(',').try_fold(0, |mode, clause| {
        let (classes, permissions) = clause.split_once(['=', '+', '-'])?;
        let mask = if classes.is_empty() { 0o777 } else { bits(classes, "ugoa", &[0o700, 0o070, 0o007, 0o777])? };
        let selected = mask & bits(permissions, "rwx", &[0o444, 0o222, 0o111])?;
        Some(match clause.as_bytes()[classes.len()] {
            b'=' => mode & !mask | selected,
            b'+' => mode | selected,
            _ => mode & !selected,
        })
    })
}

/// The `unix_socket_client` connector, which connects to a Unix socket.
pub(super) struct Client {
    path: String,
    client: StreamClient,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ClientConfig {
    path: String,
    buf_size: Option<NonZeroUsize>,
}

impl Connector for Client {
    const SUPPORTS_RECONNECT: bool = true;

    fn new(settings: &ConnectorSettings) -> Result<Self> {
        let ClientConfig { path, buf_size } = settings.config()?;
        Ok(Self { path, client: StreamClient::new(settings, buf_size)? })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let connect = async || {
            let (stream, gauge) = attach_gauge(UnixStream::connect(writable_path(&self.path)).await?);
            // The buffer absorbs the empty write that probes a TCP connection for a reset. On a Unix socket that write
            // would fail after any close, and unread data is reported as a reset on the next read instead.
            let stream: Stream = Box::new(BufWriter::new(stream));
            let mut outlet = Outlet::new(context, local_origin("tremor-unix-socket-client", Some(self.path.clone())));
            outlet.meta = literal!({"unix_socket_client": {"peer": self.path.clone()}});
            Ok(((stream, gauge), outlet))
        };
        self.client.run(context, &self.path, connect).await
    }
}
